#!/usr/bin/env bash
# Compares the speed of two commits. It needs an idle machine.
#
#   benches/compare.sh OLD [NEW [ROW…]]      default: NEW is HEAD, with all rows of benches/compare.rs
#
# Each row runs in PAIRS pairs (default 9), and the commit that goes first alternates. So a machine that slows down
# meanwhile slows down both. A line has the median of the ratios NEW / OLD: above 1, NEW is faster. The exit code is 1 if
# a median is below 0.87. The programs stay in target/compare. The stores are below LOGSTEAD_BENCH_DIR, or the directory
# for temporary files.
set -euo pipefail
shopt -s inherit_errexit
cd "$(dirname "${BASH_SOURCE[0]}")/.."
[ $# -ge 1 ] || { echo "usage: benches/compare.sh OLD [NEW [ROW…]]" >&2; exit 2; }
pairs=${PAIRS:-9}
noise_floor=0.87
builds=$PWD/target/compare
scratch=$(mktemp -d "${LOGSTEAD_BENCH_DIR:-${TMPDIR:-/tmp}}/logstead-compare.XXXXXX")
trap 'rm -rf "$scratch"' EXIT

# build REVISION: builds the workloads of the working tree against that commit, and prints the path of the program.
build() {
  local commit dir
  commit=$(git rev-parse --verify --quiet "$1^{commit}") || { echo "compare: there is no commit $1" >&2; exit 2; }
  dir=$builds/$commit
  if [ ! -e "$dir/Cargo.toml" ]; then
    mkdir -p "$dir/logstead"
    git archive "$commit" | tar -x -C "$dir/logstead"
    cp "$dir/logstead/Cargo.lock" "$dir"
    cat >"$dir/Cargo.toml" <<END
[package]
name = "compare"
edition = "2024"

[workspace]
exclude = ["logstead"]

[[bin]]
name = "compare-$commit"
path = "$PWD/benches/compare.rs"

[dependencies]
logstead = { path = "logstead", default-features = false }
END
  fi
  # In a shared target directory, cargo would take the library of one commit for that of an earlier one.
  cargo build --release --quiet --manifest-path "$dir/Cargo.toml" --target-dir "$dir/target"
  echo "$dir/target/release/compare-$commit"
}

# rate PROGRAM ROW: prints the operations per second of one run.
rate() {
  "$1" "$2" "$scratch/store"
  rm -rf "$scratch/store"
  # The next run must not wait for the device to finish the deletion.
  sync
}

# ratios ROW: prints the ratio of each pair.
ratios() {
  local pair old_rate new_rate
  for pair in $(seq "$pairs"); do
    if ((pair % 2 == 1)); then
      old_rate=$(rate "$old" "$1")
      new_rate=$(rate "$new" "$1")
    else
      new_rate=$(rate "$new" "$1")
      old_rate=$(rate "$old" "$1")
    fi
    awk "BEGIN { printf \"%.2f\n\", $new_rate / $old_rate }"
  done
}

old=$(build "$1")
new=$(build "${2:-HEAD}")
rows=("${@:3}")
[ ${#rows[@]} -gt 0 ] || mapfile -t rows < <("$new")

status=0
printf '%-22s %6s %6s %7s\n' row median lowest highest
for row in "${rows[@]}"; do
  lines=$(ratios "$row" | LC_ALL=C sort -n)
  mapfile -t sorted <<<"$lines"
  median=${sorted[pairs / 2]}
  printf '%-22s %6s %6s %7s\n' "$row" "$median" "${sorted[0]}" "${sorted[pairs - 1]}"
  awk "BEGIN { exit $median < $noise_floor }" || status=1
done
exit $status
