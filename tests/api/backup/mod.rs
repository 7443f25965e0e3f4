//! Checkpoints, standby copies and archives.

mod archive;
mod checkpoint_cut;
mod checkpoints;
mod of_broker;
mod refresh;
mod second_copy;
mod standby;
mod store_id;
mod whole_transactions;
