//! Retention and compaction, the disk space that they free, and readers whose records they delete.

mod aborts;
mod adverse_conditions;
mod clocks;
mod compaction;
mod deletion;
mod indexes;
mod progress;
mod resume;
mod space;
mod tombstones;
