//! Helper code for the client programs in this package.

use std::time::Duration;

use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::config::ClientConfig;
use rdkafka::error::RDKafkaErrorCode;

pub type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

pub type Admin = AdminClient<rdkafka::client::DefaultClientContext>;

/// How long a call may take.
pub const TIMEOUT: Duration = Duration::from_secs(60);

pub fn config(servers: &str, settings: &[(&str, &str)]) -> ClientConfig {
    let all = [("bootstrap.servers", servers)].into_iter().chain(settings.iter().copied());
    all.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.expect("a runtime without threads can be built").block_on(future)
}

/// Creates a topic unless it exists, and waits until it can be used.
pub async fn create_topic(
    servers: &str,
    name: &str,
    partitions: i32,
    settings: &[(&str, &str)],
) -> Result<Admin> {
    let admin: AdminClient<_> = config(servers, &[("allow.auto.create.topics", "false")]).create()?;
    let topic =
        NewTopic { config: settings.to_vec(), ..NewTopic::new(name, partitions, TopicReplication::Fixed(1)) };
    match admin.create_topics([&topic], &AdminOptions::new()).await?.remove(0) {
        Ok(_) | Err((_, RDKafkaErrorCode::TopicAlreadyExists)) => {}
        Err((_, code)) => return Err(code.into()),
    }
    // A broker answers before the partitions have their leaders.
    let began = std::time::Instant::now();
    while let Err(error) =
        (0..partitions).try_for_each(|n| admin.inner().fetch_watermarks(name, n, TIMEOUT).map(drop))
    {
        if began.elapsed() > TIMEOUT {
            return Err(error.into());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(admin)
}
