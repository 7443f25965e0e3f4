# shellcheck shell=bash
# Functions that .ci/run and .ci/soak share: named and timed steps, and the installation of missing tools.
# It must be sourced with `set -euo pipefail` and from the root of the crate.

shopt -s inherit_errexit
export CARGO_TERM_COLOR=never RUST_BACKTRACE=1
# Nothing is built twice here, so preparing for that would only take time.
export CARGO_INCREMENTAL=0
target=${CARGO_TARGET_DIR:-target}
shared=$(cd .. && pwd)/shared
oracle=$shared/tools/kafka/oracle.sh
host=$(rustc -vV | sed -n 's/^host: //p')
work=$(mktemp -d "${TMPDIR:-/tmp}/logstead-ci.XXXXXX")
background=
trap '[ -z "$background" ] || kill -- "-$background" 2>/dev/null || true; rm -rf "$work"' EXIT

passed=0 failed=0 skipped=0 summary= failures=

# step NAME FUNCTION [ARGUMENT]…: runs the function in a subshell that ends at the first failing command.
step() {
  local name=$1 began=$SECONDS status word
  printf '\n==== %s\n' "$name"
  set +e
  (set -euo pipefail; "${@:2}") 2>&1 | tee "$work/step.log"
  status=${PIPESTATUS[0]}
  set -e
  case $status in
    0) word=passed; passed=$((passed + 1)) ;;
    77) word=skipped; skipped=$((skipped + 1)) ;;
    *) word=FAILED; failed=$((failed + 1)); failures+="-- $name"$'\n'$(causes "$work/step.log")$'\n' ;;
  esac
  summary+=$(printf '%-8s %5d s  %s' "$word" $((SECONDS - began)) "$name")$'\n'
  printf '==== %s: %s after %d s\n' "$name" "$word" $((SECONDS - began))
}

# causes LOG: prints the lines of a failed step that most likely tell why it failed, and how to repeat it.
causes() {
  # Tests that pass print seeds too, so the first panics come separately, with the lines before them.
  { grep -a -m2 -B5 -A3 'panicked at' "$1" || true; } | cut -c1-200
  { grep -aE -A2 '^error|^failed:|LOGSTEAD_SEED|"same":false|Exception|signal: ' "$1" || tail -n 10 "$1"; } |
    tail -n 20 | cut -c1-200
}

# in_background FUNCTION: runs the function beside the following steps, with the lowest priority and without output.
in_background() {
  # A process group of its own lets the trap end it together with its children.
  set -m
  (renice -n 19 -p "$BASHPID" && "$1") </dev/null >/dev/null 2>&1 &
  background=$!
  set +m
}

skip() {
  echo "skipped: $*"
  exit 77
}

fail() {
  echo "failed: $*" >&2
  exit 1
}

# finish: prints the summary and the causes of failures. Fails if any step failed.
finish() {
  printf '\n%s\n%ssteps: %d passed, %d failed, %d skipped\n' "$summary" "$failures" "$passed" "$failed" "$skipped"
  [ "$failed" -eq 0 ]
}

# need COMMAND PACKAGE: installs the Debian package if the command is missing.
need() {
  command -v "$1" >/dev/null && return
  echo "installing $2"
  if [ ! -e "$work/apt-updated" ]; then
    apt-get update -qq
    touch "$work/apt-updated"
  fi
  DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$2" >/dev/null
}

component() {
  cargo "$1" --version >/dev/null 2>&1 || rustup component add "$2"
}

# Kafka's own classes, if `../shared` exists.
need_oracle() {
  [ -x "$oracle" ] || skip "../shared/tools/kafka does not exist"
  need java default-jdk-headless
  need mvn maven
  "$shared/tools/kafka/setup.sh"
}

# python_with NAME PACKAGE…: prints the path of a Python that has these packages. NAME is its directory.
python_with() {
  local venv=$target/$1
  if [ ! -e "$venv/.ready" ]; then
    need python3 python3 >&2
    python3 -m venv "$venv" >&2 || { need python3-venv python3-venv >&2 && python3 -m venv --clear "$venv" >&2; }
    "$venv/bin/pip" -q install --disable-pip-version-check "${@:2}" >&2
    touch "$venv/.ready"
  fi
  realpath -s "$venv/bin/python"
}

