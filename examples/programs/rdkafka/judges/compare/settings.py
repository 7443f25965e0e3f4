"""Prints which values of each setting the preloaded library accepts, and which clients it creates with them.

usage: settings.py CONFIGURATION.md

The argument is librdkafka's own list of settings. Clients get only the settings in allowed.py, and no address. The
others are only set on a configuration, which is then destroyed.
"""

import ctypes
import re
import sys
from ctypes import c_char_p, c_int, c_size_t, c_void_p

from allowed import ANY_VALUE, checked

library = ctypes.CDLL(None)
text = ctypes.create_string_buffer(512)


def call(name, result, *arguments):
    function = getattr(library, "rd_kafka_" + name)
    function.restype = result
    return function(*(one.encode() if isinstance(one, str) else one for one in arguments))


def put(scope, conf, name, value):
    return {0: "accepted", -1: "invalid", -2: "unknown"}[
        call(f"{scope}_set", c_int, conf, name, value, text, c_size_t(512))
    ]


def set_one(scope, name, value, reads_back=False):
    conf = c_void_p(call(f"{scope}_new", c_void_p))
    answer = put(scope, conf, name, value)
    if answer == "accepted" and reads_back:
        assert call(f"{scope}_get", c_int, conf, name, text, ctypes.byref(c_size_t(512))) == 0
        answer = text.value.decode()
    call(f"{scope}_destroy", None, conf)
    print(f"{scope} {name}={value!r}\t{answer}")


def create(settings):
    for kind, more in enumerate([{}, {}, {"group.id": "g"}]):
        chosen = checked({"log_level": "0", **more, **settings})
        conf = c_void_p(call("conf_new", c_void_p))
        client = None
        if all(put("conf", conf, *pair) == "accepted" for pair in chosen.items()):
            client = call("new", c_void_p, min(kind, 1), conf, text, c_size_t(512))
        call("destroy" if client else "conf_destroy", None, c_void_p(client) if client else conf)
        pairs = " ".join(f"{name}={value}" for name, value in settings.items())
        print(f"{['producer', 'consumer', 'member'][kind]} {pairs}\t{'created' if client else 'refused'}")


print("librdkafka", call("version_str", c_char_p).decode(), file=sys.stderr)
rows = [[cell.strip() for cell in line.split("|")] for line in open(sys.argv[1]) if "*Type: " in line]
assert len(rows) > 150
for name, _, allowed, default, *description in rows:
    kind = re.search(r"\*Type: ([^*]+)\*", "".join(description))[1]
    if kind in ("integer", "float"):
        low, high = map(int, allowed.split(" .. "))
        valid, odd = [low, high], [low - 1, high + 1, "", "many", None]
    elif kind in ("boolean", "enum value", "CSV flags") and allowed:
        valid = allowed.split(", ")
        odd = [valid[0].upper(), f" {valid[0]}", f"{valid[0]} ", ",".join(valid[:2]), "", "1", "nonsense", None]
    elif kind == "string" and name != "plugin.library.paths":
        valid, odd = [], ["nonsense", "", "a b", "a,b"]
    else:
        continue
    for value in (value if value is None else str(value) for value in valid + odd):
        for scope, prefix in (("conf", ""), ("conf", "topic."), ("topic_conf", "")):
            set_one(scope, prefix + name, value)
    for value in valid if name in ANY_VALUE else []:
        create({name: str(value)})

for name, values in {
    "batch.size": ["0x10", "010", "08", "+7", " 7", "7 ", "7.9", "7kB", "1e3", "4294967303", "9" * 30],
    "linger.ms": ["0.5", "1e3", "7ms", ".5", " 7"],
    "acks": ["all", "ALL", "-1"],
    "check.crcs": ["t", "F", "0", "yes"],
    "group.id": [" g", "g "],
    "partitioner": ["murmur2", "MURMUR2", " murmur2"],
}.items():
    for value in values:
        set_one("topic_conf" if name in ("acks", "partitioner") else "conf", name, value, reads_back=True)
for name, value in [
    ("debug", "+broker,-topic"),
    ("debug", "broker, topic"),
    ("debug", "broker,,topic"),
    ("debug", "broker,nonsense"),
    ("client.software.name", "a"),
    ("client.software.version", "1"),
    ("enable.sparse.connections", "false"),
    ("metadata.request.timeout.ms", "10"),
    ("metadata.request.timeout.ms", "9"),
    ("sasl.jaas.config", "a"),
    ("ssl.truststore.location", "a"),
    ("broker.version.fallback", "0.7.0"),
    ("broker.version.fallback", "0.8.2"),
    ("builtin.features", "gzip"),
    ("builtin.features", "nonsense"),
    ("builtin.features", "ssl"),
]:
    set_one("conf", name, value)

SASL = "security.protocol=sasl_plaintext sasl.mechanisms="
USER = " sasl.username=u sasl.password=p"
for line in [
    *(
        SASL + name + user
        for name in "NOPE plain PLAIN SCRAM-SHA-1 SCRAM-SHA-256 SCRAM-SHA-384 SCRAM-SHA-512".split()
        for user in ("", " sasl.username=u", USER)
    ),
    "sasl.mechanisms=NOPE",
    "security.protocol=sasl_ssl sasl.mechanisms=NOPE",
    "ssl.keystore.location=missing",
    "security.protocol=ssl",
    "security.protocol=ssl ssl.ca.location=missing",
    "reconnect.backoff.ms=10000",
    "reconnect.backoff.ms=10001",
    "fetch.min.bytes=100000000",
    "fetch.min.bytes=100000001",
    "fetch.max.bytes=1000000",
    "fetch.max.bytes=999999",
    *(
        f"receive.message.max.bytes={size + extra}{more}"
        for extra in (511, 512)
        for size, more in [
            (52428800, ""),
            (2000000, " fetch.max.bytes=2000000"),
            (2048000, " queued.max.messages.kbytes=2000"),
            (60000000, " message.max.bytes=60000000"),
        ]
    ),
    "max.poll.interval.ms=45000",
    "max.poll.interval.ms=44999",
    *(
        f"group.protocol=consumer {more}"
        for more in [
            "max.poll.interval.ms=1",
            "session.timeout.ms=45000",
            "heartbeat.interval.ms=3000",
            "partition.assignment.strategy=range",
            "group.protocol.type=consumer",
            "group.remote.assignor=range",
            "group.remote.assignor=lottery",
        ]
    ),
    *(
        f"partition.assignment.strategy={names}"
        for names in [
            "",
            "range,",
            "range,,roundrobin",
            "RANGE",
            "sticky",
            "cooperative-sticky",
            "roundrobin,cooperative-sticky",
        ]
    ),
    *(
        f"{first} {more}"
        for first in ("enable.idempotence=true", "transactional.id=t")
        for more in [
            "acks=1",
            "acks=all",
            "max.in.flight=5",
            "max.in.flight=6",
            "retries=0",
            "retries=1",
            "queue.buffering.backpressure.threshold=2",
            "enable.gapless.guarantee=true",
            "socket.timeout.ms=60100",
            "socket.timeout.ms=60101",
            "message.timeout.ms=60000",
            "message.timeout.ms=60001",
            "linger.ms=59999",
            "linger.ms=60000",
            "linger.ms=60000 acks=all",
        ]
    ),
    "transactional.id=t enable.idempotence=false",
    "linger.ms=100 message.timeout.ms=100",
    "linger.ms=100 message.timeout.ms=101",
    "linger.ms=100 message.timeout.ms=0",
]:
    create(dict(pair.split("=") for pair in line.split()))
