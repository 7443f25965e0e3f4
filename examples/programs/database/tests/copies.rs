//! Checks the records that arrive in the topic, and the rows that arrive in the table.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use database::{Write, to_table, to_topic};
use logstead::{Record, Store, TopicConfig};
use rusqlite::Connection;
use rusqlite::types::Value;

fn database(tables: &str) -> Connection {
    let database = Connection::open_in_memory().unwrap();
    database.execute_batch(tables).unwrap();
    database
}

fn rows(database: &Connection, query: &str) -> Vec<Vec<Value>> {
    let mut query = database.prepare(query).unwrap();
    let columns = query.column_count();
    let row = |row: &rusqlite::Row<'_>| (0..columns).map(|column| row.get(column)).collect();
    query.query_map([], row).unwrap().map(Result::unwrap).collect()
}

#[test]
fn every_value_arrives_as_it_was() {
    let mut from = database("CREATE TABLE plain (id INTEGER PRIMARY KEY, \"a value\")");
    let mut to = database("CREATE TABLE \"odd \"\"name\" (id INTEGER PRIMARY KEY, \"a value\")");
    from.execute_batch(
        "INSERT INTO plain VALUES (-3, NULL), (0, 9223372036854775807), (1, 0.1 + 0.2), (2, 1e300), (3, 2.0), (4, ''),
         (5, 'ü\"''\n'), (6, x''), (7, x'00ff80')",
    )
    .unwrap();
    let store = Store::in_memory().unwrap();
    assert_eq!(to_topic(&mut from, "plain", None, &store, |_| ()).unwrap(), 9);
    assert_eq!(to_table(&store, "plain", &mut to, "odd \"name", Write::Insert, |_| ()).unwrap(), 9);
    let (sent, arrived) = (rows(&from, "SELECT * FROM plain"), rows(&to, "SELECT * FROM \"odd \"\"name\""));
    assert_eq!(sent, arrived);
}

#[test]
fn an_update_changes_the_copy_and_a_record_without_a_value_deletes_it() {
    let table = "CREATE TABLE t (name TEXT PRIMARY KEY, value, changed INTEGER)";
    let (mut from, mut to) = (database(table), database(table));
    let store = Store::in_memory().unwrap();
    let mut copy = |from: &mut Connection| {
        let rows = to_topic(from, "t", Some("changed"), &store, |_| ()).unwrap();
        (rows, to_table(&store, "t", &mut to, "t", Write::Upsert, |_| ()).unwrap())
    };
    from.execute_batch("INSERT INTO t VALUES ('a', 1, 10), ('b', 1, 10), ('c', 1, 11)").unwrap();
    assert_eq!(copy(&mut from), (3, 3));
    assert_eq!(copy(&mut from), (0, 0));
    from.execute_batch("UPDATE t SET value = 2, changed = 12 WHERE name = 'a'").unwrap();
    assert_eq!(copy(&mut from), (1, 1));
    store.producer().unwrap().send(Record::to("t").key("b")).unwrap().wait().unwrap();
    assert_eq!(copy(&mut from), (0, 1));
    from.execute_batch("DELETE FROM t WHERE name = 'b'").unwrap();
    assert_eq!(rows(&to, "SELECT * FROM t ORDER BY name"), rows(&from, "SELECT * FROM t ORDER BY name"));
}

#[test]
fn a_second_program_that_copies_to_the_same_table_is_noticed() {
    let (mut from, home) =
        (database("CREATE TABLE t (id INTEGER PRIMARY KEY)"), tempfile::tempdir().unwrap());
    from.execute_batch(
        "INSERT INTO t WITH n (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM n WHERE n < 1200) SELECT * FROM n",
    )
    .unwrap();
    let store = Store::in_memory().unwrap();
    to_topic(&mut from, "t", None, &store, |_| ()).unwrap();
    let open = || Connection::open(home.path().join("to.db")).unwrap();
    open().execute_batch("CREATE TABLE t (id INTEGER)").unwrap();
    let mut second = 0;
    let first = to_table(&store, "t", &mut open(), "t", Write::Insert, |_| {
        if second == 0 {
            second = to_table(&store, "t", &mut open(), "t", Write::Insert, |_| ()).unwrap();
        }
    });
    assert!(first.unwrap_err().to_string().contains("another program"));
    assert!(second > 0);
    let found = rows(&open(), "SELECT count(*), count(DISTINCT id) FROM t");
    assert_eq!(found, [[Value::Integer(1200), Value::Integer(1200)]]);
}

/// A table `t`, its topic and its copy.
struct Chain {
    from: Connection,
    store: Store,
    to: Connection,
    changed: Option<&'static str>,
}

impl Chain {
    fn new(definition: &str, changed: Option<&'static str>) -> Chain {
        let table = format!("CREATE TABLE t {definition}");
        Chain { from: database(&table), store: Store::in_memory().unwrap(), to: database(&table), changed }
    }

