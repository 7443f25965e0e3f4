"""Prints the effect of each setting that has one, and what happens on both sides of each limit.

usage: effects.py SERVERS [PATTERN]

A case is a function that yields names with answers. It has topics and groups of its own, so cases run side by side.
"""

import itertools
import json
import os
import random
import re
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import confluent_kafka as kafka
from confluent_kafka import KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewPartitions, NewTopic, OffsetSpec

from allowed import checked

own_brokers = set()


def own(address):
    """Allows the address of a broker that this run has started. The stand-in opens no socket, whatever it is."""
    if "logstead" not in kafka.libversion()[0] and not re.fullmatch(r"127\.0\.0\.1:\d+", address):
        raise PermissionError(f"{address} is not on the loopback interface")
    own_brokers.add(address)
    return address


def create(kind, settings):
    return kind(checked(settings, own_brokers))


COMMON = {"bootstrap.servers": own(sys.argv[1]), "log_level": 0}
print("librdkafka", kafka.libversion()[0], file=sys.stderr)
admin = create(AdminClient, {**COMMON, "allow.auto.create.topics": False})
numbers, cases = itertools.count(), []
case = cases.append


def fresh():
    return f"n{os.getpid()}-{next(numbers)}"


def until(get):
    deadline = time.monotonic() + 90
    while not (result := get()):
        assert time.monotonic() < deadline, "the condition does not come true"
        time.sleep(0.01)
    return result


def outcome(call):
    try:
        return call()
    except KafkaException as failure:
        return failure.args[0].name()
    except BufferError:
        return "_QUEUE_FULL"


def only(futures):
    [future] = futures.values()
    return future.result()


def is_served(name, partitions):
    """Asks with a new client, because librdkafka remembers for minutes that a topic was missing."""
    client = create(AdminClient, {**COMMON, "allow.auto.create.topics": False})
    ends = client.list_offsets({TopicPartition(name, number): OffsetSpec.latest() for number in range(partitions)})
    return all([outcome(lambda: end.result().offset) == 0 for end in ends.values()])


def topic(partitions=1, records=0, config={}):
    name = fresh()
    only(admin.create_topics([NewTopic(name, partitions, 1, config=config)]))
    until(lambda: is_served(name, partitions))
    if records:
        assert send(producer(), name, [{"value": b"v", "partition": 0}] * records) == list(range(records))
    return name


def producer(settings={}):
    return create(kafka.Producer, {**COMMON, **settings})


def consumer(settings={}):
    defaults = {"group.id": fresh(), "auto.offset.reset": "earliest", "fetch.wait.max.ms": 10}
    return create(kafka.Consumer, {**COMMON, **defaults, **settings})


def send(client, to, records, show=lambda sent: sent.offset()):
    """Returns what `show` takes from each report, or the error, with "at once" if the call itself has failed."""
    answers = [None] * len(records)
    for at, record in enumerate(records):

        def note(error, sent, at=at):
            answers[at] = error.name() if error else show(sent)

        if refusal := outcome(lambda: client.produce(to, on_delivery=note, **record)):
            answers[at] = f"{refusal} at once"
    assert client.flush(90) == 0
    return answers


def send_one(to, settings={}, **record):
    return send(producer(settings), to, [record], lambda _: "stored")[0]


def take(client):
    """Returns the offset of the next record, or the name of the next error."""
    [message] = until(lambda: client.consume(1, 0.05))
    return message.error().name() if message.error() else message.offset()


def reader(of, settings={}, offset=kafka.OFFSET_STORED):
    client = consumer(settings)
    client.assign([TopicPartition(of, 0, offset)])
    return client


def join(of, settings):
    """Returns "assigned", or the error that a new member gets instead."""
    client, events = consumer({"error_cb": lambda error: events.append(error.name()), **settings}), []
    client.subscribe([of], on_assign=lambda *_: events.append("assigned"))
    until(lambda: (message := client.poll(0.05)) and events.append(message.error().name()) or events)
    client.close()
    return events[0]


