"""Counts words exactly once with Quix Streams, while the application is killed again and again.

usage: word_count.py DIRECTORY KILLS SEED

For each word, the committed results must be 1, 2, 3 and so on up to its number of occurrences, each once.
"""

import collections
import json
import random
import shutil
import subprocess
import sys

import confluent_kafka
from confluent_kafka.admin import AdminClient, NewTopic

LINES, WORDS_PER_LINE, PARTITIONS = 4_000, 5, 2


def application(servers, state, is_last):
    from quixstreams import Application

    app = Application(
        broker_address=servers,
        consumer_group="word-count",
        auto_offset_reset="earliest",
        processing_guarantee="exactly-once",
        commit_every=150,
        commit_interval=0.5,
        state_dir=state,
        loglevel="WARNING",
    )

    def count(word, state):
        state.set("count", state.get("count", 0) + 1)
        print(flush=True)
        return {"word": word, "count": state.get("count")}

    words = app.dataframe(app.topic("lines", value_deserializer="str")).apply(str.split, expand=True)
    words.group_by(lambda word: word, name="word").apply(count, stateful=True).to_topic(app.topic("counts"))
    app.run(timeout=10 if is_last else 0, collect=False)


def send_lines(servers, rng):
    admin = AdminClient({"bootstrap.servers": servers})
    for created in admin.create_topics([NewTopic(name, PARTITIONS, 1) for name in ("lines", "counts")]).values():
        created.result()
    producer, expected = confluent_kafka.Producer({"bootstrap.servers": servers}), collections.Counter()
    for number in range(LINES):
        words = [f"word{rng.randrange(200)}" for _ in range(WORDS_PER_LINE)]
        expected.update(words)
        producer.produce("lines", " ".join(words), key=str(number))
    assert producer.flush(60) == 0
    print(json.dumps(expected))


def read_counts(servers):
    consumer = confluent_kafka.Consumer({"bootstrap.servers": servers, "group.id": "check", "enable.partition.eof": True})
    consumer.assign([confluent_kafka.TopicPartition("counts", partition, 0) for partition in range(PARTITIONS)])
    counts, ended = collections.defaultdict(list), set()
    while len(ended) < PARTITIONS:
        message = consumer.poll(60)
        if message.error():
            assert message.error().code() == confluent_kafka.KafkaError._PARTITION_EOF, message.error()
            ended.add(message.partition())
        else:
            result = json.loads(message.value())
            counts[result["word"]].append(result["count"])
    consumer.close()
    return counts


def main(directory, kills, seed):
    servers, state, rng = f"logstead:{directory}/store", f"{directory}/state", random.Random(seed)
    child = [sys.executable, __file__, "child", servers]
    # One process at a time has the store, so this one opens it only at the end.
    expected = json.loads(subprocess.check_output([*child, "send", str(seed)]))
    total = sum(expected.values())
    for kill in range(kills):
        with subprocess.Popen([*child, "killed", state], stdout=subprocess.PIPE) as running:
            for _ in range(rng.randrange(1, total // kills)):
                assert running.stdout.readline(), "the application has ended by itself"
            running.kill()
        if kill == kills // 2:
            # The application has to restore its state from the changelog.
            shutil.rmtree(state)
    subprocess.run([*child, "last", state], stdout=subprocess.DEVNULL, check=True)
    counts = read_counts(servers)
    assert counts == {word: list(range(1, count + 1)) for word, count in expected.items()}, "the results are not exact"
    print(f"{total} results are exact after {kills} kills")


if __name__ == "__main__":
    assert "logstead" in confluent_kafka.libversion()[0], "run this with with-logstead"
    match sys.argv[1:]:
        case ["child", servers, "send", seed]:
            send_lines(servers, random.Random(seed))
        case ["child", servers, mode, state]:
            application(servers, state, mode == "last")
        case [directory, kills, seed]:
            main(directory, int(kills), int(seed))
        case _:
            sys.exit(__doc__)
