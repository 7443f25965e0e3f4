//! The names, defaults and ranges of librdkafka's settings, by what they do here.

use Values::{Flag, Fraction, Number, OneOf, SomeOf, Text};

/// The values that a setting accepts.
#[derive(Clone, Copy, Debug)]
pub(super) enum Values {
    Text,
    Flag,
    /// An integer from the first number to the second.
    Number(i64, i64),
    Fraction(i64, i64),
    /// One of these words.
    OneOf(&'static str),
    /// Any of these words, with commas between them.
    SomeOf(&'static str),
}

/// A name, its default and its values.
pub(super) type Row = (&'static str, &'static str, Values);

const MAX: i64 = i32::MAX as i64;

const DEBUG: &str = "generic broker topic metadata feature queue msg protocol cgrp security fetch interceptor plugin \
    consumer admin eos mock assignor conf telemetry all";

/// The settings of topics. If a client has one with the same name, the topic's is in the tables as `topic.NAME`.
pub(super) const OF_TOPICS: &str = "acks auto.commit.enable auto.commit.interval.ms auto.offset.reset \
    compression.codec compression.level compression.type consume.callback.max.messages delivery.timeout.ms \
    enable.auto.commit message.timeout.ms offset.store.method offset.store.path offset.store.sync.interval.ms \
    partitioner produce.offset.report queuing.strategy request.required.acks request.timeout.ms";

/// Settings that have their usual effect.
pub(super) const USED: &[Row] = &[
    ("acks", "-1", Number(-1, 1000)),
    ("allow.auto.create.topics", "false", Flag),
    ("auto.commit.interval.ms", "5000", Number(0, 86_400_000)),
    ("auto.offset.reset", "largest", OneOf("smallest earliest beginning largest latest end error")),
    ("batch.num.messages", "10000", Number(1, 1_000_000)),
    ("batch.size", "1000000", Number(1, MAX)),
    ("bootstrap.servers", "", Text),
    ("builtin.features", "gzip,snappy,regex,lz4,zstd", Text),
    ("client.id", "rdkafka", Text),
    ("compression.level", "-1", Number(-1, 12)),
    ("compression.type", "none", OneOf("none gzip snappy lz4 zstd")),
    ("delivery.report.only.error", "false", Flag),
    ("enable.auto.commit", "true", Flag),
    ("enable.auto.offset.store", "true", Flag),
    ("enable.idempotence", "false", Flag),
    ("enable.partition.eof", "false", Flag),
    ("enabled_events", "0", Number(0, MAX)),
    ("fetch.error.backoff.ms", "500", Number(0, 300_000)),
    ("fetch.wait.max.ms", "500", Number(0, 300_000)),
    ("group.id", "", Text),
    ("group.instance.id", "", Text),
    ("group.protocol", "classic", OneOf("classic consumer")),
    ("group.remote.assignor", "", Text),
    ("isolation.level", "read_committed", OneOf("read_uncommitted read_committed")),
    ("linger.ms", "5", Fraction(0, 900_000)),
    ("log.queue", "false", Flag),
    ("log_level", "6", Number(0, 7)),
    ("max.partition.fetch.bytes", "1048576", Number(1, 1_000_000_000)),
    ("max.poll.interval.ms", "300000", Number(1, 86_400_000)),
    ("message.max.bytes", "1000000", Number(1000, 1_000_000_000)),
    ("message.timeout.ms", "300000", Number(0, MAX)),
    ("partition.assignment.strategy", "range,roundrobin", Text),
    (
        "partitioner",
        "consistent_random",
        OneOf("random consistent consistent_random murmur2 murmur2_random fnv1a fnv1a_random"),
    ),
    ("queue.buffering.max.kbytes", "1048576", Number(1, MAX)),
    ("queue.buffering.max.messages", "100000", Number(0, MAX)),
    ("queued.max.messages.kbytes", "65536", Number(1, 2_097_151)),
    ("queued.min.messages", "100000", Number(1, 10_000_000)),
    ("session.timeout.ms", "45000", Number(1, 3_600_000)),
    ("statistics.interval.ms", "0", Number(0, 86_400_000)),
    ("sticky.partitioning.linger.ms", "10", Number(0, 900_000)),
    ("test.mock.num.brokers", "0", Number(0, 10_000)),
    ("topic.compression.type", "inherit", OneOf("none gzip snappy lz4 zstd inherit")),
    ("transaction.timeout.ms", "60000", Number(1000, MAX)),
    ("transactional.id", "", Text),
];

/// Settings that tune the exchange with brokers, or the log. They have no effect.
pub(super) const IGNORED: &[Row] = &[
    ("api.version.fallback.ms", "0", Number(0, 604_800_000)),
    ("api.version.request", "true", Flag),
    ("api.version.request.timeout.ms", "10000", Number(1, 300_000)),
    ("auto.commit.enable", "true", Flag),
    ("broker.address.family", "any", OneOf("any v4 v6")),
    ("broker.address.ttl", "1000", Number(0, 86_400_000)),
    ("broker.version.fallback", "0.10.0", Text),
    ("check.crcs", "false", Flag),
    (
        "client.dns.lookup",
        "use_all_dns_ips",
        OneOf("use_all_dns_ips resolve_canonical_bootstrap_servers_only"),
    ),
    ("client.rack", "", Text),
    ("client.software.name", "librdkafka", Text),
    ("client.software.version", "", Text),
    ("connections.max.idle.ms", "0", Number(0, MAX)),
    ("consume.callback.max.messages", "0", Number(0, 1_000_000)),
    ("coordinator.query.interval.ms", "600000", Number(1, 3_600_000)),
    ("debug", "", SomeOf(DEBUG)),
    ("enable.gapless.guarantee", "false", Flag),
    ("enable.metrics.push", "true", Flag),
    ("enable.random.seed", "true", Flag),
    ("enable.sparse.connections", "true", Flag),
    ("fetch.max.bytes", "52428800", Number(0, 2_147_483_135)),
    ("fetch.min.bytes", "1", Number(0, MAX)),
    ("fetch.queue.backoff.ms", "1000", Number(0, 300_000)),
    ("heartbeat.interval.ms", "3000", Number(1, 3_600_000)),
    ("internal.termination.signal", "0", Number(0, 128)),
    ("log.connection.close", "true", Flag),
    ("log.thread.name", "true", Flag),
    ("max.in.flight.requests.per.connection", "1000000", Number(1, 1_000_000)),
    ("max.poll.records", "500", Number(1, MAX)),
    ("message.copy.max.bytes", "65535", Number(0, 1_000_000_000)),
    ("metadata.max.age.ms", "900000", Number(1, 86_400_000)),
    ("metadata.recovery.rebootstrap.trigger.ms", "300000", Number(0, MAX)),
    ("metadata.recovery.strategy", "rebootstrap", OneOf("none rebootstrap")),
    ("metadata.request.timeout.ms", "60000", Number(10, 900_000)),
    ("offset.store.path", ".", Text),
    ("offset.store.sync.interval.ms", "-1", Number(-1, 86_400_000)),
    ("produce.offset.report", "false", Flag),
    ("queue.buffering.backpressure.threshold", "1", Number(1, 1_000_000)),
    ("receive.message.max.bytes", "100000000", Number(1000, MAX)),
    ("reconnect.backoff.jitter.ms", "0", Number(0, 3_600_000)),
    ("reconnect.backoff.max.ms", "10000", Number(0, 3_600_000)),
    ("reconnect.backoff.ms", "100", Number(0, 3_600_000)),
    ("request.timeout.ms", "30000", Number(1, 900_000)),
    ("retries", "2147483647", Number(0, MAX)),
    ("retry.backoff.max.ms", "1000", Number(1, 300_000)),
    ("retry.backoff.ms", "100", Number(1, 300_000)),
    ("topic.auto.commit.interval.ms", "60000", Number(10, 86_400_000)),
    ("topic.metadata.propagation.max.ms", "30000", Number(0, 3_600_000)),
    ("topic.metadata.refresh.fast.cnt", "10", Number(0, 1000)),
    ("topic.metadata.refresh.fast.interval.ms", "100", Number(1, 60_000)),
    ("topic.metadata.refresh.interval.ms", "300000", Number(-1, 3_600_000)),
    ("topic.metadata.refresh.sparse", "true", Flag),
];

/// Settings of sockets, TLS and SASL. They have no effect, and the log says so.
pub(super) const NETWORK: &[Row] = &[
    ("enable.sasl.oauthbearer.unsecure.jwt", "false", Flag),
    ("enable.ssl.certificate.verification", "true", Flag),
    ("https.ca.location", "", Text),
    ("https.ca.pem", "", Text),
    ("sasl.kerberos.keytab", "", Text),
    ("sasl.kerberos.kinit.cmd", "", Text),
    ("sasl.kerberos.min.time.before.relogin", "60000", Number(0, 86_400_000)),
    ("sasl.kerberos.principal", "kafkaclient", Text),
    ("sasl.kerberos.service.name", "kafka", Text),
    ("sasl.mechanisms", "GSSAPI", Text),
    ("sasl.oauthbearer.assertion.algorithm", "RS256", OneOf("RS256 ES256")),
    ("sasl.oauthbearer.assertion.claim.aud", "", Text),
    ("sasl.oauthbearer.assertion.claim.exp.seconds", "300", Number(1, MAX)),
    ("sasl.oauthbearer.assertion.claim.iss", "", Text),
    ("sasl.oauthbearer.assertion.claim.jti.include", "false", Flag),
    ("sasl.oauthbearer.assertion.claim.nbf.seconds", "60", Number(0, MAX)),
    ("sasl.oauthbearer.assertion.claim.sub", "", Text),
    ("sasl.oauthbearer.assertion.file", "", Text),
    ("sasl.oauthbearer.assertion.jwt.template.file", "", Text),
    ("sasl.oauthbearer.assertion.private.key.file", "", Text),
    ("sasl.oauthbearer.assertion.private.key.passphrase", "", Text),
    ("sasl.oauthbearer.assertion.private.key.pem", "", Text),
    ("sasl.oauthbearer.client.id", "", Text),
    ("sasl.oauthbearer.client.secret", "", Text),
    ("sasl.oauthbearer.config", "", Text),
    ("sasl.oauthbearer.extensions", "", Text),
    (
        "sasl.oauthbearer.grant.type",
        "client_credentials",
        OneOf("client_credentials urn:ietf:params:oauth:grant-type:jwt-bearer"),
    ),
    ("sasl.oauthbearer.metadata.authentication.type", "none", OneOf("none azure_imds aws_iam")),
    ("sasl.oauthbearer.method", "default", OneOf("default oidc")),
    ("sasl.oauthbearer.scope", "", Text),
    ("sasl.oauthbearer.sub.claim.name", "sub", Text),
    ("sasl.oauthbearer.token.endpoint.url", "", Text),
    ("sasl.password", "", Text),
    ("sasl.username", "", Text),
    ("security.protocol", "plaintext", OneOf("plaintext ssl sasl_plaintext sasl_ssl")),
    ("socket.blocking.max.ms", "1000", Number(1, 60_000)),
    ("socket.connection.setup.timeout.ms", "30000", Number(1000, MAX)),
    ("socket.keepalive.enable", "false", Flag),
    ("socket.max.fails", "1", Number(0, 1_000_000)),
    ("socket.nagle.disable", "true", Flag),
    ("socket.receive.buffer.bytes", "0", Number(0, 100_000_000)),
    ("socket.send.buffer.bytes", "0", Number(0, 100_000_000)),
    ("socket.timeout.ms", "60000", Number(10, 300_000)),
    ("ssl.ca.certificate.stores", "Root", Text),
    ("ssl.ca.location", "", Text),
    ("ssl.ca.pem", "", Text),
    ("ssl.certificate.location", "", Text),
    ("ssl.certificate.pem", "", Text),
    ("ssl.cipher.suites", "", Text),
    ("ssl.crl.location", "", Text),
    ("ssl.curves.list", "", Text),
    ("ssl.endpoint.identification.algorithm", "https", OneOf("none https")),
    ("ssl.engine.id", "dynamic", Text),
    ("ssl.engine.location", "", Text),
    ("ssl.key.location", "", Text),
    ("ssl.key.password", "", Text),
    ("ssl.key.pem", "", Text),
    ("ssl.keystore.location", "", Text),
    ("ssl.keystore.password", "", Text),
    ("ssl.providers", "", Text),
    ("ssl.sigalgs.list", "", Text),
];

/// Settings that accept only their defaults, because ignoring another value would change what a program does.
pub(super) const REFUSED: &[Row] = &[
    ("group.protocol.type", "consumer", Text),
    ("offset.store.method", "broker", OneOf("none file broker")),
    ("plugin.library.paths", "", Text),
    ("queuing.strategy", "fifo", OneOf("fifo lifo")),
    ("share.acknowledgement.mode", "implicit", Text),
    ("test.mock.broker.rtt", "0", Number(0, 3_600_000)),
    ("topic.blacklist", "", Text),
    ("topic.offset.store.method", "broker", OneOf("file broker")),
];

/// Other names of settings, each with the name in the tables.
pub(super) const ALIASES: &[(&str, &str)] = &[
    ("compression.codec", "compression.type"),
    ("delivery.timeout.ms", "message.timeout.ms"),
    ("fetch.message.max.bytes", "max.partition.fetch.bytes"),
    ("max.in.flight", "max.in.flight.requests.per.connection"),
    ("message.send.max.retries", "retries"),
    ("metadata.broker.list", "bootstrap.servers"),
    ("queue.buffering.max.ms", "linger.ms"),
    ("request.required.acks", "acks"),
    ("sasl.mechanism", "sasl.mechanisms"),
    ("sasl.oauthbearer.client.credentials.client.id", "sasl.oauthbearer.client.id"),
    ("sasl.oauthbearer.client.credentials.client.secret", "sasl.oauthbearer.client.secret"),
    ("topic.compression.codec", "topic.compression.type"),
    ("topic.enable.auto.commit", "auto.commit.enable"),
];
