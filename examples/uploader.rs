//! Stores readings and uploads them.

fn main() {}
