//! Takes the place of the one file of rdkafka's tests that starts a broker in Docker.

use std::sync::Arc;

#[derive(Debug)]
pub struct KafkaContext {
    pub bootstrap_servers: String,
    /// The version of Kafka whose answers the tests expect.
    pub version: String,
}

impl KafkaContext {
    pub async fn shared() -> anyhow::Result<Arc<Self>> {
        Ok(Arc::new(KafkaContext {
            bootstrap_servers: std::env::var("SERVERS")?,
            version: "4.0.2".to_owned(),
        }))
    }
}
