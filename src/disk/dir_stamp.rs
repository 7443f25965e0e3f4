//! Evidence that the names in a directory have not changed, which takes no listing. This *stamp* consists of the
//! identity and the times of the directory. Only local file systems of Linux have stamps.
//!
//! Equal times alone prove nothing, because two changes within one tick of the clock get the same time. So a directory
//! has a stamp only while its time is clearly in the past. Any later change then gives it another one.

use std::path::Path;

use crate::base::sys::{self, FileInfo, Notifier};

/// How old the time of a directory must be. The clock of Linux that gives files their times ticks at least every 10 ms.
const SETTLED_MS: i64 = 50;

/// If two stamps of a path are equal, no name in the directory was created, removed or replaced between them. A stamp
/// that vouches for a listing must be taken before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DirStamp {
    id: (u64, u64),
    modified_ns: i128,
    changed_s: i64,
}

impl DirStamp {
    /// Returns `None` unless the file system is known to be local. A server has a clock of its own, and its clients
    /// cache the times.
    pub(super) fn of(dir: &Path) -> Option<DirStamp> {
        if !Notifier::reports_all(dir) {
            return None;
        }
        let now_ms = sys::now_ms();
        DirStamp::if_settled(&sys::fs::info_of_target(dir).ok()?, now_ms)
    }

    fn if_settled(info: &FileInfo, now_ms: i64) -> Option<DirStamp> {
        // Only the second of the last change is known if the file system keeps no finer times, or if a program has set
        // the time of the last write, as a copy does.
        let is_exact =
            info.modified_ns % 1_000_000_000 != 0 && info.modified_ms().div_euclid(1_000) == info.changed_s;
        let end_of_second_ms = info.changed_s.saturating_add(1).saturating_mul(1_000);
        let changed_ms = if is_exact { info.modified_ms() } else { end_of_second_ms };
        let stamp = DirStamp { id: info.id, modified_ns: info.modified_ns, changed_s: info.changed_s };
        (now_ms.saturating_sub(changed_ms) >= SETTLED_MS).then_some(stamp)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_has_no_stamp_while_another_change_could_get_the_same_time() {
        let first_stamp_ms = |modified_ms: i128, changed_s| {
            let modified_ns = modified_ms * 1_000_000;
            let info = FileInfo { id: (1, 2), links: 2, len: 0, is_file: false, modified_ns, changed_s };
            (0..10_000).find(|now_ms| DirStamp::if_settled(&info, *now_ms).is_some())
        };
        assert_eq!(first_stamp_ms(5_300, 5), Some(5_350));
        assert_eq!(first_stamp_ms(5_000, 5), Some(6_050), "whole seconds");
        assert_eq!(first_stamp_ms(1_300, 5), Some(6_050), "the time was set");
    }
}
