#!/usr/bin/env bash
# data.sh   lets Kafka make the directories and runs that several tests read, and prints the directory that has them.
# It makes only what is missing there. README.md lists the files.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/common.sh"
data=$KAFKA_ORACLE_HOME/data
mkdir -p "$data"
exec 8>"$data/.lock"
flock 8
made=$(mktemp -d "$(scratch_root)/kafka-data.XXXXXX")
trap 'rm -rf "$made"' EXIT

# pack NAME DIR FILE…: keeps the preallocated index files sparse. The archive gets its name when it is complete.
pack() {
  tar -C "$2" --zstd -cSf "$data/$1.part" "${@:3}"
  mv "$data/$1.part" "$data/$1.tar.zst"
}

# broker NAME OPTION…
broker() {
  [ ! -e "$data/$1.tar.zst" ] || return 0
  "$TOOL_HOME/client-workload.sh" "${@:2}" --scale 3 "$made/$1" >/dev/null 8>&-
  pack "$1" "$made/$1" data data.oracle.json expected.jsonl
}

if [ ! -e "$data/random-40.tar.zst" ]; then
  "$TOOL_HOME/oracle.sh" --kafka 4.x random 40 --seed 2024 "$made/random-40" >/dev/null
  rm -r "$made"/random-40/*-large
  pack random-40 "$made" random-40
fi
broker broker-4.x-clean --kafka 4.x --seed 101
broker broker-4.x-kill9 --kafka 4.x --seed 102 --offsets-partitions 4 --kill
broker broker-3.9-clean --kafka 3.9 --seed 103
broker broker-3.9-kill9 --kafka 3.9 --seed 104 --offsets-partitions 4 --kill
if [ ! -e "$data/streams-400.jsonl" ]; then
  "$TOOL_HOME/oracle.sh" --kafka 4.x streams-random --seed 2026 --count 400 "$data/streams-400.part" >/dev/null
  mv "$data/streams-400.part" "$data/streams-400.jsonl"
fi
echo "$data"
