//! The cells of the table that do not apply, each with its reason.

use crate::deletions::{Deletion, Source};
use crate::readers::Returns;
use crate::{Begun, Cell, Situation};

pub(crate) fn reason_for_row(deletion: &Deletion, situation: Situation) -> Option<&'static str> {
    if deletion.source == Source::Events && situation == Situation::Grown {
        return Some("an event store has one partition");
    }
    if deletion.name == "newer value that is deleted" && situation == Situation::Grown {
        return Some("without compaction, a deletion removes nothing from another partition");
    }
    if deletion.takes_whole_log && situation == Situation::Busy {
        return Some("a release frees only whole segments, and a skip needs a log without records");
    }
    None
}

pub(crate) fn reason(cell: &Cell) -> Option<&'static str> {
    let Cell { situation, deletion, reader, begun } = *cell;
    if reader.needs_events && deletion.source != Source::Events {
        return Some("it reads an event store, whose records cannot stop being valid in this way");
    }
    if reader.needs_writer && situation == Situation::ReadOnly {
        return Some("it needs the store that writes");
    }
    if deletion.keeps_history && reader.returns == Returns::Records {
        return Some("a replaced record stays valid until a compaction removes it");
    }
    if reader.returns == Returns::Rows && begun == Begun::Before && !deletion.reaches_rows {
        return Some(
            "a row stays until its reader gets a record that changes it, or until it is built again",
        );
    }
    if reader.returns == Returns::Bytes && !deletion.clears_files {
        return Some("only compactions and erasures promise that the bytes leave the files");
    }
    if reader.is_command && begun == Begun::Before {
        return Some("each run of the command opens the store anew");
    }
    if reader.is_command && !cfg!(feature = "cli") {
        return Some("the command is only built with the feature cli");
    }
    None
}
