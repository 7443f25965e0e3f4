//! A list of objects that are still in use.

use crate::base::sync::{Arc, Weak};

/// Weak references to objects. When the list is full, references to dropped objects are removed. So its size
/// depends on the number of objects in use.
#[derive(Debug)]
pub(crate) struct WeakList<T>(Vec<Weak<T>>);

impl<T> Default for WeakList<T> {
    fn default() -> Self {
        WeakList(Vec::new())
    }
}

impl<T> WeakList<T> {
    pub(crate) fn push(&mut self, one: Weak<T>) {
        if self.0.len() == self.0.capacity() {
            self.0.retain(|one| one.strong_count() > 0);
            // At least half of the list is free now, so the cost of the removal per added element stays
            // small.
            self.0.reserve(self.0.len().max(4));
        }
        self.0.push(one);
    }

    /// Shares a new object, and lists it.
    pub(crate) fn add(&mut self, new: T) -> Arc<T> {
        let new = Arc::new(new);
        self.push(Arc::downgrade(&new));
        new
    }

    /// Returns the objects that are still in use.
    pub(crate) fn all(&self) -> Vec<Arc<T>> {
        self.0.iter().filter_map(Weak::upgrade).collect()
    }

    /// Keeps only objects that are still in use and for which `stays` returns `true`.
    pub(crate) fn retain(&mut self, mut stays: impl FnMut(*const T) -> bool) {
        self.0.retain(|one| one.strong_count() > 0 && stays(one.as_ptr()));
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.iter().all(|one| one.strong_count() == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_grows_only_with_the_objects_in_use() {
        let (mut list, kept) = (WeakList::default(), Arc::new(0));
        list.push(Arc::downgrade(&kept));
        for i in 1..10_000 {
            list.push(Arc::downgrade(&Arc::new(i)));
        }
        assert!(list.0.capacity() < 20, "{}", list.0.capacity());
        assert_eq!(list.all(), [kept]);
    }
}
