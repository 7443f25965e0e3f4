# shellcheck shell=bash
# Functions that .ci/run and .ci/soak share: named and timed steps, and the installation of missing tools.
# It must be sourced with `set -euo pipefail` and from the root of the crate.

shopt -s inherit_errexit
export CARGO_TERM_COLOR=never RUST_BACKTRACE=1
# Nothing is built twice here, so a setting of the developer would only take time.
export CARGO_INCREMENTAL=0
# For the compiler's allocator. Huge pages save half of its time in the kernel.
export MALLOC_CONF=thp:always,metadata_thp:always
# More crash points and schedules than in a plain `cargo test`: see src/base/cases.rs.
export LOGSTEAD_MORE=1
# There are hundreds of short runs, for which the JVM's optimizing compiler is not worth its time.
export KAFKA_ORACLE_JAVA_OPTS="-Xmx1g -XX:TieredStopAtLevel=1"
target=${CARGO_TARGET_DIR:-target}
kafka_tools=$PWD/tests/kafka/oracle
oracle=$kafka_tools/oracle.sh
host=$(rustc -vV | sed -n 's/^host: //p')
work=$(mktemp -d "${TMPDIR:-/tmp}/logstead-ci.XXXXXX")
trap 'for group in $(jobs -pr); do kill -- "-$group" 2>/dev/null || true; done; rm -rf "$work"' EXIT
touch "$work/summary" "$work/failures"

# use_seed NUMBER: sets the seed of all random tests: our own, those of proptest, and the schedules of shuttle.
use_seed() {
  export LOGSTEAD_SEED=$1 PROPTEST_RNG_SEED=$1 SHUTTLE_RANDOM_SEED=$1
}

# journal_for PROGRAM: prints an argument for `env`. With an odd seed, the simulations run with a journal.
journal_for() {
  if [ "$1" = simulation ] && ((LOGSTEAD_SEED % 2 == 1)); then echo LOGSTEAD_JOURNAL=on; else echo --unset=LOGSTEAD_JOURNAL; fi
}

# step NAME FUNCTION [ARGUMENT]…: runs the function in a subshell that ends at the first failing command. Steps can
# run at the same time, so the output is printed when the step has ended.
step() {
  local name=$1 began=$SECONDS log status word TIMEFORMAT='%0U + %0S'
  [[ $name =~ ${only:-} ]] || return 0
  log=$(mktemp "$work/step.XXXXXX")
  echo "==== $name: started"
  set +e
  (time { (set -euo pipefail; limit_time; "${@:2}") >"$log" 2>&1 </dev/null; }) 2>"$log.cpu"
  status=$?
  set -e
  case $status in
    0) word=passed ;;
    77) word=skipped ;;
    *) word=FAILED; printf -- '-- %s\n%s\n' "$name" "$(causes "$log")" >>"$work/failures" ;;
  esac
  printf '%-8s %5d s %5d s CPU  %s\n' "$word" $((SECONDS - began)) $(($(tail -n 1 "$log.cpu"))) "$name" >>"$work/summary"
  printf '==== %s: %s after %d s\n\n' "$name" "$word" $((SECONDS - began)) >>"$log"
  flock "$work/summary" cat "$log"
}

# Ends the calling subshell after `step_seconds`, if that is set. So a step that hangs fails, and prints its output.
limit_time() {
  local step=$BASHPID
  [ -n "${step_seconds:-}" ] || return 0
  (
    timeout "$step_seconds" tail --pid="$step" -f /dev/null || if [ $? -eq 124 ]; then
      need pgrep procps
      mapfile -t processes < <(descendants "$step")
      echo "failed: the step has not ended after $step_seconds s. These processes were killed:"
      ps -o args= -p "${processes[*]}" | tac
      kill -KILL "${processes[@]}"
    fi &
  )
}

# descendants PID: prints this id, and those of all processes below it.
descendants() {
  local child
  echo "$1"
  for child in $(pgrep -P "$1"); do descendants "$child"; done
}

# causes LOG: prints the lines of a failed step that most likely tell why it failed, and how to repeat it.
causes() {
  # Tests that pass print seeds too, so the first panics come separately, with the lines before them.
  { grep -a -m2 -B5 -A3 'panicked at' "$1" || true; } | cut -c1-200
  { grep -aE -A2 '^error|^failed:|running for over|LOGSTEAD_SEED|"same":false|Exception|signal: ' "$1" || tail -n 10 "$1"; } |
    tail -n 20 | cut -c1-200
}

