//! A key-value table, and a pool that follows its changes in typed batches.

use std::collections::BTreeMap;
use std::hint::black_box;

use logstead::TopicConfig;
use logstead::codec::Json;
use logstead::pool::PoolConfig;
use logstead::typed::Table;

use crate::floor::{self, Frames, drain, each};
use crate::input::{Parcel, json, parcels, picks};
use crate::run::{LONG, Result, Run, new_name};

const ROWS_PER_COMMIT: usize = 500;
const POINT_CALLS: usize = 500;

pub fn rows(run: &mut Run) -> Result {
    let store = run.store()?;
    let config = run.config(TopicConfig::default());
    let open = || Table::<u64, Parcel>::open(&store, "parcels", Json, config.clone());
    let table = open()?;
    let producer = store.producer()?;
    let path = run.path("floor");
    let all = parcels(run.size);
    let encoded = |parcel: &Parcel| (parcel.number.to_string(), json(parcel));

    let commit = |part: &[Parcel]| {
        let transaction = producer.begin()?;
        for parcel in part {
            table.put_in(&transaction, &parcel.number, parcel)?;
        }
        transaction.commit()
    };
    let write_all = || floor::write_all(&path, &Vec::from_iter(all.iter().map(encoded)));
    run.once("put_in", all.len(), || each(all.chunks(ROWS_PER_COMMIT), commit), write_all)?;
    let picked = Vec::from_iter(picks(POINT_CALLS, all.len()).into_iter().map(|index| &all[index]));
    let put = || each(&picked, |parcel| table.put(&parcel.number, parcel));
    run.row("put", picked.len(), put, || floor::write_each(&path, picked.iter().copied().map(encoded)))?;

    let frames = Frames::new(&run.path("frames"), &Vec::from_iter(all.iter().map(encoded)))?;
    let positions = BTreeMap::from_iter(all.iter().map(|parcel| parcel.number).zip(0..));
    let fetch = |numbers: &mut dyn Iterator<Item = &u64>| {
        for number in numbers {
            black_box(serde_json::from_slice::<Parcel>(&frames.get(positions[number]))?);
        }
        Ok(())
    };
    let get = || each(&picked, |parcel| table.get(&parcel.number));
    run.row("get", picked.len(), get, || fetch(&mut picked.iter().map(|parcel| &parcel.number)))?;
    run.row("first-range", all.len(), || drain(open()?.range(..)), || fetch(&mut positions.keys()))?;
    run.row("range", all.len(), || drain(table.range(..)), || fetch(&mut positions.keys()))?;

    let follow = || {
        let group = store.group(&new_name());
        let handler = table.changes().batch_handler(|batch| {
            black_box(batch);
            Ok(())
        });
        let pool = group.run_batches(group.consume(["parcels"])?, PoolConfig::default(), handler)?;
        assert!(pool.wait_caught_up(LONG)?);
        Ok(pool.stop()?)
    };
    let decode_all = || frames.scan(|_, value| drop(black_box(serde_json::from_slice::<Parcel>(value))));
    run.row("batch_handler", all.len(), follow, decode_all)
}