def committed(group, of):
    client = consumer({"group.id": group})
    offset = client.committed([TopicPartition(of, 0)], 90)[0].offset
    client.close()
    return offset


@case
def message_max_bytes():
    to = topic()
    for name, more in {
        "value": {},
        "key": {"key": b"k" * 100},
        "header": {"headers": [("h", b"v" * 100)]},
        "headers": {"headers": [("h", None), ("", b""), ("n" * 64, b"v" * 63)]},
    }.items():
        answers = send(producer({"message.max.bytes": 1000}), to, [{"value": b"v" * n, **more} for n in range(1001)])
        yield name, (sum(isinstance(answer, int) for answer in answers), answers[-1])


@case
def max_message_bytes():
    large = {"message.max.bytes": 5_000_000}
    for name, to, sizes in [
        ("default", topic(), (1_048_516, 1_048_517)),
        ("2000", topic(config={"max.message.bytes": 2000}), (1930, 1931)),
    ]:
        yield name, [send_one(to, large, value=b"v" * size) for size in sizes]
        for codec in ("gzip", "snappy", "lz4", "zstd"):
            values = (b"v" * (sizes[1] + 1000), random.Random(1).randbytes(sizes[1] + 1000))
            yield f"{name} {codec}", [send_one(to, {**large, "compression.type": codec}, value=v) for v in values]
    yield (
        "topic.compression.codec",
        [
            send_one(to, {"compression.codec": own, "topic.compression.codec": of_topic}, value=b"v" * 3000)
            for own, of_topic in [("gzip", "inherit"), ("gzip", "none"), ("none", "gzip"), ("none", "inherit")]
        ],
    )
    yield (
        "in one batch",
        set(send(producer({"linger.ms": 60_000}), to, [{"value": b"v" * 500}] * 10, lambda _: "stored")),
    )
    to = topic(config={"max.message.bytes": 5_000_000, "segment.bytes": 1 << 20})
    yield "segment.bytes", [send_one(to, large, value=b"v" * size) for size in (1_048_504, 1_048_505)]


@case
def queue_limits():
    to = topic()
    for name, limit, record in [
        ("messages", 3, {"value": b"v"}),
        ("kbytes", 1, {"value": b"v" * 256}),
        ("kbytes", 1, {"value": b"v" * 256, "key": b"k" * 2000, "headers": [("h", b"v")]}),
    ]:
        client = producer({f"queue.buffering.max.{name}": limit})
        yield f"{name} {list(record)}", send(client, to, [record] * 5, lambda _: "stored")


@case
def records():
    to, now = topic(), int(time.time() * 1000)
    for name, record in {
        "59 minutes ahead": {"timestamp": now + 59 * 60_000},
        "70 minutes ahead": {"timestamp": now + 70 * 60_000},
        "in 1970": {"timestamp": 1},
        "negative timestamp": {"timestamp": -5},
        "missing partition": {"partition": 1},
        "1000 headers": {"headers": [("h", b"")] * 1000},
        "1001 headers": {"headers": [("h", b"")] * 1001},
    }.items():
        yield name, send_one(to, {"topic.metadata.propagation.max.ms": 100}, **record)
    for config, record in [
        ({"message.timestamp.after.max.ms": 86_400_000}, {"timestamp": now + 70 * 60_000}),
        ({"message.timestamp.before.max.ms": 1000}, {"timestamp": 1}),
        ({"message.timestamp.type": "LogAppendTime"}, {"timestamp": now + 70 * 60_000}),
        ({"cleanup.policy": "compact"}, {"value": b"v"}),
    ]:
        yield str(config), send_one(topic(config=config), **record)


@case
def acks():
    for value in (-1, 0, 1, 2):
        yield value, send(producer({"acks": value}), topic(), [{}])


