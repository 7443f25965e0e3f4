//! Benchmarks of jobs.

fn main() {}
