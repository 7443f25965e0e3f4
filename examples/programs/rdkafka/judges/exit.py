"""The interpreter exits while a daemon thread is in a delivery callback. The status must be 0.

Python ends such a thread with pthread_exit when it next wants to run, which the finalizer below gives it the time for.
"""

import sys
import threading
import time

from confluent_kafka import Producer


class AtExit:
    def __del__(self, sleep=time.sleep):
        for _ in range(1000):
            sleep(0)


def report(error, message):
    has_begun.set()
    while True:
        time.sleep(0)


has_begun, sys.at_exit = threading.Event(), AtExit()
producer = Producer({"bootstrap.servers": sys.argv[1]})
producer.produce("t", "value", on_delivery=report)
threading.Thread(target=producer.flush, daemon=True).start()
assert has_begun.wait(60)
