//! Files have no modes here. They inherit the rights of their directory, so there is nothing to set.

use std::fs::File;
use std::path::Path;

use crate::base::error::Result;
use crate::base::sys::Copies;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Access;

impl Access {
    pub(crate) fn give(self, _path: &Path, _file: &File, _strict: bool) -> Result<()> {
        Ok(())
    }

    pub(crate) fn set_mode(self, _root: &Path, _path: &Path) -> Result<()> {
        Ok(())
    }
}

pub(crate) fn as_owner(_file: &File, change: impl Fn() -> std::io::Result<()>) -> std::io::Result<()> {
    change()
}

#[derive(Debug, Default)]
pub(crate) struct AccessRules {
    pub(crate) copies: Copies,
}

impl AccessRules {
    pub(crate) fn set_mode(&self, _mode: Option<u32>) {}

    pub(crate) fn set_own_files(&self, _is_own_file: fn(&str) -> bool) {}

    pub(crate) fn give(&self, _path: &Path, _file: &File) -> Result<()> {
        Ok(())
    }

    pub(crate) fn give_dir(&self, _dir: &Path) -> Result<()> {
        Ok(())
    }

    pub(crate) fn learn(&self, _dir: &Path) -> Result<(Access, bool)> {
        Ok((Access, false))
    }

    pub(crate) fn follow(&self, _dir: &Path) -> Result<()> {
        Ok(())
    }

    pub(crate) fn foreign_owner(&self, _dir: &Path) -> Result<Option<(u32, u32)>> {
        Ok(None)
    }
}
