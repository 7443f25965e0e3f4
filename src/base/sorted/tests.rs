use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

fn bound(key: u16, kind: u8) -> Bound<u16> {
    [Bound::Included(key), Bound::Excluded(key), Bound::Unbounded][usize::from(kind % 3)]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(crate::base::cases::fewer(32)))]

    #[test]
    fn a_map_answers_like_that_of_the_standard_library(calls in vec((0..40_u8, 0..600_u16, any::<u8>()), 0..1_500)) {
        let (mut map, mut model) = (SortedMap::<u16, u8>::new(), BTreeMap::<u16, u8>::new());
        for (call, key, value) in calls {
            match call {
                0..4 => assert_eq!(map.remove(&key), model.remove(&key)),
                4 => assert_eq!(map.pop_first(), model.pop_first()),
                5 => assert_eq!(map.pop_last(), model.pop_last()),
                6 if value < 40 => {
                    map.retain(|other, _| other.abs_diff(key) > 60 || other % 16 == 0);
                    model.retain(|other, _| other.abs_diff(key) > 60 || other % 16 == 0);
                }
                7 if value < 40 => {
                    let (later, expected) = (map.split_off(&key), model.split_off(&key));
                    assert!(later.iter().eq(&expected) && map.iter().eq(&model));
                    assert_eq!((later.len(), map.len()), (expected.len(), model.len()));
                    map.extend(later);
                    model.extend(expected);
                }
                8..12 => {
                    let range = (bound(key, value), bound(key + 1 + u16::from(value), value / 3));
                    assert!(map.range(range).eq(model.range(range)));
                    assert!(map.range(range).rev().eq(model.range(range).rev()));
                }
                12..20 => assert_eq!(map.entry(key).or_insert(value), model.entry(key).or_insert(value)),
                20 => assert_eq!(map.get_mut(&key), model.get_mut(&key)),
                _ => assert_eq!(map.insert(key, value), model.insert(key, value)),
            }
            assert_eq!((map.len(), map.get(&key)), (model.len(), model.get(&key)));
            assert_eq!(map.first_key_value(), model.first_key_value());
            assert_eq!(map.last_key_value(), model.last_key_value());
        }
        let (mut ours, mut theirs) = (map.iter(), model.iter());
        for _ in 0..=model.len() / 2 {
            assert_eq!((ours.next(), ours.next_back(), ours.len()), (theirs.next(), theirs.next_back(), theirs.len()));
        }
        assert_eq!(format!("{map:?}"), format!("{model:?}"));
        assert!(map.iter_mut().eq(model.iter_mut()));
        // The chunks of the two differ.
        assert_eq!(map, model.clone().into_iter().rev().collect());
        assert!(map.into_iter().eq(model));
    }

    #[test]
    fn a_set_answers_like_that_of_the_standard_library(one: Vec<u8>, other: Vec<u8>, from: u8) {
        let (set, model) = (SortedSet::from_iter(one.clone()), BTreeSet::from_iter(one));
        let (other_set, other_model) = (SortedSet::from_iter(other.clone()), BTreeSet::from_iter(other));
        assert_eq!((set.first(), set.last()), (model.first(), model.last()));
        assert_eq!(set == other_set, model == other_model);
        assert!(set.range(from..).eq(model.range(from..)));
        assert!(set.difference(&other_set).eq(model.difference(&other_model)));
        assert!(set.into_iter().eq(model));
    }

    #[test]
    fn sorting_keeps_the_order_of_equal_items(mut items in vec((0..20_u8, any::<u16>()), 0..200)) {
        let mut expected = items.clone();
        expected.sort_by_key(|item| item.0);
        for _ in 0..2 {
            sort_by_key(&mut items, |item| item.0);
            assert_eq!(items, expected);
        }
    }
}
