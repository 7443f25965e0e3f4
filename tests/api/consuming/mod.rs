//! Consumers, their groups and their positions.

mod catch_up;
mod consumer;
mod groups;
mod handover;
mod last_poll;
mod loops;
mod moved_keys;
mod positions;
mod range;
mod slow;
mod starts;
