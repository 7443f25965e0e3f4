//! Views with a row for each parcel. The floor is a `BTreeMap` with the JSON of the rows.

use std::collections::BTreeMap;
use std::hint::black_box;

use logstead::TopicConfig;
use logstead::codec::Json;
use logstead::events::{Append, Event, Events, Expected, Query, TypedView, ViewConfig};

use crate::events::EVENTS_PER_IMPORT;
use crate::floor::{self, Frames, drain, each};
use crate::input::{DEPOTS, Parcel, json, parcels, picks};
use crate::run::{Result, Run};

const LOOKUPS: usize = 200;
const PAGE_ROWS: usize = 20;

pub fn key_of(parcel: &Parcel) -> String {
    format!("{}/{:07}", parcel.sender, parcel.number)
}

fn decode(json: &[u8]) -> Parcel {
    black_box(serde_json::from_slice(json).unwrap())
}

/// Appends an event for each parcel, in a stream of its own.
pub fn import(events: &Events, parcels: &[Parcel]) -> Result {
    each(parcels.chunks(EVENTS_PER_IMPORT), |part| {
        let mut append = Append::new();
        for parcel in part {
            append = append.to(key_of(parcel), Expected::Any, [Event::new("posted", json(parcel))]);
        }
        events.commit(append)
    })
}

pub fn open(events: &Events) -> Result<TypedView<String, Parcel>> {
    Ok(events.view_with("parcels", Query::all(), ViewConfig::new(Json), |event, rows| {
        Ok(rows.put(event.stream(), &serde_json::from_slice(event.data())?)?)
    })?)
}

pub fn rows(run: &mut Run) -> Result {
    let store = run.store()?;
    let events = Events::open_with(&store, "shipping", run.config(TopicConfig::default()))?;
    let all = parcels(run.size);
    import(&events, &all)?;
    let path = run.path("floor");
    let pairs = Vec::from_iter(all.iter().map(|parcel| (key_of(parcel), json(parcel))));
    let frames = Frames::new(&run.path("frames"), &pairs)?;

    let view = open(&events)?;
    let build_by_hand = || {
        let mut out = floor::create(&path)?;
        let mut map = BTreeMap::new();
        frames.scan(|key, value| {
            let row = json(&decode(value));
            floor::write_frame(&mut out, key, &row).unwrap();
            map.insert(key.to_vec(), row);
        })
    };
    run.once("build", all.len(), || drain([view.rows().take(1)]), build_by_hand)?;

    let map = BTreeMap::from_iter(pairs);
    let picked = Vec::from_iter(picks(LOOKUPS, all.len()).into_iter().map(|index| &all[index]));
    let get_by_hand = || each(&picked, |parcel| Ok(decode(&map[&key_of(parcel)])));
    run.row("get", LOOKUPS, || each(&picked, |parcel| view.get(key_of(parcel))), get_by_hand)?;
    let page = || each(&picked, |parcel| view.rows().after(key_of(parcel)).take(PAGE_ROWS));
    let page_by_hand = || {
        let rows = picked.iter().flat_map(|parcel| map.range(key_of(parcel)..).take(PAGE_ROWS));
        each(rows, |(key, value)| Ok((key.clone(), decode(value))))
    };
    run.row("page", LOOKUPS, page, page_by_hand)?;
    run.row("count", all.len(), || drain([view.rows().count()]), || each(&map, Ok))?;

    let by_depot = view.index_by(|_, parcel| [(parcel.depot.clone(), parcel.grams)]);
    let derive_by_hand = || {
        BTreeMap::from_iter(map.iter().map(|(key, value)| {
            let parcel = decode(value);
            ((parcel.depot, parcel.grams, key.as_str()), value)
        }))
    };
    run.once("index", all.len(), || Ok(view.update()?), || drain([Ok(derive_by_hand())]))?;
    let index = derive_by_hand();
    let page =
        || each(&picked, |parcel| by_depot.range((parcel.depot.clone(), parcel.grams)..).take(PAGE_ROWS));
    let page_by_hand = || {
        let page_from =
            |parcel: &&Parcel| index.range((parcel.depot.clone(), parcel.grams, "")..).take(PAGE_ROWS);
        each(picked.iter().flat_map(page_from), |((depot, _, key), value)| {
            Ok((depot.clone(), (*key).to_owned(), decode(value)))
        })
    };
    run.row("index-page", LOOKUPS, page, page_by_hand)?;
    let count = || drain([by_depot.prefix(("depot-07".to_owned(),)).count()]);
    let count_by_hand =
        || each(index.range(("depot-07".to_owned(), 0, "")..("depot-08".to_owned(), 0, "")), Ok);
    run.row("index-count", all.len() / DEPOTS as usize, count, count_by_hand)?;

    let change_and_get = |parcel: &&Parcel| {
        events.append(key_of(parcel), Expected::Any, [Event::new("posted", json(parcel))])?;
        view.get(key_of(parcel))
    };
    let write = || {
        floor::write_each(&path, picked.iter().map(|parcel| (key_of(parcel), json(&decode(&json(parcel))))))
    };
    run.row("append-get", LOOKUPS, || each(&picked, change_and_get), write)
}
