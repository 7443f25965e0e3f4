//! Checkpoints, standby copies and archives.

mod archive;
mod checkpoint_cut;
mod checkpoints;
mod refresh;
mod standby;
