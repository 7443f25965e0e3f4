//! Consumers, their groups and their positions.

mod consumer;
mod groups;
mod handover;
mod positions;
mod slow;