    /// Changes the table, and returns the number of rows that go to the topic then, or the error.
    fn after(&mut self, change: &str) -> Result<usize, String> {
        self.from.execute_batch(change).unwrap();
        to_topic(&mut self.from, "t", self.changed, &self.store, |_| ()).map_err(|error| error.to_string())
    }

    fn fill_copy(&mut self) -> Result<usize, String> {
        to_table(&self.store, "t", &mut self.to, "t", Write::Upsert, |_| ())
            .map_err(|error| error.to_string())
    }

    #[track_caller]
    fn assert_copy_is_equal(&mut self) {
        assert_eq!(self.after(""), Ok(0));
        self.fill_copy().unwrap();
        let all = "SELECT * FROM t ORDER BY 1, 2";
        assert_eq!(rows(&self.to, all), rows(&self.from, all));
    }

    fn send(&self, record: Record<'_>) {
        self.store.producer().unwrap().send(record).unwrap().wait().unwrap();
    }
}

#[test]
fn a_name_that_does_not_exist_is_refused_before_anything_is_created() {
    let mut chain = Chain::new("(id INTEGER PRIMARY KEY, updated)", Some("udpated"));
    let why = chain.after("INSERT INTO t VALUES (1, 1)").unwrap_err();
    assert_eq!(why, "the table t has no column udpated, only id, updated");
    let why = to_topic(&mut chain.from, "other", None, &chain.store, |_| ()).unwrap_err();
    assert_eq!(why.to_string(), "the database has no table other");
    assert!(chain.store.topic_names().is_empty());

    chain.changed = Some("UPDATED");
    assert_eq!(chain.after(""), Ok(1));
    chain.to = database("CREATE TABLE t (id INTEGER PRIMARY KEY)");
    assert_eq!(
        chain.fill_copy().unwrap_err(),
        "the record at offset 0 of t-0: the table t has no column updated, only id"
    );
}

#[test]
fn a_change_right_after_a_run_is_noticed_with_every_form_of_time() {
    let forms = [
        "CURRENT_TIMESTAMP",
        "strftime('%Y-%m-%dT%H:%M:%fZ')",
        "unixepoch()",
        "unixepoch('subsec')",
        "CAST(unixepoch('subsec') * 1000 AS INTEGER)",
        "julianday()",
    ];
    // Each waits for the end of a second, so they run side by side.
    std::thread::scope(|scope| {
        for now in forms {
            scope.spawn(move || {
                let mut chain = Chain::new("(id INTEGER PRIMARY KEY, v, at)", Some("at"));
                assert_eq!(
                    chain.after(&format!("INSERT INTO t VALUES (1, 0, {now}), (2, 0, {now})")),
                    Ok(2),
                    "{now}"
                );
                assert_eq!(
                    chain.after(&format!("UPDATE t SET v = 1, at = {now} WHERE id = 1")),
                    Ok(1),
                    "{now}"
                );
                chain.assert_copy_is_equal();
            });
        }
    });
}

#[test]
fn times_by_which_rows_would_be_missed_are_refused() {
    let cases = [
        ("'yesterday'", "'yesterday'", "all texts like"),
        ("'2024-01-31'", "'2024-01-31'", "all texts like"),
        ("'2024-01-31 12:00:00+02:00'", "'2024-01-31 12:00:00+02:00'", "in UTC"),
        ("'2024-01-31 13:00:00'", "'2024-01-31T12:00:00'", "all texts like"),
        ("1700000000", "'2024-01-31 12:00:00'", "all times must be numbers"),
        ("1", "x'00'", "all times must be numbers"),
        ("1", "unixepoch() * 1000000", "in the future"),
        ("'2024-01-31 12:00:00'", "datetime('now', '+9 hours')", "in the future"),
    ];
    for (one, other, expected) in cases {
        let mut chain = Chain::new("(id INTEGER PRIMARY KEY, at)", Some("at"));
        let why = chain.after(&format!("INSERT INTO t VALUES (1, {one}), (2, {other})")).unwrap_err();
        assert!(why.contains(expected) && why.contains("\"at\""), "{one}, {other}: {why}");
        chain.after("UPDATE t SET at = 2").unwrap();
        chain.assert_copy_is_equal();
    }
}

#[test]
fn rows_without_a_time_are_copied_once_whenever_they_appear() {
    let mut chain = Chain::new("(id INTEGER PRIMARY KEY, v, at)", Some("at"));
    assert_eq!(chain.after("INSERT INTO t VALUES (5, 0, NULL), (6, 0, 20)"), Ok(2));
    assert_eq!(chain.after("INSERT INTO t VALUES (1, 0, NULL)"), Ok(1));
    assert_eq!(chain.after("UPDATE t SET v = 1 WHERE id = 5"), Ok(1));
    assert_eq!(chain.after("UPDATE t SET at = 21 WHERE id = 1"), Ok(1));
    chain.assert_copy_is_equal();
}

