#!/usr/bin/env bash
# Prints what a small program costs with logstead and with other embedded stores: the time of its first debug build and
# of its first release build, and its size when it is stripped. It needs an idle machine.
#
#   benches/first-build.sh [STORE…]      default: logstead redb fjall rusqlite
#
# Each program is a new crate with Cargo's default settings and the store's default features. That of logstead is the
# first one of the README. Downloads are not timed. The crates stay in target/first-build.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
root=$PWD
[ $# -gt 0 ] || set -- logstead redb fjall rusqlite
unset CARGO_TARGET_DIR RUSTFLAGS RUSTC_WRAPPER
# Cargo never builds a crate from a registry incrementally, and logstead comes from a path here.
export CARGO_INCREMENTAL=0

dependency() {
  case $1 in
    logstead) echo "logstead = { path = \"$root\" }" ;;
    *) grep "^$1 = " "$root/benches/peers/Cargo.toml" ;;
  esac
}

program() {
  case $1 in
    logstead) awk '/^```rust/ { on = 1; next } on && /^```/ { exit } on' "$root/README.md" ;;
    redb) cat <<'END' ;;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (database, orders) = (Database::create("data")?, TableDefinition::<&str, &str>::new("orders"));
    let transaction = database.begin_write()?;
    transaction.open_table(orders)?.insert("alice", "2 apples")?;
    transaction.commit()?;
    for row in database.begin_read()?.open_table(orders)?.iter()? {
        println!("to be paid: {}", row?.1.value());
    }
    Ok(())
}
END
    fjall) cat <<'END' ;;
fn main() -> fjall::Result<()> {
    let database = fjall::Database::builder("data").open()?;
    let orders = database.keyspace("orders", fjall::KeyspaceCreateOptions::default)?;
    orders.insert("alice", "2 apples")?;
    database.persist(fjall::PersistMode::SyncAll)?;
    for row in orders.iter() {
        println!("to be paid: {}", String::from_utf8_lossy(&row.value()?));
    }
    Ok(())
}
END
    rusqlite) cat <<'END' ;;
fn main() -> rusqlite::Result<()> {
    let database = rusqlite::Connection::open("data")?;
    database.execute("CREATE TABLE IF NOT EXISTS orders (key TEXT, value TEXT)", ())?;
    database.execute("INSERT INTO orders VALUES (?1, ?2)", ("alice", "2 apples"))?;
    for value in database.prepare("SELECT value FROM orders")?.query_map((), |row| row.get::<_, String>(0))? {
        println!("to be paid: {}", value?);
    }
    Ok(())
}
END
    *) echo "first-build: $1 is none of logstead, redb, fjall and rusqlite" >&2; return 1 ;;
  esac
}

# build [OPTION]: prints the time of a build, and the time that all processors have worked for it.
build() {
  local TIMEFORMAT='%R %U %S'
  { time cargo build --quiet --offline "$@" 2>&3; } 3>&2 2>times
  awk '{ printf "%.0f s (%.0f s CPU)", $1, $2 + $3 }' times
}

echo "| | first debug build | first release build | stripped release program |"
echo "|---|---:|---:|---:|"
for store; do
  source=$(program "$store")
  crate=$root/target/first-build/$store
  rm -rf "$crate"
  mkdir -p "$crate/src"
  cd "$crate"
  echo "$source" >src/main.rs
  printf '[package]\nname = "first"\nedition = "2024"\n[workspace]\n[dependencies]\n%s\n' "$(dependency "$store")" >Cargo.toml
  cargo fetch --quiet
  debug=$(set -e; build)
  release=$(set -e; build --release)
  strip -o stripped target/release/first
  [[ $(./stripped) = *"to be paid: 2 apples"* ]] || { echo "first-build: the program of $store has failed" >&2; exit 1; }
  size=$(wc -c <stripped | awk '{ printf "%.1f MiB", $1 / 1048576 }')
  echo "| ${store/rusqlite/SQLite, bundled} | $debug | $release | $size |"
done
