//! librdkafka's mock cluster, which is a store in memory here. It injects no faults.

use std::ffi::{CString, c_char};
use std::sync::atomic::{AtomicU64, Ordering};

use logstead::Store;

use super::client::Handle;
use super::raw::{Opaque, Text};
use crate::admin::default_config;
use crate::error::{Code, Error, Result};
use crate::message::c_text;
use crate::stores::{MOCK, PORT, register, unregister};

/// `rd_kafka_mock_cluster_t`.
pub(super) struct Mock {
    address: CString,
    store: Store,
    /// The client that the program has created it with.
    owner: Opaque,
}

impl Mock {
    pub(super) fn new(owner: usize) -> Result<Mock> {
        static CLUSTERS: AtomicU64 = AtomicU64::new(1);
        let address = format!("{MOCK}{}:{PORT}", CLUSTERS.fetch_add(1, Ordering::Relaxed));
        let store = Store::in_memory()?;
        register(&address, store.clone());
        Ok(Mock { address: c_text(&address), store, owner: Opaque(owner) })
    }

    pub(super) fn address(&self) -> String {
        self.address.to_string_lossy().into_owned()
    }
}

impl Drop for Mock {
    fn drop(&mut self) {
        unregister(&self.address());
    }
}

fn code<T>(result: logstead::Result<T>) -> Code {
    Code::of(&result.map_err(Error::from))
}

exports!(
    /// There is always one broker.
    fn rd_kafka_mock_cluster_new(owner: Opaque, _brokers: i32) -> Option<Box<Mock>> {
        Mock::new(owner.0).ok().map(Box::new)
    }

    fn rd_kafka_mock_cluster_destroy(mock: Option<Box<Mock>>) {
        drop(mock);
    }

    fn rd_kafka_mock_cluster_handle(mock: &Mock) -> Opaque {
        mock.owner
    }

    fn rd_kafka_handle_mock_cluster(handle: &Handle) -> *const Mock {
        handle.mock.as_ref().map_or(std::ptr::null(), std::ptr::from_ref)
    }

    fn rd_kafka_mock_cluster_bootstraps(mock: &Mock) -> *const c_char {
        mock.address.as_ptr()
    }

    /// The topic has one replica.
    fn rd_kafka_mock_topic_create(mock: &Mock, name: Text, partitions: i32, _replicas: i32) -> Code {
        let config = default_config().partitions(partitions.cast_unsigned());
        code(mock.store.create_topic(&name.string(), config))
    }

    fn rd_kafka_mock_topic_delete(mock: &Mock, name: Text) -> Code {
        code(mock.store.delete_topic(&name.string()))
    }

    fn rd_kafka_mock_partition_delete_records(mock: &Mock, name: Text, partition: i32, before: i64) -> Code {
        code(mock.store.delete_records(&name.string(), partition, before))
    }
);
