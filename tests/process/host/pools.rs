//! A pool that cannot start one of its threads says which.

use std::fs::read_to_string;

use logstead::admin::Maintenance;
use logstead::pool::PoolConfig;
use logstead::{Store, TopicConfig};

use super::conditions::{field, limit_addresses};
use crate::common::only;

/// With such stacks, a limit on addresses allows an exact number of threads.
const STACK_BYTES: u64 = 256 << 20;

#[test]
fn a_pool_returns_the_error_of_the_first_thread_that_it_cannot_start() {
    if std::env::var("RUST_MIN_STACK") != Ok(STACK_BYTES.to_string()) {
        let mut child = only(a_pool_returns_the_error_of_the_first_thread_that_it_cannot_start);
        let output = child.env("RUST_MIN_STACK", STACK_BYTES.to_string()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let store = Store::options().maintenance(Maintenance::Manual).open(dir.path()).unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    for (threads, refused) in ["logstead-pool", "logstead-pool-0", "logstead-pool-1"].into_iter().enumerate()
    {
        let consumer = store.group(refused).consume(["t"]).unwrap();
        let status = read_to_string("/proc/self/status").unwrap();
        let used = field(&status, "VmSize:").trim_end_matches(" kB").parse::<u64>().unwrap() << 10;
        limit_addresses(used + threads as u64 * STACK_BYTES + STACK_BYTES / 2);
        let error = store.group(refused).jobs_with(consumer, PoolConfig::default()).unwrap_err();
        let is_named =
            matches!(error.kind(), logstead::ErrorKind::Io { path, .. } if path.as_os_str() == refused);
        assert!(is_named, "{refused}: {error}");
    }
}