# Prints the path of a Python with Confluent's client. Fails if it cannot be installed.
confluent_python() {
  local venv=$target/confluent
  if [ ! -e "$venv/.ready" ]; then
    command -v python3 >/dev/null || return 1
    { python3 -m venv --clear "$venv" && "$venv/bin/pip" -q install 'confluent-kafka[avro]==2.16.2'; } >&2 || return 1
    touch "$venv/.ready"
  fi
  realpath -s "$venv/bin/python"
}

# Makes Debian's Prometheus available without installing the package, which would start a server. If that fails, the
# test that uses it is skipped.
need_prometheus() {
  local dir=$target/prometheus
  command -v prometheus >/dev/null && return
  mkdir -p "$dir"
  dir=$(realpath "$dir")
  if [ ! -x "$dir/usr/bin/prometheus" ]; then
    (cd "$dir" && apt-get update -qq && apt-get download -qq prometheus && dpkg-deb -x prometheus_*.deb .) || return 0
  fi
  PATH=$dir/usr/bin:$PATH
}

# programs COMMAND ARGUMENT…: runs cargo in the workspace of the programs that use other software.
programs() {
  cargo "$1" --manifest-path examples/programs/Cargo.toml "${@:2}"
}

unpack() { # unpack ARCHIVE: into a directory of its own; prints it
  local dir
  dir=$work/$(basename "$1" .tar.zst)
  mkdir -p "$dir"
  tar -C "$dir" --zstd -xSf "$1"
  echo "$dir"
}

records_only() {
  grep '"type":"record"' || true # no records are a valid result
}

# Runs the code that synchronizes threads under many schedules, each of which can be repeated.
schedules() {
  checked logstead_shuttle --features testing schedules "$@"
}

# checked CFG ARGUMENT…: runs tests of the library with a tool that only this cfg adds, because the tool takes long to
# build. The cfg applies to all crates, so these builds have a target directory of their own.
checked() {
  RUSTFLAGS="--cfg $1" CARGO_TARGET_DIR=$target/$1 cargo test --lib "${@:2}"
}

# newest GLOB: the program that was built last.
newest() {
  local found
  found=$(find "${1%/*}" -maxdepth 1 -name "${1##*/}" -executable -type f -printf '%T@ %p\n' | sort -n | tail -n 1)
  echo "${found#* }"
}

# Builds the targets of fuzz/. fuzz/README.md explains the flags.
build_fuzz() {
  local flags="-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table \
    -Cllvm-args=-sanitizer-coverage-trace-compares --cfg fuzzing -Cdebug-assertions=yes"
  RUSTC_BOOTSTRAP=1 RUSTFLAGS=$flags CARGO_TARGET_DIR=$target/fuzz \
    cargo build --release --manifest-path fuzz/Cargo.toml --target "$host" --bins
}

# fuzz_all SECONDS: runs every target of fuzz/ for that time, two at once.
fuzz_all() {
  [ -d fuzz/fuzz_targets ] || skip "fuzz/ does not exist"
  need c++ g++
  build_fuzz
  local programs=$target/fuzz/$host/release
  export -f fuzz_one
  printf '%s\n' fuzz/fuzz_targets/*.rs | xargs -P 2 -I{} bash -euo pipefail -c 'fuzz_one "$@"' - {} "$programs" "$1" ||
    fail "a target failed; its input is in fuzz/artifacts/TARGET"
}

# fuzz_one SOURCE PROGRAMS SECONDS: runs one target for that time, and then prints its output.
fuzz_one() {
  local name corpus said
  name=$(basename "$1" .rs)
  corpus=("fuzz/corpus/$name")
  mkdir -p "${corpus[0]}" "fuzz/artifacts/$name"
  [ ! -d "fuzz/seeds/$name" ] || corpus+=("fuzz/seeds/$name")
  local status=0
  said=$("$2/$name" "${corpus[@]}" -max_total_time="$3" -timeout=20 -rss_limit_mb=2048 \
    -print_final_stats=1 -verbosity=0 "-artifact_prefix=fuzz/artifacts/$name/" 2>&1) || status=$?
  # Leaves out the dictionary entries that libFuzzer recommends.
  printf -- '-- %s\n%s\n' "$name" "$(grep -v '# Uses: ' <<<"$said")"
  return "$status"
}
