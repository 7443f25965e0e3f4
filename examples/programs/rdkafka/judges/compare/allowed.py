"""The settings with which the comparisons may create a client.

The real librdkafka acts on its settings: it can ask a cloud for a token, run kinit, load a plugin or send a signal. So
read what a setting does before you add it here. Those of OAuth, Kerberos and metadata authentication must stay out.
"""

ANY_VALUE = """
    acks allow.auto.create.topics api.version.fallback.ms api.version.request api.version.request.timeout.ms
    auto.commit.enable auto.commit.interval.ms auto.offset.reset batch.num.messages batch.size broker.address.family
    broker.address.ttl check.crcs client.dns.lookup client.id compression.codec compression.level compression.type
    connections.max.idle.ms consume.callback.max.messages coordinator.query.interval.ms delivery.report.only.error
    delivery.timeout.ms enable.auto.commit enable.auto.offset.store enable.gapless.guarantee enable.idempotence
    enable.metrics.push enable.partition.eof enable.random.seed enable.ssl.certificate.verification enabled_events
    error_cb fetch.error.backoff.ms fetch.max.bytes fetch.message.max.bytes fetch.min.bytes fetch.queue.backoff.ms
    fetch.wait.max.ms group.id group.instance.id group.protocol group.protocol.type group.remote.assignor
    heartbeat.interval.ms isolation.level linger.ms log.connection.close log.queue log.thread.name max.in.flight
    max.in.flight.requests.per.connection max.partition.fetch.bytes max.poll.interval.ms max.poll.records
    message.copy.max.bytes message.max.bytes message.send.max.retries message.timeout.ms metadata.max.age.ms
    metadata.recovery.rebootstrap.trigger.ms metadata.recovery.strategy offset.store.method
    offset.store.sync.interval.ms partition.assignment.strategy partitioner produce.offset.report
    queue.buffering.backpressure.threshold queue.buffering.max.kbytes queue.buffering.max.messages
    queue.buffering.max.ms queued.max.messages.kbytes queued.min.messages queuing.strategy receive.message.max.bytes
    reconnect.backoff.jitter.ms reconnect.backoff.max.ms reconnect.backoff.ms request.required.acks request.timeout.ms
    retries retry.backoff.max.ms retry.backoff.ms session.timeout.ms socket.blocking.max.ms
    socket.connection.setup.timeout.ms socket.keepalive.enable socket.max.fails socket.nagle.disable
    socket.receive.buffer.bytes socket.send.buffer.bytes socket.timeout.ms ssl.endpoint.identification.algorithm
    statistics.interval.ms stats_cb sticky.partitioning.linger.ms topic.auto.commit.interval.ms
    topic.compression.codec topic.enable.auto.commit topic.metadata.propagation.max.ms topic.metadata.refresh.fast.cnt
    topic.metadata.refresh.fast.interval.ms topic.metadata.refresh.interval.ms topic.metadata.refresh.sparse
    transaction.timeout.ms transactional.id
""".split()

SOME_VALUES = {
    "log_level": ["0"],
    "sasl.mechanisms": "NOPE plain PLAIN SCRAM-SHA-1 SCRAM-SHA-256 SCRAM-SHA-384 SCRAM-SHA-512".split(),
    "sasl.password": ["p"],
    "sasl.username": ["u"],
    "security.protocol": ["plaintext", "ssl", "sasl_plaintext", "sasl_ssl"],
    "ssl.ca.location": ["missing"],
    "ssl.keystore.location": ["missing"],
    # librdkafka starts this broker inside the process, on the loopback interface.
    "test.mock.num.brokers": ["1"],
}


def checked(settings, own_brokers=()):
    """Returns the settings if a client may have them. `own_brokers` has the addresses that it may get."""
    values = {**SOME_VALUES, "bootstrap.servers": own_brokers}
    for name, value in settings.items():
        if name not in ANY_VALUE and str(value) not in values.get(name, ()):
            raise PermissionError(f"allowed.py does not allow a client with {name}={value}")
    if "sasl" in settings.get("security.protocol", "") and "sasl.mechanisms" not in settings:
        raise PermissionError("allowed.py does not allow SASL with its default mechanism, which is Kerberos")
    return settings