#[test]
fn every_kind_of_key_is_copied_updated_and_deleted() {
    // The definition, the values of the row with the number n, and the key of the record of row 7.
    let tables = [
        ("(a TEXT, b INT, at, PRIMARY KEY (b, a))", "'x', n", r#"[7,"x"]"#),
        ("(a TEXT, b INT, at, PRIMARY KEY (a, b)) WITHOUT ROWID", "'x', n", r#"["x",7]"#),
        ("(a TEXT PRIMARY KEY, b, at) WITHOUT ROWID", "'row ' || n, n", "row 7"),
        ("(a BLOB PRIMARY KEY, b, at) WITHOUT ROWID", "CAST(n AS BLOB), n", "[55]"),
        ("(a PRIMARY KEY, b, at, rowid AS (0))", "n, n", "7"),
        ("(a INTEGER PRIMARY KEY, b, at, twice AS (2 * b), next AS (b + 1) STORED)", "n, n", "7"),
    ];
    for (definition, values, key) in tables {
        for changed in [Some("at"), None] {
            let mut chain = Chain::new(definition, changed);
            // These are more than one batch, and have the same time.
            let numbers = "WITH n (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM n WHERE n < 510)";
            let insert = format!("INSERT INTO t (a, b, at) {numbers} SELECT {values}, 1 FROM n");
            assert_eq!(chain.after(&insert), Ok(510), "{definition}");
            assert_eq!(
                chain.after("UPDATE t SET at = 2 WHERE b = 3; DELETE FROM t WHERE b = 7"),
                Ok(1),
                "{definition}"
            );
            chain.send(Record::to("t").key(key));
            chain.assert_copy_is_equal();
        }
    }
}

#[test]
fn a_row_that_gets_the_id_of_a_deleted_one_is_copied() {
    for definition in ["(name TEXT PRIMARY KEY, v)", "(id INTEGER PRIMARY KEY, name TEXT)"] {
        let mut chain = Chain::new(definition, None);
        assert_eq!(chain.after("INSERT INTO t (name) VALUES ('ash'), ('birch')"), Ok(2));
        assert_eq!(
            chain.after("DELETE FROM t WHERE name = 'birch'; INSERT INTO t (name) VALUES ('elm'), ('fir')"),
            Ok(2)
        );
        assert_eq!(chain.after("VACUUM"), Ok(0));
        chain.fill_copy().unwrap();
        assert_eq!(
            rows(&chain.to, "SELECT name FROM t WHERE name != 'birch'"),
            rows(&chain.from, "SELECT name FROM t")
        );
    }
}

#[test]
fn a_position_counts_only_for_its_topic_and_its_column() {
    let definition = "(id INTEGER PRIMARY KEY AUTOINCREMENT, at, other)";
    let mut chain = Chain::new(definition, Some("at"));
    assert_eq!(chain.after("INSERT INTO t VALUES (1, 50, 1), (2, 60, 2)"), Ok(2));
    chain.changed = Some("other");
    assert_eq!(chain.after("INSERT INTO t VALUES (3, 1, 3), (4, 1, 70)"), Ok(2));
    chain.changed = None;
    assert_eq!(chain.after("INSERT INTO t VALUES (5, 1, 1)"), Ok(1));
    assert_eq!(
        chain.after(&format!("DROP TABLE t; CREATE TABLE t {definition}; INSERT INTO t VALUES (1, 9, 9)")),
        Ok(1)
    );
    assert_eq!(chain.fill_copy(), Ok(6));

    chain.store.delete_topic("t").unwrap();
    assert_eq!(chain.after(""), Ok(1));
    assert!(chain.fill_copy().unwrap_err().contains("another topic with the name t"));
    chain.to.execute_batch("DELETE FROM copied; DELETE FROM t").unwrap();
    chain.assert_copy_is_equal();
}

#[test]
fn positions_of_earlier_versions_repeat_nothing_and_what_they_passed_is_copied() {
    for (changed, place, expected) in [(None, "[0,2]", 1), (Some("at"), "[6,2]", 2)] {
        let mut chain = Chain::new("(id INTEGER PRIMARY KEY AUTOINCREMENT, at)", changed);
        chain.store.create_topic("t", TopicConfig::keep_all()).unwrap();
        assert_eq!(chain.after(""), Ok(0));
        chain.send(Record::to("t").key("2").value(r#"{"at":6,"id":2}"#));
        chain.send(Record::to("positions").key("t").value(place));
        assert_eq!(chain.after("INSERT INTO t VALUES (1, NULL), (2, 6), (3, 7)"), Ok(expected));
    }
}
