"""A script of calls for librdkafka's interface with callbacks. It must print the same on a store and on a broker.

usage: script.py SERVERS
"""

import json
import sys
import time

import confluent_kafka as kafka
from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic, OffsetSpec

SERVERS = {"bootstrap.servers": sys.argv[1]}
print("librdkafka", kafka.libversion()[0], file=sys.stderr)


def until(get):
    """Returns the first result that is true. A broker answers some requests before they take effect."""
    deadline = time.monotonic() + 60
    while not (result := get()):
        assert time.monotonic() < deadline, "the condition does not come true"
        time.sleep(0.01)
    return result


def outcome(call):
    try:
        return call()
    except KafkaException as failure:
        return failure.args[0].name()


def name(error):
    return error and error.name()


def shown(partitions):
    return sorted((one.partition, one.offset, one.metadata, name(one.error)) for one in partitions)


def only(futures):
    [future] = futures.values()
    return future.result()


def note(what):
    return lambda _, partitions: print(" ", what, shown(partitions))


admin = AdminClient({**SERVERS, "allow.auto.create.topics": False})
for topic in ("events", "results"):
    only(admin.create_topics([NewTopic(topic, 2, 1, config={"retention.ms": "-1"})]))
    until(lambda: all(outcome(lambda: only(admin.list_offsets({TopicPartition(topic, n): OffsetSpec.latest()})).offset) == 0
                      for n in range(2)))

print("== reports")
producer = Producer(SERVERS)
for number in range(4):
    producer.produce("events", f"v{number}", b"k", partition=0, timestamp=1000 + number, headers=[("h", b"1"), ("n", None)],
                     on_delivery=lambda error, sent: print(" ", name(error), sent.offset(), sent.value(), sent.timestamp()))
print("waiting", len(producer), "then", producer.flush(60))
for value in ("first", "second"):
    producer.produce("events", value, partition=1)
producer.flush(60)
slow = Producer({**SERVERS, "linger.ms": 60_000})
slow.produce("events", "purged", on_delivery=lambda error, _: print(" ", name(error)))
slow.purge()
slow.flush(60)

print("== a group")
statistics, commits = [], []
consumer = Consumer({
    **SERVERS, "group.id": "python", "client.id": "one", "auto.offset.reset": "earliest", "enable.partition.eof": True,
    "auto.commit.interval.ms": 3_600_000, "fetch.wait.max.ms": 10, "statistics.interval.ms": 100,
    "stats_cb": lambda text: statistics.append(json.loads(text)),
    "on_commit": lambda error, partitions: commits.append((name(error), shown(partitions))),
})
consumer.subscribe(["events"], on_assign=note("assign"), on_revoke=note("revoke"), on_lost=note("lost"))
messages = []
until(lambda: messages.extend(consumer.consume(3, 0.1)) or len(messages) == 8)
for message in sorted(messages, key=lambda message: message.partition()):
    print(message.partition(), message.offset(), name(message.error()) or (message.key(), message.value(), message.headers()))
print("commit", shown(consumer.commit(offsets=[TopicPartition("events", 0, 1)], asynchronous=False)))
consumer.commit(offsets=[TopicPartition("events", 0, 2)], asynchronous=True)
print("commit later", until(lambda: consumer.poll(0) or commits and commits.pop()))
statistics.clear()
until(lambda: consumer.poll(0) or len(statistics) > 1)
report = statistics[-1]["topics"]["events"]["partitions"]["0"]
print({key: report[key] for key in ("app_offset", "stored_offset", "committed_offset", "hi_offset", "consumer_lag")})

group = only(admin.describe_consumer_groups(["python"]))
members = [(member.client_id, shown(member.assignment.topic_partitions)) for member in group.members]
print(group.state, group.type, group.partition_assignor, group.coordinator.id, members)
listed = admin.list_consumer_groups(states={kafka.ConsumerGroupState.STABLE}).result().valid
print("listed", "python" in [one.group_id for one in listed])
moved = [ConsumerGroupTopicPartitions("python", [TopicPartition("events", 0, 0)])]
print("move a group with members", outcome(lambda: shown(only(admin.alter_consumer_group_offsets(moved)).topic_partitions)))

print("== a transaction")
transactional = Producer({**SERVERS, "transactional.id": "python"})
transactional.init_transactions(60)
transactional.begin_transaction()
transactional.produce("results", "sum", partition=0, on_delivery=lambda error, sent: print(" ", name(error), sent.offset()))
transactional.send_offsets_to_transaction([TopicPartition("events", 0, 3)], consumer.consumer_group_metadata(), 60)
transactional.commit_transaction(60)
print(shown(consumer.committed([TopicPartition("events", n) for n in range(2)], 60)))
consumer.close()
print("at closing", commits)

print("== administration")
offsets = lambda: shown(only(admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions("python")])).topic_partitions)
print(offsets())
until(lambda: only(admin.describe_consumer_groups(["python"])).state == kafka.ConsumerGroupState.EMPTY)
print(shown(only(admin.alter_consumer_group_offsets(moved)).topic_partitions), offsets())
print("delete the group", [outcome(lambda: only(admin.delete_consumer_groups(["python"]))) for _ in range(2)])
print(only(admin.describe_consumer_groups(["python"])).state)
for spec in (OffsetSpec.earliest(), OffsetSpec.latest(), OffsetSpec.for_timestamp(1002), OffsetSpec.for_timestamp(9999)):
    found = only(admin.list_offsets({TopicPartition("events", 0): spec}))
    print(found.offset, found.timestamp)
topic = only(admin.describe_topics(kafka.TopicCollection(["events"])))
print(topic.name, topic.is_internal, len(str(topic.topic_id)), [(p.id, p.leader.id, len(p.isr)) for p in topic.partitions])
print(outcome(lambda: only(admin.describe_topics(kafka.TopicCollection(["never-made"])))))
cluster = admin.describe_cluster().result()
print(cluster.controller.id, [node.id for node in cluster.nodes])


def settings():
    found = only(admin.describe_configs([ConfigResource("topic", "results")]))
    return [(key, sorted(found[key].value.split(",")), found[key].is_default) for key in ("cleanup.policy", "retention.ms")]


for key, operation, value in [("cleanup.policy", "APPEND", "compact"), ("cleanup.policy", "SUBTRACT", "delete"),
                              ("retention.ms", "DELETE", None)]:
    before, entry = settings(), ConfigEntry(key, value, incremental_operation=AlterConfigOpType[operation])
    only(admin.incremental_alter_configs([ConfigResource("topic", "results", incremental_configs=[entry])]))
    print(operation, until(lambda: settings() != before and settings()))
