//! Lets a keyring reach the stores that use it, so that a subject is forgotten in all of them.

use std::any::Any;

use super::{OpenState, Store, StoreHandle, StoreInner};
use crate::base::error::{ErrorKind, Result};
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
        match self.remove_forgotten() {
            Err(error) if matches!(error.kind(), ErrorKind::CopiesRemain { .. }) => {
                self.failures().warn(format_args!("{error}"));
            }
            removed => self.report_forgotten(&removed),
        }
    }

    pub(crate) fn report_forgotten(&self, removed: &Result<()>) {
        self.failures().report(Work::Keys, "the copies of forgotten subjects", removed);
    }

    /// Returns the store that a keyring was told of, unless it is closed. The handle does not keep it open.
    pub(crate) fn of_keyring(user: &Weak<dyn Any + Send + Sync>) -> Option<Store> {
        let shared = user.upgrade()?.downcast::<StoreInner>().ok()?;
        shared.env.check_process().and_then(|()| shared.check_open()).ok()?;
        let open = Mutex::new(OpenState { resources: None, outcome: Ok(()) });
        Some(Store(Arc::new(StoreHandle { shared, open })))
    }
}
