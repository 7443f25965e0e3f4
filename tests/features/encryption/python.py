#!/usr/bin/env python3
"""Reads and writes the records of an encrypted topic, by the format that src/features/encryption/mod.rs describes.

    encryption_python.py read PASSPHRASE SALT TOPIC PARTITION FILE.log     prints the records
    encryption_python.py append PASSPHRASE SALT TOPIC PARTITION FILE.log   appends those of standard input

A record is a line of JSON. Batches must be uncompressed. Needs the package cryptography.
"""

import hashlib
import json
import os
import struct
import sys

from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

SEALED = "logstead-sealed"
# The header of a Kafka batch: base offset, length, leader epoch, format, checksum, attributes, last offset delta, base
# and greatest timestamp, producer, its epoch, sequence number, number of records.
BATCH = struct.Struct(">qiibIhiqqqhii")
CHECKED_FROM = 21


def derive(secret, salt, info, size):
    return HKDF(algorithm=SHA256(), length=size, salt=salt, info=info).derive(secret)


class Envelopes:
    def __init__(self, passphrase, salt, topic, partition):
        self.secret = hashlib.pbkdf2_hmac("sha256", passphrase.encode(), salt.encode(), 600_000)
        self.key_id = derive(self.secret, None, b"logstead key id", 8)
        self.place = struct.pack(">I", len(topic)) + topic.encode() + struct.pack(">i", partition)

    def cipher(self, head, offset, time, key):
        """Returns the cipher of a record, its nonce, and what is authenticated."""
        cipher = AESGCM(derive(self.secret, head[9:13], b"logstead record key", 32))
        key = b"\0" if key is None else b"\1" + key
        known = head[:9] + self.place + struct.pack(">q", time) + key + struct.pack(">q", offset)
        return cipher, head[13:25], known

    def open(self, envelope, offset, time, key):
        if envelope[:9] != b"\x20" + self.key_id:
            sys.exit(f"offset {offset}: compressed, or encrypted with another key")
        cipher, nonce, known = self.cipher(envelope[:25], offset, time, key)
        return cipher.decrypt(nonce, envelope[25:], known)

    def seal(self, content, offset, time, key):
        head = b"\x20" + self.key_id + os.urandom(16)
        cipher, nonce, known = self.cipher(head, offset, time, key)
        return head + cipher.encrypt(nonce, content, known)


def take_number(data):
    number = shift = 0
    while True:
        byte = data.pop(0)
        number |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            return number >> 1 ^ -(number & 1)


def take_field(data):
    size = take_number(data)
    if size < 0:
        return None
    field = bytes(data[:size])
    del data[:size]
    return field


def take_content(data):
    """Returns the value and the headers."""
    value = take_field(data)
    return value, [(take_field(data).decode(), take_field(data)) for _ in range(take_number(data))]


def number(number):
    number, out = number << 1 ^ number >> 63, bytearray()
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes(out) + bytes([number])


def field(field):
    return number(-1) if field is None else number(len(field)) + field


def content(value, headers):
    return field(value) + number(len(headers)) + b"".join(field(name.encode()) + field(to) for name, to in headers)


def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def read(envelopes, log):
    """Returns the records, and the offset after the last one."""
    records, end = [], 0
    while log:
        base, size, _, _, crc, attributes, last, base_time, max_time, _, _, _, count = BATCH.unpack(log[: BATCH.size])
        batch, log = log[: size + 12], log[size + 12 :]
        if crc32c(batch[CHECKED_FROM:]) != crc or attributes & 7:
            sys.exit(f"offset {base}: damaged or compressed")
        data = bytearray(batch[BATCH.size :])
        for _ in range(count):
            take_number(data)
            data.pop(0)
            time, offset = base_time + take_number(data), base + take_number(data)
            time = max_time if attributes & 8 else time
            key = take_field(data)
            value, headers = take_content(data)
            envelope = dict(headers)[SEALED] if value is None else value
            value, headers = take_content(bytearray(envelopes.open(envelope, offset, time, key)))
            records.append({"offset": offset, "time": time, "key": key, "value": value, "headers": headers})
        end = base + last + 1
    return records, end


def append(envelopes, base, records):
    """Returns a batch with these records."""
    data, time = b"", records[0]["time"]
    for delta, record in enumerate(records):
        key = record["key"]
        envelope = envelopes.seal(content(record["value"], record["headers"]), base + delta, record["time"], key)
        stored = content(None, [(SEALED, envelope)]) if record["value"] is None else content(envelope, [])
        stored = b"\0" + number(record["time"] - time) + number(delta) + field(key) + stored
        data += number(len(stored)) + stored
    last, newest = len(records) - 1, max(record["time"] for record in records)
    rest = BATCH.pack(0, 0, 0, 0, 0, 0, last, time, newest, -1, -1, -1, len(records))[CHECKED_FROM:] + data
    return struct.pack(">qiibI", base, len(rest) + 9, 0, 2, crc32c(rest)) + rest


def changed(record, change):
    """Converts the fields of a record from bytes to text, or back."""
    convert = lambda field: None if field is None else change(field)
    headers = [(name, convert(value)) for name, value in record["headers"]]
    return record | {"key": convert(record["key"]), "value": convert(record["value"]), "headers": headers}


def main():
    command, passphrase, salt, topic, partition, path = sys.argv[1:]
    envelopes = Envelopes(passphrase, salt, topic, int(partition))
    with open(path, "rb+") as file:
        records, end = read(envelopes, file.read())
        if command == "append":
            file.write(append(envelopes, end, [changed(json.loads(line), str.encode) for line in sys.stdin]))
        else:
            for record in records:
                print(json.dumps(changed(record, bytes.decode)))


main()
