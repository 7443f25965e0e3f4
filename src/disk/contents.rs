//! Read-only bytes that are assembled for a reader, and look like a [`File`] to the code that reads them.

use std::fmt;
use std::path::Path;

use super::{File, Map};
use crate::base::error::{Error, Result, op};
use crate::base::sync::Arc;

/// A [`File`] that cannot be changed or mapped, and has no name that could be lost.
pub(crate) trait Contents: fmt::Debug + Send + Sync {
    fn size(&self) -> u64;
    /// Like [`File::read_at`].
    fn read(&self, into: &mut [u8], position: u64) -> Result<usize>;
    /// Returns the file that the bytes come from, if there is one.
    fn source(&self) -> Option<&dyn File>;
    /// Like [`File::modified_ms`].
    fn written_ms(&self) -> Result<i64> {
        self.source().map_or_else(refuse, File::modified_ms)
    }
}

fn refuse<T>() -> Result<T> {
    Err(Error::io(
        Path::new("a file that is only read"),
        op::WRITE,
        &std::io::ErrorKind::PermissionDenied.into(),
    ))
}

impl<C: Contents> File for C {
    fn len(&self) -> Result<u64> {
        Ok(self.size())
    }

    fn id(&self) -> (u64, u64) {
        self.source().map_or((0, 0), File::id)
    }

    fn check_name(&self) -> Result<()> {
        Ok(())
    }

    fn is_unlinked(&self) -> Result<bool> {
        Ok(false)
    }

    fn read_at(&self, into: &mut [u8], position: u64) -> Result<usize> {
        self.read(into, position)
    }

    fn write_all_at(&self, _parts: &[&[u8]], _position: u64) -> Result<()> {
        refuse()
    }

    fn set_len(&self, _len: u64) -> Result<()> {
        refuse()
    }

    fn sync_data(&self) -> Result<()> {
        let Some(source) = self.source() else { return Ok(()) };
        source.sync_data()
    }

    fn drop_cache(&self) -> Result<()> {
        Ok(())
    }

    fn modified_ms(&self) -> Result<i64> {
        self.written_ms()
    }

    fn set_modified_ms(&self, _ms: i64) -> Result<()> {
        refuse()
    }

    fn map(&self, _min_file_len: u64, _len: u64) -> Result<Option<Arc<Map>>> {
        Ok(None)
    }

    fn is_mapped(&self) -> bool {
        false
    }
}