# in_background FUNCTION: runs the function beside the following steps. `finish` waits for it.
in_background() {
  # In a long run the system reuses process ids, and the shell then forgets how a job ended. So a file tells it.
  local unfinished=$work/unfinished.$1
  touch "$unfinished"
  # A process group of its own lets the trap end it together with its children.
  set -m
  { "$1"; rm "$unfinished"; } </dev/null &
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
  wait
  find "$work" -maxdepth 1 -name 'unfinished.*' -printf '-- steps in the background ended early: %f\n' >>"$work/failures"
  cat "$work/summary" "$work/failures"
  local count=(grep -c "$work/summary" -e)
  echo "steps: $("${count[@]}" ^passed) passed, $("${count[@]}" ^FAILED) failed, $("${count[@]}" ^skipped) skipped, in $SECONDS s"
  [ ! -s "$work/failures" ]
}

# need COMMAND PACKAGE: installs the Debian package if the command is missing.
need() (
  command -v "$1" >/dev/null && return
  exec 9>"$work/apt.lock" && flock 9
  echo "installing $2"
  if [ ! -e "$work/apt-updated" ]; then
    apt-get update -qq
    touch "$work/apt-updated"
  fi
  DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$2" >/dev/null
)

component() {
  cargo "$1" --version >/dev/null 2>&1 || rustup component add "$2"
}

format() {
  component fmt rustfmt
  # With --all, each of these would check the library again.
  local manifest
  while read -r manifest; do
    ! grep -q '^\[package\]' "$manifest" || cargo fmt --check --manifest-path "$manifest"
  done < <(git ls-files '*Cargo.toml')
}

lint() {
  component clippy clippy
  cargo clippy --workspace --all-targets --all-features -- -D warnings
  # `--all-targets` leaves out the programs with `test = false` or `bench = false`.
  cargo clippy --workspace --test kafka --bench '*' --all-features -- -D warnings
}

# each_feature [FEATURES]…: each argument compiles without the other features, and without a warning. Without arguments,
# each feature of the crate does.
each_feature() {
  local feature all
  all=$(sed -n '/^\[features\]/,/^\[/s/^\([a-z0-9]*\) = .*/\1/p' Cargo.toml | grep -vx default)
  for feature in ${*:-$all}; do
    echo "-- $feature"
    CARGO_TARGET_DIR=$target/others CFLAGS="-O0 -g0" CARGO_PROFILE_DEV_DEBUG=false \
      cargo check -p logstead --no-default-features --features "$feature" 2>&1 | tee "$work/feature"
    ! grep -q '^warning' "$work/feature" || fail "the feature $feature alone has warnings"
  done
}

# failed_seeds few|full: runs the lines of .ci/seeds with this number of cases. Each is a seed with which a test has failed.
failed_seeds() {
  local seed cases program name path
  ! grep -q "^[0-9]* $1 kafka " .ci/seeds || need_kafka_data
  while read -r seed cases program name; do
    use_seed "$seed"
    if [ "$cases" = full ]; then export LOGSTEAD_FULL=1; else unset LOGSTEAD_FULL; fi
    case "$cases $program" in
      # Building this large program a second time would take longer than its few cases.
      "few features") path=$(program_of cargo test --test features) ;;
      *) path=$(test_program "$program") ;;
    esac
    env "$(journal_for "$program")" "$path" --exact "$name" --include-ignored </dev/null | tee "$work/seed"
    grep -q ' 1 passed;' "$work/seed" || fail ".ci/seeds: $program has no test $name"
  done < <(grep "^[0-9]* $1 " .ci/seeds)
}

# Kafka's own classes.
need_oracle() {
  need javac default-jdk-headless
  need mvn maven
  "$kafka_tools/setup.sh"
}

