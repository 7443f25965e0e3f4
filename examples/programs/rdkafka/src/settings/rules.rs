//! The combinations of settings with which librdkafka refuses to create a client.

use super::{Settings, require};
use crate::base::Kind;
use crate::error::Result;

const MECHANISMS: &str = "GSSAPI, OAUTHBEARER, PLAIN, SCRAM-SHA-1, SCRAM-SHA-256, SCRAM-SHA-512";

/// The settings that only the classic protocol of groups has.
const CLASSIC: &str =
    "group.protocol.type, heartbeat.interval.ms, partition.assignment.strategy, session.timeout.ms";

impl Settings {
    pub(crate) fn check(&self, kind: Kind) -> Result<()> {
        let needs = |applies: bool, what: &str, name: &str| {
            require(!applies || self.text(name).is_some(), &format!("{what} needs {name}; set it"))
        };
        let mechanism = self.known("sasl.mechanisms");
        if self.known("security.protocol").starts_with("sasl") {
            let why = format!("sasl.mechanisms = {mechanism:?} is invalid: it must be one of {MECHANISMS}");
            require(MECHANISMS.split(", ").any(|known| known == mechanism), &why)?;
            let has_user = !matches!(mechanism, "GSSAPI" | "OAUTHBEARER");
            needs(has_user, mechanism, "sasl.username").and(needs(has_user, mechanism, "sasl.password"))?;
        }
        let is_oidc = mechanism == "OAUTHBEARER" && self.is("sasl.oauthbearer.method", "oidc");
        let is_plain = is_oidc && self.is("sasl.oauthbearer.metadata.authentication.type", "none");
        needs(is_plain, "OIDC", "sasl.oauthbearer.token.endpoint.url")?;
        for name in ["sasl.oauthbearer.client.id", "sasl.oauthbearer.client.secret"] {
            needs(is_plain && self.is("sasl.oauthbearer.grant.type", "client_credentials"), "OIDC", name)?;
        }
        needs(self.text("ssl.keystore.location").is_some(), "a key store", "ssl.keystore.password")?;
        self.at_most("reconnect.backoff.ms", "reconnect.backoff.max.ms", 0)?;
        if kind == Kind::Producer { self.check_producer() } else { self.check_consumer() }
    }

    fn at_most(&self, name: &str, other: &str, more: i64) -> Result<()> {
        let value = self.number::<i64>(name);
        let limit = self.number::<i64>(other) + more;
        require(value <= limit, &format!("{name} is {value}, but {other} allows at most {limit}"))
    }

    fn check_producer(&self) -> Result<()> {
        let mut timeout = "message.timeout.ms";
        let is_transactional = self.text("transactional.id").is_some();
        if is_transactional {
            let is_on = self.flag("enable.idempotence") || !self.is_set("enable.idempotence");
            require(is_on, "transactional.id needs enable.idempotence; do not turn it off")?;
            for (name, more) in [(timeout, 0), ("socket.timeout.ms", 100)] {
                if self.is_set(name) {
                    self.at_most(name, "transaction.timeout.ms", more)?;
                }
            }
            timeout = if self.is_set(timeout) { timeout } else { "transaction.timeout.ms" };
        }
        if is_transactional || self.flag("enable.idempotence") {
            let needs = |holds, what| require(holds, &format!("idempotence and transactions need {what}"));
            let within = |name, most| !self.is_set(name) || self.number::<u32>(name) <= most;
            needs(self.is("acks", "-1") && !self.is("retries", "0"), "acks=all, and retries of at least 1")?;
            needs(within("max.in.flight.requests.per.connection", 5), "max.in.flight of at most 5")?;
            needs(within("queue.buffering.backpressure.threshold", 1), "a backpressure.threshold of 1")?;
        } else if self.flag("enable.gapless.guarantee") {
            return require(false, "enable.gapless.guarantee needs enable.idempotence");
        }
        let is_greater = self.period(timeout).is_none_or(|limit| limit > self.duration("linger.ms"));
        require(is_greater || !self.is_set("linger.ms"), &format!("{timeout} must be greater than linger.ms"))
    }

    fn check_consumer(&self) -> Result<()> {
        let number = |name| self.number::<i64>(name);
        let receive = "receive.message.max.bytes";
        let message = number("message.max.bytes");
        let mut fetch = number("fetch.max.bytes");
        if !self.is_set("fetch.max.bytes") {
            fetch = fetch.min(number("queued.max.messages.kbytes") << 10).max(message);
        }
        require(fetch >= message, "fetch.max.bytes must be at least message.max.bytes")?;
        let why = format!("{receive} must be at least {}, for fetch.max.bytes", fetch + 512);
        require(!self.is_set(receive) || number(receive) >= fetch + 512, &why)?;
        let is_valid = (1..=100_000_000).contains(&number("fetch.min.bytes"));
        require(is_valid, "fetch.min.bytes must be 1 to 100000000")?;
        if self.is("group.protocol", "classic") {
            return self.at_most("session.timeout.ms", "max.poll.interval.ms", 0);
        }
        let why = format!("with group.protocol=consumer, leave out {CLASSIC}");
        require(!CLASSIC.split(", ").any(|name| self.is_set(name)), &why)
    }
}
