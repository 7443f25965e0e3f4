//! Writing and reading records.

use std::collections::HashMap;
use std::hint::black_box;

use logstead::{Record, TopicConfig};

use crate::floor::{self, Frames, drain, each};
use crate::input::{Pair, fill, pairs, picks, shard_of};
use crate::run::{LONG, Result, Run, block_on};

const POINT_READS: usize = 500;
const FORGOTTEN: usize = 200;

fn record((key, value): &Pair) -> Record<'_> {
    Record::to("parcels").key(key).value(value)
}

pub fn writes(run: &mut Run) -> Result {
    let store = run.store()?;
    store.create_topic("parcels", TopicConfig::keep_all().partitions(6))?;
    let producer = store.producer()?;
    let path = run.path("floor");
    let all = pairs(run.size);
    let buffered = || floor::write_all(&path, &all);
    let send = || {
        each(&all, |pair| producer.send(record(pair)))?;
        Ok(producer.flush()?)
    };
    run.row("send", all.len(), send, buffered)?;
    run.row("send_all", all.len(), || drain([producer.send_all(all.iter().map(record))]), buffered)?;
    let commit = |pairs: &[Pair]| {
        let transaction = producer.begin()?;
        for pair in pairs {
            transaction.send(record(pair))?;
        }
        transaction.commit()
    };
    run.row("large-transaction", all.len(), || Ok(commit(&all)?), buffered)?;

    let few = &all[..all.len() / 50];
    let one_by_one = || floor::write_each(&path, few.iter().cloned());
    run.row("send-wait", few.len(), || each(few, |pair| producer.send(record(pair))?.wait()), one_by_one)?;
    let await_each = || each(few, |pair| block_on(async { producer.send_async(record(pair)).await?.await }));
    run.row("send-await", few.len(), await_each, one_by_one)?;
    run.row("small-transaction", few.len(), || each(few.chunks(1), commit), one_by_one)
}

pub fn reads(run: &mut Run) -> Result {
    let store = run.store()?;
    let topic = store.create_topic("parcels", run.config(TopicConfig::keep_all()))?;
    let partition = topic.partition(0)?;
    let all = pairs(run.size);
    let path = run.path("floor");
    run.once("fill", all.len(), || fill(&store, &topic, &all), || floor::write_all(&path, &all))?;
    let frames = Frames::new(&path, &all)?;

    let poll = || {
        let mut consumer = store.consumer()?;
        consumer.assign_all(["parcels"])?;
        consumer.seek_to_beginning()?;
        let mut count = 0;
        while count < all.len() {
            for record in &consumer.poll(LONG)? {
                black_box(record.value());
                count += 1;
            }
        }
        Ok(())
    };
    run.row("poll", all.len(), poll, || frames.skim())?;
    run.row("range-rev", all.len(), || drain(partition.range(..)?.rev()), || frames.skim())?;

    let picked = picks(POINT_READS, all.len() - 10);
    let get = || each(&picked, |index| partition.get(*index as i64));
    run.row("get", POINT_READS, get, || frames.get_each(picked.iter().copied()))?;
    let take_ten = || picked.iter().try_for_each(|index| drain(partition.range(*index as i64..)?.take(10)));
    let get_ten = || frames.get_each(picked.iter().flat_map(|index| *index..index + 10));
    run.row("range-take-10", POINT_READS, take_ten, get_ten)?;

    let build_index = || {
        store.update_topic("parcels", TopicConfig::default().index_keys(true).index_headers(["shard"]))?;
        drain([topic.last_of("nobody")])
    };
    run.once("index", all.len(), build_index, || index_of(&frames).map(drop))?;
    let index = index_of(&frames)?;
    let keys = Vec::from_iter(picked.iter().map(|picked| all[*picked].0.as_bytes()));
    let last_frames = || frames.get_each(keys.iter().map(|key| *index[*key].last().unwrap()));
    run.row("last_of", POINT_READS, || each(&keys, |key| topic.last_of(key)), last_frames)?;
    let of_keys = || keys.iter().try_for_each(|key| drain(topic.of_key(key, ..)?));
    let frames_of_keys = || frames.get_each(keys.iter().flat_map(|key| index[*key].iter().copied()));
    run.row("of_key", POINT_READS, of_keys, frames_of_keys)?;
    let of_shard = Vec::from_iter((0..all.len()).filter(|index| shard_of(&all[*index].0) == "07"));
    let of_header = || drain(topic.of_header("shard", "07", ..)?);
    run.row("of_header", of_shard.len(), of_header, || frames.get_each(of_shard.iter().copied()))?;

    let Some(subjects) = run.subjects.clone() else { return Ok(()) };
    let (one_by_one, together) = all[..10 + FORGOTTEN].split_at(10);
    let forget = || each(one_by_one, |(sender, _)| subjects.forget(sender));
    run.once("forget", one_by_one.len(), forget, || floor::write_each(&path, one_by_one.iter().cloned()))?;
    let forget_all = || drain([subjects.forget_all(together.iter().map(|(sender, _)| sender))]);
    run.once("forget_all", FORGOTTEN, forget_all, || floor::write_each(&path, together.iter().cloned()))
}

/// Returns the frames of each key.
fn index_of(frames: &Frames) -> Result<HashMap<Vec<u8>, Vec<usize>>> {
    let mut index = HashMap::<_, Vec<_>>::new();
    let mut next = 0;
    frames.scan(|key, _| {
        index.entry(key.to_vec()).or_default().push(next);
        next += 1;
    })?;
    Ok(index)
}