@case
def batches():
    to = topic()
    for settings in ({"batch.size": 1000}, {"batch.num.messages": 10}, {}):
        client, reports = producer({"linger.ms": 200_000, **settings}), []
        send(client, to, [{}])
        for _ in range(20):
            client.produce(to, b"v" * 100, on_delivery=lambda *_: reports.append(1))
        until(lambda: client.poll(1) or not settings)
        yield f"sent before linger.ms with {settings}", bool(reports)
        client.flush(90)


@case
def partitioner():
    to = topic(7)
    for name in ("consistent", "consistent_random", "murmur2", "murmur2_random", "fnv1a", "fnv1a_random"):
        keys = [b"a", b"key", b"\xff" * 9] + [b""] * (name != "consistent_random") + [None] * ("random" not in name)
        yield name, send(producer({"partitioner": name}), to, [{"key": key} for key in keys], kafka.Message.partition)
    client = producer({"partitioner": "random", "sticky.partitioning.linger.ms": 0})
    yield "random", len(set(send(client, to, [{"key": b"a"}] * 50, kafka.Message.partition))) > 1
    for ms in (0, 900_000):
        client = producer({"sticky.partitioning.linger.ms": ms})
        used = {send(client, to, [{}], kafka.Message.partition)[0] for _ in range(20)}
        yield f"sticky for {ms} ms", len(used) == 1


@case
def reports():
    to = topic()
    client = producer({"delivery.report.only.error": True, "topic.metadata.propagation.max.ms": 100})
    yield "delivery.report.only.error", send(client, to, [{}, {"partition": 9}])[0]
    client = create(kafka.Producer, {"message.timeout.ms": 100, "log_level": 0})
    yield "message.timeout.ms without an address", send(client, to, [{}])
    yield "enable.idempotence", send(producer({"enable.idempotence": True}), to, [{}] * 3)


@case
def compression_level():
    to = topic(config={"max.message.bytes": 2000})
    for codec, level in itertools.product(("gzip", "lz4", "zstd"), (-1, 0, 1, 12)):
        settings = {"compression.type": codec, "compression.level": level}
        yield f"{codec} at level {level}", send_one(to, settings, value=b"v" * 3000)


@case
def new_topics():
    for allows, wait_ms in ((True, 60_000), (False, 100)):
        settings = {"allow.auto.create.topics": allows, "topic.metadata.propagation.max.ms": wait_ms}
        yield f"producer, allow.auto.create.topics={allows}", send_one(fresh(), settings)
    yield "consumer", join(fresh(), {})
    for name, to in {
        "249 letters": fresh().ljust(249, "x"),
        "250 letters": fresh().ljust(250, "x"),
        "513 letters": "x" * 513,
        "a space": "a b",
        "a dot": ".",
    }.items():
        yield f"send to {name}", send_one(to)
        yield f"create {name}", outcome(lambda: only(admin.create_topics([NewTopic(to.replace("n", "m"), 1, 1)])))
    for partitions, replicas in [(0, 1), (-1, -1), (1, 0), (1, 2), (10_001, 1)]:
        request = lambda: admin.create_topics([NewTopic(fresh(), partitions, replicas)], validate_only=True)
        try:
            yield f"{partitions} partitions, {replicas} replicas", outcome(lambda: only(request()))
        except ValueError:
            yield f"{partitions} partitions, {replicas} replicas", "refused by the client"
    to = topic(2)
    yield "more partitions", [outcome(lambda: only(admin.create_partitions([NewPartitions(to, n)]))) for n in (1, 2, 3)]


