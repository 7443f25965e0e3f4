#!/usr/bin/env bash
# Counts instructions per record. Unlike a time, this does not depend on the clock or on other programs.
#
#   benches/instructions.sh [--against COMMIT] [PATH…]      default: send batch scan small-scan replay command
#
# Each operation of benches/walk.rs runs with N and with 2 N records. The difference divided by N does not include the
# preparation. `perf stat` counts instructions in user space if the machine supports that, otherwise valgrind's callgrind.
#
# With --against, today's operations also run with the library of that commit, whose build stays in target/instructions.
# The exit code is 1 if one of them has grown by more than 5 %, and 77 if the clone does not have the commit.
set -euo pipefail
shopt -s inherit_errexit
cd "$(dirname "${BASH_SOURCE[0]}")/.."
growth_percent_max=5

against=
if [ "${1:-}" = --against ]; then
  revision=${2:?--against needs a commit}
  against=$(git rev-parse --verify --quiet --short "$revision^{commit}") ||
    { echo "skipped: this clone does not have the commit $revision; git fetch --unshallow gets it"; exit 77; }
  shift 2
fi
scratch=$(mktemp)
trap 'rm -f "$scratch"' EXIT

if command -v perf >/dev/null && perf stat -x, -e instructions:u true 2>&1 | grep -q '^[0-9]'; then
  tool="perf stat"
  scale=10
  count() { perf stat -x, -o "$scratch" -e instructions:u "$@" >/dev/null && grep instructions "$scratch" | cut -d , -f 1; }
elif command -v valgrind >/dev/null; then
  tool="callgrind"
  scale=1
  count() {
    valgrind --tool=callgrind --callgrind-out-file=/dev/null "$@" 2>"$scratch" >/dev/null &&
      grep -o 'Collected : [0-9]*' "$scratch" | grep -o '[0-9]*'
  }
else
  echo "instructions: neither perf with counters nor valgrind is here" >&2
  exit 1
fi

# build [OPTION…]: builds benches/walk.rs with these options of cargo, and prints the path of the program.
build() {
  cargo bench --quiet -p benches --bench walk --no-run --message-format=json-render-diagnostics "$@" |
    grep -o '"executable":"[^"]*/walk-[^"]*"' | tail -n 1 | cut -d '"' -f 4
}

# build_with COMMIT: like build, with the library of that commit.
build_with() {
  local dir=$PWD/target/instructions/$1
  mkdir -p "$dir"
  git archive "$1" | tar -x -C "$dir"
  cp -pR benches/walk.rs benches/support "$dir/benches"
  # In a shared target directory, cargo would take one library for the other.
  # Without the feature, versions up to 0.1.10 crash under valgrind 3.19, where rustix looks for the vDSO.
  build --manifest-path "$dir/Cargo.toml" --target-dir "$dir/target" --features rustix/use-libc-auxv
}

# each PROGRAM PATH RECORDS: prints the instructions per record.
each() {
  local once twice
  if ! once=$(count "$1" "$2" "$3") || ! twice=$(count "$1" "$2" $((2 * $3))); then
    echo "instructions: $1 $2 has failed: $(cat "$scratch")" >&2
    return 1
  fi
  echo $(((twice - once) / $3))
}

walk=$(build)
[ -z "$against" ] || old_walk=$(build_with "$against")

status=0
[ $# -gt 0 ] || set -- send batch scan small-scan replay command
for path; do
  case $path in
    get | by-time) records=$((2000 * scale)) ;;
    command) records=$((10000 * scale)) ;;
    # Whole passes over the log, which has 2,684,354 records.
    scan) records=2684354 ;;
    *) records=$((200000 * scale)) ;;
  esac
  now=$(each "$walk" "$path" "$records")
  echo "$path: $now instructions each ($tool, $records more)"
  [ -n "$against" ] || continue
  before=$(each "$old_walk" "$path" "$records")
  echo "$path: $before in $against"
  if ((now * 100 > before * (100 + growth_percent_max))); then
    echo "failed: $path has grown by more than $growth_percent_max %; benches/README.md says how to profile it" >&2
    status=1
  fi
done
exit $status
