//! The programs of the guides that work on the caller's thread.

pub(super) mod readme {
    use std::cell::RefCell;
    use std::sync::Arc;

    use crate::guides::site::{Outcome, Program, Site, Started, Work, piece_of};

    thread_local! {
        static SITE: RefCell<Option<(::logstead::Store, Arc<Work>)>> = const { RefCell::new(None) };
    }

    /// The program is only a `main`. So its `Store::open` gets the store of the test, which stays open.
    mod logstead {
        pub(super) use ::logstead::{Record, Result, TopicConfig};

        pub(super) struct Store(::logstead::Store);

        impl Store {
            pub(super) fn open(_: &str) -> Result<Store> {
                Ok(Store(super::SITE.with_borrow(|site| site.clone().unwrap().0)))
            }

            pub(super) fn close(self) -> Result<()> {
                Ok(())
            }
        }

        impl std::ops::Deref for Store {
            type Target = ::logstead::Store;

            fn deref(&self) -> &Self::Target {
                &self.0
            }
        }
    }

    /// Printing an order is the work. The order that the program sends itself is no piece.
    macro_rules! println {
        ("to be paid: {}", $order:expr) => {
            if $order != "2 apples" {
                let (_, work) = SITE.with_borrow(|site| site.clone().unwrap());
                assert!(work.perform(piece_of(&*$order)).is_ok());
            }
        };
        ($($other:tt)*) => {
            drop(format!($($other)*))
        };
    }

    include_guide::program!("README.md", "catch_up");

    struct Readme;

    pub(in crate::guides) fn start(site: &Site) -> Started {
        site.store.open_topic("orders", TopicConfig::keep_all())?;
        Ok(Box::new(Readme))
    }

    impl Program for Readme {
        fn submit(&mut self, site: &Site, pieces: &[u32]) -> Outcome {
            site.send("orders", pieces)
        }

        fn step(&mut self, site: &Site) -> Outcome {
            SITE.set(Some((site.store.clone(), site.work.clone())));
            let ended = main();
            SITE.set(None);
            Ok(ended?)
        }
    }
}

pub(super) mod import {
    include_guide::recipe!(import);

    use crate::guides::site::{Outcome, Program, Site, Started, piece_of};

    /// Each submission is a file. A step imports all files, as a job does that looks into a folder.
    struct Importer;

    pub(in crate::guides) fn start(_: &Site) -> Started {
        Ok(Box::new(Importer))
    }

    impl Program for Importer {
        fn submit(&mut self, site: &Site, pieces: &[u32]) -> Outcome {
            let padding = |piece| " ".repeat(if site.work.is_bad(piece) { 1 << 20 } else { 0 });
            let lines = pieces.iter().map(|piece| format!("{}{}\n", site.work.text(*piece), padding(*piece)));
            site.work.kept::<Vec<String>>().lock().unwrap().push(lines.collect());
            Ok(())
        }

        fn step(&mut self, site: &Site) -> Outcome {
            for (number, text) in site.work.kept::<Vec<String>>().lock().unwrap().iter().enumerate() {
                let name = format!("day-{number}");
                // The first run meets the file while its last line is being written.
                import(&site.store, &name, &text[..text.len() - 2])?;
                for line in import(&site.store, &name, text)? {
                    let line = text.lines().nth(line as usize - 1).unwrap();
                    site.work.state().refused.push(piece_of(line.trim_end()));
                }
            }
            Ok(())
        }

        fn done(&self, site: &Site) -> Outcome<Vec<u32>> {
            site.pieces_in("lines")
        }
    }

    #[test]
    fn a_line_is_stored_without_its_carriage_return() {
        let store = Store::in_memory().unwrap();
        import(&store, "dos", "one\r\n").unwrap();
        let line = store.topic("lines").unwrap().partition(0).unwrap().get(0).unwrap().unwrap();
        assert_eq!(line.value(), Some(b"one".as_slice()));
    }
}

pub(super) mod outbox {
    include_guide::recipe!(outbox);

    use std::collections::BTreeMap;