@case
def topic_settings():
    names = """cleanup.policy compression.gzip.level compression.lz4.level compression.type compression.zstd.level
        delete.retention.ms file.delete.delay.ms flush.messages flush.ms follower.replication.throttled.replicas
        index.interval.bytes leader.replication.throttled.replicas local.retention.bytes local.retention.ms
        max.compaction.lag.ms max.message.bytes message.downconversion.enable message.timestamp.after.max.ms
        message.timestamp.before.max.ms message.timestamp.type min.cleanable.dirty.ratio min.compaction.lag.ms
        min.insync.replicas num.partitions preallocate remote.log.copy.disable remote.log.delete.on.disable
        remote.storage.enable retention.bytes retention.ms segment.bytes segment.index.bytes segment.jitter.ms
        segment.ms unclean.leader.election.enable no.such.setting""".split()
    values = [-131073, -131072, -3, -2, -1, 0, 1, 3, 4, 9, 10, 17, 18, 22, 23, 0.5, ""]
    values += [2**bits - less for bits in (20, 31, 63) for less in (1, 0)]
    values += "true false nonsense * 0:1 none uncompressed producer gzip GZIP compact delete,compact CreateTime".split()
    for name in names:
        topics = [NewTopic(fresh(), 1, 1, config={name: str(value)}) for value in values]
        futures = admin.create_topics(topics, validate_only=True)
        for value, one in zip(values, topics):
            answer = outcome(futures[one.topic].result)
            yield f"{name}={value}", "refused" if answer else "accepted"
    described = only(admin.describe_configs([ConfigResource("topic", topic())]))
    yield "others that are described", sorted({name.split(".")[0] for name in set(described) - set(names)})


@case
def auto_offset_reset():
    of = topic(records=3)
    for value, offset in itertools.product("smallest earliest beginning largest latest end error".split(), (-1000, 99)):
        client = reader(of, {"auto.offset.reset": value, "enable.partition.eof": True}, offset)
        yield f"{value} from {offset}", take(client)
        client.close()


@case
def commits():
    of = topic(records=3)
    for settings in (
        {},
        {"enable.auto.commit": False},
        {"topic.enable.auto.commit": False},
        {"auto.commit.enable": False},
        {"enable.auto.offset.store": False},
        {"auto.commit.interval.ms": 0},
    ):
        group = fresh()
        client = reader(of, {"group.id": group, **settings})
        take(client)
        client.close()
        yield f"at closing with {settings}", committed(group, of)
    for settings in (
        {"auto.commit.interval.ms": 10},
        {"auto.commit.interval.ms": 10, "topic.auto.commit.interval.ms": 86_400_000},
    ):
        group = fresh()
        client = reader(of, {"group.id": group, **settings})
        take(client)
        yield f"while open with {settings}", until(lambda: max(committed(group, of), 0))
        client.close()
    client = consumer()
    for size in (4095, 4096, 4097):
        commit = lambda: client.commit(offsets=[TopicPartition(of, 0, 1, "m" * size)], asynchronous=False)[0].error
        yield f"metadata of {size} bytes", outcome(commit)
    yield (
        "past the end",
        outcome(lambda: client.commit(offsets=[TopicPartition(of, 0, 9)], asynchronous=False)[0].error),
    )
    client.close()


@case
def fetching():
    of = topic(records=3)
    for settings in (
        {"max.partition.fetch.bytes": 1},
        {"fetch.error.backoff.ms": 0},
        {"queued.min.messages": 1},
        {"queued.max.messages.kbytes": 1},
    ):
        client = reader(of, {"enable.partition.eof": True, **settings})
        yield str(settings), [take(client) for _ in range(4)]
        client.close()
    client = reader(of, {"fetch.wait.max.ms": 20_000, "enable.partition.eof": False})
    offsets = [take(client) for _ in range(3)]
    # This gives librdkafka the time to begin its next fetch.
    client.poll(2)
    client.seek(TopicPartition(of, 0, 0))
    yield "a seek waits for the fetch that is under way", (offsets, client.poll(0.5), take(client))
    client.close()


