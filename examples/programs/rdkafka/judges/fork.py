"""The child of a process with a store gets errors. It neither hangs nor loses a record."""

import os
import sys

from confluent_kafka import KafkaException, Producer

settings = {"bootstrap.servers": sys.argv[1]}
producer = Producer(settings)
producer.produce("t", "before")
assert producer.flush(60) == 0
if os.fork() == 0:
    for call in (lambda: Producer(settings), lambda: producer.produce("t", "in the child")):
        try:
            call()
            sys.exit("the child was not refused")
        except KafkaException:
            pass
    producer.poll(0)
    producer.flush()
    del producer
    sys.exit()
assert os.wait()[1] == 0
offsets = []
producer.produce("t", "after", on_delivery=lambda error, message: offsets.append(error or message.offset()))
assert producer.flush(60) == 0 and offsets == [1], offsets
