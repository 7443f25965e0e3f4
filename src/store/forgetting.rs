//! Lets a keyring reach the stores that use it, so that a subject is forgotten in all of them.

use std::any::Any;

use super::{OpenState, Store, StoreHandle, StoreInner};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::failures::Work;
use crate::base::sync::{Arc, Mutex, Weak};

/// The steps of a store around the deletion of keys. They concern higher layers.
pub(crate) trait Forgets {
    /// Stores the records that are on their way to encrypted topics, which would otherwise get a new key later.
    fn store_pending(&self) -> Result<()>;

    /// Removes what was computed from forgotten subjects, and is encrypted for others.
    fn remove_forgotten(&self) -> Result<()>;
}

impl Store {
    /// Makes the store known to its keyring, and follows the deletions of keys that it has missed while it was closed.
    pub(super) fn join_keyring(&self) {
        self.keyring().used_by(Arc::<StoreInner>::downgrade(self.shared()));
        // The store must open nevertheless, and other errors are listed.
        if let Err(error) = self.clean_after_deletion()
            && leaves_copies(&error)
        {
            self.failures().warn(format_args!("{error}"));
        }
    }

    /// Calls [`Forgets::remove_forgotten`], and lists its error if a later call can succeed.
    pub(crate) fn clean_after_deletion(&self) -> Result<()> {
        let removed = self.remove_forgotten();
        let listed = removed.clone().or_else(|error| if leaves_copies(&error) { Ok(()) } else { Err(error) });
        self.failures().report(Work::Keys, "the copies of forgotten subjects", &listed);
        removed
    }

    /// Returns the store that a keyring was told of, unless it is closed. The handle does not keep it open.
    pub(crate) fn of_keyring(user: &Weak<dyn Any + Send + Sync>) -> Option<Store> {
        let shared = user.upgrade()?.downcast::<StoreInner>().ok()?;
        shared.env.check_process().and_then(|()| shared.check_open()).ok()?;
        let open = Mutex::new(OpenState { resources: None, outcome: Ok(()) });
        Some(Store(Arc::new(StoreHandle { shared, open })))
    }
}

fn leaves_copies(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::CopiesRemain { .. })
}
