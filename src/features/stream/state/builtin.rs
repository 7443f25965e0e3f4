//! The ordered stores of this crate as the state of an application.

use super::StateStore;
use crate::Offset;
use crate::features::handlers::HandlerError;
use crate::features::state::{self, KeyRange, OrderedStore};

pub(in crate::features::stream) struct Builtin(pub(in crate::features::stream) Box<dyn OrderedStore>);

impl Builtin {
    pub(in crate::features::stream) fn in_memory() -> Box<dyn StateStore> {
        Box::new(Builtin(Box::new(state::MemoryStore::default())))
    }
}

impl StateStore for Builtin {
    fn get(&self, key: &[u8], value: &mut Vec<u8>) -> Result<bool, HandlerError> {
        Ok(self.0.get(key, value)?)
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), HandlerError> {
        Ok(self.0.set(key, Some(value))?)
    }

    fn delete(&mut self, key: &[u8]) -> Result<(), HandlerError> {
        Ok(self.0.set(key, None)?)
    }

    fn scan(&self, from: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> Result<(), HandlerError> {
        Ok(self.0.scan(KeyRange { from, ..KeyRange::default() }, visit)?)
    }

    fn clear(&mut self) -> Result<(), HandlerError> {
        Ok(self.0.clear()?)
    }

    fn position(&self) -> Result<Option<Offset>, HandlerError> {
        Ok(self.0.position())
    }

    fn commit(&mut self, position: Offset) -> Result<(), HandlerError> {
        // The position 0 invalidates the rows. These stores need no call for that, because they never keep uncommitted
        // rows together with a position.
        if position == 0 { Ok(()) } else { Ok(self.0.commit(position)?) }
    }
}