    use crate::guides::site::{Outcome, Program, Site, Started, piece_of};

    const ROW_BYTES_MAX: usize = 10_000;
    const ROWS_PER_APPEND: usize = 100;

    /// The database of `examples/programs/outbox`, in memory.
    #[derive(Clone, Default)]
    struct Tables {
        orders: Vec<String>,
        outbox: BTreeMap<Offset, String>,
        next_offset: Offset,
        /// The relay has begun to append the rows below this offset.
        relayed_to: Offset,
        invoices: Vec<String>,
        position: Offset,
    }

    impl Tables {
        fn place_order(&mut self, goods: &str) -> Result<()> {
            if goods.len() > ROW_BYTES_MAX {
                return Err("the order is too large".into());
            }
            self.orders.push(goods.to_owned());
            self.outbox.insert(self.next_offset, goods.to_owned());
            self.next_offset += 1;
            Ok(())
        }

        /// For an operator, after a restore: continues with a log that has the records from `start` to `end`.
        fn continue_with(&mut self, start: Offset, end: Offset) {
            let not_in_log = self.outbox.split_off(&end.max(self.position).min(self.relayed_to));
            self.outbox = (end..).zip(not_in_log.into_values()).collect();
            self.next_offset = end + self.outbox.len() as Offset;
            self.relayed_to = end;
            self.position = self.position.clamp(start, end);
        }
    }

    impl Database for Tables {
        fn outbox_from(&mut self, end: Offset) -> Result<Vec<String>> {
            let first_missing =
                self.outbox.range(end..).next().map_or(self.next_offset, |(offset, _)| *offset);
            if end > self.relayed_to || end != first_missing {
                return Err(format!("the log ends at {end}, which does not fit the outbox").into());
            }
            self.outbox.retain(|offset, _| *offset >= end);
            let without_hole = (end..).map_while(|offset| self.outbox.get(&offset).cloned());
            let rows = Vec::from_iter(without_hole.take(ROWS_PER_APPEND));
            self.relayed_to = self.relayed_to.max(end + rows.len() as Offset);
            Ok(rows)
        }

        fn write_invoices(&mut self, orders: &Records, position: Offset) -> Result<()> {
            for order in orders {
                self.invoices.push(String::from_utf8_lossy(order.value().unwrap_or_default()).into_owned());
            }
            self.position = position;
            Ok(())
        }

        fn position(&mut self) -> Result<Offset> {
            Ok(self.position)
        }
    }

    struct Shop;

    fn open_log(store: &Store) -> Outcome<Partition> {
        Ok(store.open_topic("orders", TopicConfig::queue_for("billing", 20_000_000))?.partition(0)?)
    }

    pub(in crate::guides) fn start(_: &Site) -> Started {
        Ok(Box::new(Shop))
    }

    impl Program for Shop {
        fn submit(&mut self, site: &Site, pieces: &[u32]) -> Outcome {
            let database = site.work.kept::<Tables>();
            for piece in pieces {
                let padding = " ".repeat(if site.work.is_bad(*piece) { 1 << 20 } else { 0 });
                if database.lock().unwrap().place_order(&(site.work.text(*piece) + &padding)).is_err() {
                    site.work.state().refused.push(*piece);
                }
            }
            Ok(())
        }

        fn step(&mut self, site: &Site) -> Outcome {
            work(&mut site.work.kept::<Tables>().lock().unwrap(), &site.store)
        }

        fn done(&self, site: &Site) -> Outcome<Vec<u32>> {
            Ok(site.work.kept::<Tables>().lock().unwrap().invoices.iter().map(piece_of).collect())
        }
    }

    fn work(database: &mut Tables, store: &Store) -> Outcome {
        relay(database, &open_log(store)?)?;
        bill(database, store)
    }

    fn order(database: &mut Tables, store: &Store, goods: &[&str]) -> Outcome {
        goods.iter().try_for_each(|goods| database.place_order(goods))?;
        work(database, store)
    }

