#!/usr/bin/env bash
# Counts instructions per record. Unlike a time, this does not depend on the clock or on other programs.
#
#   benches/instructions.sh [PATH…]      default: send batch scan
#
# Each operation of benches/walk.rs runs with N and with 2 N records. The difference divided by N does not include the
# preparation. `perf stat` counts instructions in user space if the machine supports that, otherwise valgrind's callgrind.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

walk=$(cargo bench -p benches --bench walk --no-run --message-format=json 2>/dev/null |
  grep -o '"executable":"[^"]*/walk-[^"]*"' | tail -n 1 | cut -d '"' -f 4)
[ -x "$walk" ] || { echo "instructions: benches/walk.rs does not build" >&2; exit 1; }
scratch=$(mktemp)
trap 'rm -f "$scratch"' EXIT

if command -v perf >/dev/null && perf stat -x, -e instructions:u true 2>&1 | grep -q '^[0-9]'; then
  tool="perf stat"
  scale=10
  count() { perf stat -x, -o "$scratch" -e instructions:u "$walk" "$@" >/dev/null && grep instructions "$scratch" | cut -d , -f 1; }
elif command -v valgrind >/dev/null; then
  tool="callgrind"
  scale=1
  count() {
    valgrind --tool=callgrind --callgrind-out-file=/dev/null "$walk" "$@" 2>"$scratch" >/dev/null &&
      grep -o 'Collected : [0-9]*' "$scratch" | grep -o '[0-9]*'
  }
else
  echo "instructions: neither perf with counters nor valgrind is here" >&2
  exit 1
fi

[ $# -gt 0 ] || set -- send batch scan
for path; do
  case $path in
    get | by-time) records=$((2000 * scale)) ;;
    # Whole passes over the log, which has 2,684,354 records.
    scan) records=2684354 ;;
    *) records=$((200000 * scale)) ;;
  esac
  once=$(count "$path" "$records")
  twice=$(count "$path" $((2 * records)))
  echo "$path: $(((twice - once) / records)) instructions each ($tool, $records more)"
done