@case
def members():
    of = topic(4)
    for ms in (1000, 5999, 6000, 1_800_000, 1_800_001):
        yield f"session.timeout.ms={ms}", join(of, {"session.timeout.ms": ms, "max.poll.interval.ms": 3_600_000})
    client = reader(topic(records=1), {"session.timeout.ms": 1000})
    yield "session.timeout.ms=1000 without a subscription", take(client)
    client.close()
    client = consumer({"test.mock.num.brokers": 1, "session.timeout.ms": 5000})
    [broker] = client.list_topics(timeout=90).brokers.values()
    mock = {"bootstrap.servers": own(f"{broker.host}:{broker.port}")}
    send_one("t", mock)
    client.subscribe(["t"])
    yield "session.timeout.ms=5000 on a mock cluster", take(client)
    client.close()
    for name in ("uniform", "range"):
        yield f"group.remote.assignor={name}", join(of, {"group.protocol": "consumer", "group.remote.assignor": name})
    for name, size in itertools.product(("group.id", "group.instance.id"), (250, 30_000)):
        yield f"{name} of {size} letters", join(of, {name: fresh().ljust(size, "x")})
    yield "group.instance.id with a space", join(of, {"group.instance.id": "a b"})


@case
def strategies():
    of = topic(4)
    for name in ("range", "roundrobin", "cooperative-sticky"):
        group = fresh()
        settings = {"group.id": group, "partition.assignment.strategy": name, "heartbeat.interval.ms": 100}
        pair = [consumer({**settings, "client.id": f"c{n}", "group.instance.id": f"i{n}"}) for n in range(2)]
        for client in pair:
            client.subscribe([of])
        until(lambda: all([not client.poll(0.05) and len(client.assignment()) == 2 for client in pair]))
        described = only(admin.describe_consumer_groups([group]))
        yield (
            name,
            (described.partition_assignor, sorted((m.client_id, m.group_instance_id) for m in described.members)),
        )
        if name != "cooperative-sticky":
            yield f"{name} gives", sorted(sorted(one.partition for one in client.assignment()) for client in pair)
        for client in pair:
            client.close()


@case
def max_poll_interval_ms():
    of, group = topic(records=1), fresh()
    client = consumer({"group.id": group, "session.timeout.ms": 6000, "max.poll.interval.ms": 6000})
    client.subscribe([of])
    first = take(client)
    until(lambda: not only(admin.describe_consumer_groups([group])).members)
    yield "exceeded", (first, take(client))
    client.close()


@case
def transactions():
    for name, settings in {
        "900000 ms": {"transaction.timeout.ms": 900_000},
        "900001 ms": {"transaction.timeout.ms": 900_001},
        "an empty id": {"transactional.id": ""},
    }.items():
        client = producer({"transactional.id": fresh(), **settings})
        yield name, outcome(lambda: client.init_transactions(30))
    of, client = topic(), producer({"transactional.id": fresh()})
    client.init_transactions(90)
    for end in (client.abort_transaction, client.commit_transaction):
        client.begin_transaction()
        send(client, of, [{}])
        end(90)
    for level in ("read_committed", "read_uncommitted"):
        client = reader(of, {"isolation.level": level})
        yield level, take(client)
        client.close()


@case
def observing():
    for ms in (0, 10):
        reports = []
        client = producer({"statistics.interval.ms": ms, "client.id": "mine", "stats_cb": reports.append})
        until(lambda: client.poll(0.5) or not ms)
        yield f"statistics.interval.ms={ms}", {json.loads(report)["client_id"] for report in reports}
    [broker] = admin.list_topics(timeout=90).brokers.values()
    of, cluster = topic(), admin.describe_cluster().result()
    [partition] = only(admin.describe_topics(kafka.TopicCollection([of]))).partitions
    coordinator = only(admin.describe_consumer_groups([fresh()])).coordinator
    nodes = [
        broker,
        cluster.controller,
        *cluster.nodes,
        partition.leader,
        *partition.isr,
        *partition.replicas,
        coordinator,
    ]
    [address] = {f"{node.host}:{node.port}" for node in nodes}
    yield (
        "the address in the metadata",
        of in create(AdminClient, {**COMMON, "bootstrap.servers": own(address)}).list_topics(timeout=90).topics,
    )


def run(case):
    return "".join(f"{case.__name__}: {name}\t{answer}\n" for name, answer in case())


with ThreadPoolExecutor(4) as pool:
    chosen = [case for case in cases if re.search(sys.argv[2] if sys.argv[2:] else "", case.__name__)]
    sys.stdout.writelines(pool.map(run, chosen))