    /// Returns a store without threads, whose queue deletes no record while the test looks at it.
    fn without_retention() -> Store {
        let clock = logstead::clock::ManualClock::new(1_800_000_000_000);
        crate::common::manual(&clock).disk(&logstead::testing::SimDisk::new(1)).open("/data").unwrap()
    }

    /// Checks that the program refuses to work, and does what the recipe tells an operator.
    #[track_caller]
    fn mend(database: &mut Tables, store: &Store) {
        let rows = database.outbox.len();
        assert!(work(database, store).is_err() && database.outbox.len() == rows);
        let log = open_log(store).unwrap();
        database.continue_with(log.try_log_start_offset().unwrap(), log.try_high_watermark().unwrap());
        work(database, store).unwrap();
    }

    #[test]
    fn a_restored_database_is_noticed_also_after_new_orders_and_loses_none_of_them() {
        let (store, mut database) = (without_retention(), Tables::default());
        order(&mut database, &store, &["a"]).unwrap();
        let mut restored = database.clone();
        order(&mut database, &store, &["b", "c"]).unwrap();
        assert!(order(&mut restored, &store, &["d", "e", "f"]).is_err());
        mend(&mut restored, &store);
        assert_eq!(restored.invoices, ["a", "b", "c", "d", "e", "f"]);
    }

    #[test]
    fn a_restored_position_does_not_skip_deleted_records_silently() {
        let (store, mut database) = (without_retention(), Tables::default());
        order(&mut database, &store, &["a", "b"]).unwrap();
        store.delete_records("orders", 0, 1).unwrap();
        database.position = 0;
        mend(&mut database, &store);
    }

    #[test]
    fn a_restored_store_is_noticed_and_gets_the_new_orders() {
        let (site, mut database) = (Site::new(), Tables::default());
        order(&mut database, &site.store, &["a"]).unwrap();
        site.store.checkpoint("/backup").unwrap();
        order(&mut database, &site.store, &["b"]).unwrap();
        let restored = Site::open(site.disk, "/backup", site.work).store;
        assert!(order(&mut database, &restored, &["c"]).is_err());
        mend(&mut database, &restored);
        assert_eq!(database.invoices, ["a", "b", "c"]);
    }

    #[test]
    fn a_restored_store_does_not_get_an_order_again_whose_row_has_outlived_its_invoice() {
        let mut database = Tables::default();
        order(&mut database, &without_retention(), &["a"]).unwrap();
        // The service has stopped before the relay deleted the row.
        database.outbox.insert(0, "a".to_owned());
        database.continue_with(0, 0);
        order(&mut database, &without_retention(), &["b"]).unwrap();
        assert_eq!(database.invoices, ["a", "b"]);
    }

    #[test]
    fn a_row_that_was_deleted_by_hand_duplicates_no_other() {
        let (store, mut database) = (without_retention(), Tables::default());
        ["a", "b", "c"].iter().for_each(|goods| database.place_order(goods).unwrap());
        database.outbox.remove(&1);
        assert!(work(&mut database, &store).is_err());
        mend(&mut database, &store);
        assert_eq!(database.invoices, ["a", "c"]);
    }
}

pub(super) mod table {
    use logstead::TopicConfig;
    use logstead::codec::Plain;
    use logstead::typed::Table;

    use crate::guides::site::{Outcome, Program, Site, Started, piece_of};

    pub(in crate::guides) fn start(site: &Site) -> Started {
        Ok(Box::new(Table::<u32, String>::open(&site.store, "messages", Plain, TopicConfig::default())?))
    }

    impl Program for Table<u32, String> {
        fn submit(&mut self, site: &Site, pieces: &[u32]) -> Outcome {
            Ok(pieces.iter().try_for_each(|piece| self.put(piece, &site.work.text(*piece)))?)
        }

        fn step(&mut self, _: &Site) -> Outcome {
            Ok(())
        }

        fn done(&self, _: &Site) -> Outcome<Vec<u32>> {
            self.range(..).map(|row| Ok(piece_of(row?.1))).collect()
        }
    }
}