# Sets `kafka_data` to the directory with what real brokers, Kafka's log classes and Kafka Streams have written.
need_kafka_data() {
  need_oracle
  need zstd zstd
  kafka_data=$("$kafka_tools/data.sh")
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

# Prints the path of a Python for the scripts in .ci/gaps, which parse Rust.
python_with_parser() {
  python_with parser tree-sitter==0.27.0 tree-sitter-rust==0.24.2
}

# Installs the Python for the test that decrypts records of logstead.
need_cipher() {
  LOGSTEAD_PYTHON=$(python_with cipher cryptography==48.0.0)
  export LOGSTEAD_PYTHON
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
    (cd "$dir" && flock "$work/apt.lock" apt-get update -qq && apt-get download -qq prometheus && dpkg-deb -x prometheus_*.deb .) || return 0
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
  with_checkers schedules "$@"
}

# with_checkers FILTER…: runs unit tests in the build that has shuttle and an independent codec of the record format.
with_checkers() {
  with_cfg logstead_shuttle+logstead_interop test -p logstead --lib --features events,gzip,snappy,testing "$@"
}

# with_cfg CFG ARGUMENT…: runs cargo with a cfg that changes the dev-dependencies: see Cargo.toml.
with_cfg() {
  RUSTC_WORKSPACE_WRAPPER=$PWD/.ci/cfg/$1 cargo "${@:2}"
}

# built COMMAND ARGUMENT…: runs cargo with all features, for the long tests. Only the library is optimized, so the
# dependencies are not built again.
built() {
  RUSTC_WORKSPACE_WRAPPER=$PWD/.ci/optimize-library cargo "$1" --all-features "${@:2}"
}

# test_program NAME: prints the path of an built test program. The unit tests have the name `lib`.
test_program() {
  # Optimizing the unit tests would take longer than it saves.
  if [ "$1" = lib ]; then program_of cargo test --lib; else program_of built test --test "$1"; fi
}

# program_of COMMAND…: prints the path of the test program that this call of cargo would run.
program_of() {
  "$@" --no-run --message-format json-render-diagnostics | sed -n 's/.*"executable":"\([^"]*\/deps\/[^"]*\)".*/\1/p'
}

# modules_with PATTERN FOLDER: prints the module of each file below the folder that has the pattern.
modules_with() {
  grep -rl "$1" "$2" --include '*.rs' | sed -E "s#^$2/##; s#(/mod)?\.rs\$##; s#/#::#g"
}

# same_as_kafka_streams COUNT [OPTION]…: random topologies must give the results of Kafka Streams: a fixed set, and
# COUNT more that follow from the seed.
same_as_kafka_streams() {
  need_kafka_data
  echo "-- replay with LOGSTEAD_SEED=$LOGSTEAD_SEED"
  cp "$kafka_data/streams-400.jsonl" "$work/streams.jsonl"
  "$oracle" streams-random --seed "$LOGSTEAD_SEED" --count "$1" "$work/more.jsonl"
  cat "$work/more.jsonl" >>"$work/streams.jsonl"
  built run --example topology -- "${@:2}" "$work/streams.jsonl" >"$work/answers" || {
    grep '"same":false' "$work/answers" | head -n 5 | cut -c1-1000
    fail "some results differ from those of Kafka Streams"
  }
}

# power_cuts [CUTS FAILURES]: power cuts and failed syncs with a real ext4 file system. This needs root and loop devices.
power_cuts() {
  command -v python3 >/dev/null || skip "python3 is not installed"
  python3 tests/process/power_cut.py "$(test_program process)" "$@"
}

# full_disk PROGRAM DIRECTORY KIND USER ROUNDS: a store fills the last 16 MB of a new file system in that directory.
full_disk() (
  local disk=$2/$3-$4 settings=()
  mkdir "$disk"
  case $3 in
  tmpfs) mount -t tmpfs -o size=16m none "$disk" || skip "a tmpfs cannot be mounted here" ;;
  ext4) truncate -s 64M "$disk.image" && mkfs.ext4 -q -b 4096 "$disk.image" ;;
  xfs) truncate -s 4G "$disk.image" && mkfs.xfs -q "$disk.image" ;;
  btrfs) truncate -s 256M "$disk.image" && mkfs.btrfs -q "$disk.image" >/dev/null ;;
  mixed) truncate -s 64M "$disk.image" && mkfs.btrfs -q --mixed "$disk.image" >/dev/null ;;
  esac
  [ "$3" = tmpfs ] || mount -o loop "$disk.image" "$disk" || skip "$3 cannot be mounted here"
  trap 'umount -q -l "$disk" || true' EXIT
  [ "$3" = tmpfs ] || fallocate -l $(($(df -B1 --output=avail "$disk" | tail -1) - 16000000)) "$disk/ballast"
  # The reserve is too small for such a Btrfs.
  [ "$3" != mixed ] || settings=(LOGSTEAD_OWN_DISK=1)
  chown "$4" "$disk"
  setpriv --reuid "$4" env "${settings[@]}" LOGSTEAD_ROUNDS="$5" LOGSTEAD_SMALL_DISK="$disk" \
    "$1" --ignored --nocapture full_disk::a_device >"$disk.out" 2>&1 || true
  sed "s/^/$3, $4: /" "$disk.out"
  grep -q ' 1 passed;' "$disk.out" || fail "the test of full disks has failed on $3 as $4"
)

# full_disks ROUNDS: a store fills each kind of file system so often, as root and as another user. This needs root and
# loop devices.
full_disks() {
  local kind as_root
  need mkfs.ext4 e2fsprogs
  need mkfs.xfs xfsprogs
  need mkfs.btrfs btrfs-progs
  # The other user must be able to reach the program and the disks.
  small=$(mktemp -d)
  # Images in memory keep the many syncs short.
  mount -t tmpfs -o mode=755 none "$small" || skip "a tmpfs cannot be mounted here"
  trap 'wait; umount -l "$small"; rmdir "$small"' EXIT
  install -m 755 "$(test_program process)" "$small/program"
  for kind in tmpfs ext4 xfs btrfs mixed; do
    full_disk "$small/program" "$small" "$kind" root "$1" &
    as_root=$!
    full_disk "$small/program" "$small" "$kind" nobody "$1"
    wait "$as_root"
  done
}
