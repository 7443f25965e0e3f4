//! The fuzz target for requests and answers.

use std::path::Path;

use super::apply::carry_out;
use super::format::{ANSWER, Outcome, REQUEST, Request, Wire, decode, encode};
use crate::admin::Maintenance;
use crate::format::record::fields::Reader;
use crate::testing::SimDisk;
use crate::{Record, Store, TopicConfig};

/// A placeholder in the input for the id of the topic, which is random.
const ID: &[u8; 22] = b"the-id-of-the-topic---";

/// Parses the input as a file of an inbox, as an answer, and as a request that a store executes twice. Nothing may
/// panic, each answer must be decodable, and the repeat must store no record again.
pub fn inbox(data: &[u8]) {
    let path = Path::new("file");
    let _ = (decode::<Request>(REQUEST, data, path), Outcome::get(&mut Reader::new(data)));
    let options = Store::options().maintenance(Maintenance::Manual).disk(&SimDisk::in_memory());
    let store = options.open("/s").expect("a new store");
    let topic = store.create_topic("t", TopicConfig::keep_all().max_message_bytes(200)).expect("a new topic");
    store.producer().and_then(|producer| producer.send_all([Record::to("t").key("k")])).expect("a record");
    let mut data = data.to_vec();
    let id = topic.id().expect("an id");
    // The id of the topic is random, so an input names it by the placeholder `ID`. Replace that by the real id.
    while let Some(at) = data.windows(ID.len()).position(|bytes| bytes == ID) {
        data[at..at + ID.len()].copy_from_slice(id.as_bytes());
    }
    let Ok(mut request) = Request::get(&mut Reader::new(&data)) else { return };
    let ends = [false, true].map(|is_repeat| {
        request.is_repeat = is_repeat;
        let answer = encode(ANSWER, &carry_out(&store, &request));
        decode::<Outcome>(ANSWER, &answer, path).expect("an answer can be read");
        topic.partition(0).and_then(|partition| partition.try_log_end_offset()).ok()
    });
    assert_eq!(ends[0], ends[1]);
}
