//! An import that stores each line of a file once, however often it is interrupted. Each record has its line number in
//! a header, and a named producer finds the last record that an earlier run has stored in each partition.

use logstead::{ErrorKind, ProducerConfig, Record, Result, Store, TopicConfig, header};

/// Stores every line of a file once, even if earlier runs stopped in the middle. Returns the numbers of the lines that
/// this run has left out. Each file needs a `name` of its own, made of letters, digits and `._-`.
fn import(store: &Store, name: &str, text: &str) -> Result<Vec<u64>> {
    let topic = store.declare_topic("lines", TopicConfig::default())?;
    let producer = store.producer_with(ProducerConfig::default().producer_name(&format!("import-{name}")))?;
    // For each partition, the number of the last line that is stored in it.
    let mut done = Vec::new();
    for p in 0..topic.partitions() as i32 {
        let last = producer.last_offset("lines", p)?;
        let last = last.map(|offset| topic.partition(p)?.get(offset)).transpose()?.flatten();
        let number = last.and_then(|last| last.record().headers().into_iter().next()?.value?.try_into().ok());
        done.push(number.map_or(0, u64::from_be_bytes));
    }
    let mut left_out = Vec::new();
    for (number, line) in (1..).zip(text.split_inclusive('\n')) {
        let Some(line) = line.strip_suffix('\n') else {
            left_out.push(number); // it may be half written, so a later run stores it
            break;
        };
        let line = line.strip_suffix('\r').unwrap_or(line);
        let partition = producer.partition_for_key("lines", line)?;
        if number > done[partition as usize] {
            let at = u64::to_be_bytes(number);
            let headers = [header("line", &at)];
            match producer.send(Record::to(&topic).partition(partition).value(line).headers(&headers)) {
                Err(error) if matches!(error.kind(), ErrorKind::RecordTooLarge { .. }) => {
                    left_out.push(number)
                }
                sent => drop(sent?),
            }
        }
    }
    // If this fails, some lines are not stored: run the import again.
    producer.close()?;
    Ok(left_out)
}

fn main() -> Result<()> {
    let store = Store::in_memory()?;
    assert_eq!(import(&store, "monday", "one\ntwo\nthr")?, [3]);
    import(&store, "monday", "one\ntwo\nthree\n")?;
    import(&store, "tuesday", "four\n")?;
    assert_eq!(store.topic("lines")?.partition(0)?.try_high_watermark()?, 4);
    // With more partitions, an import still uses the partitions that it began with.
    store.update_topic("lines", TopicConfig::default().partitions(5))?;
    import(&store, "tuesday", "four\nfive\n")?;
    assert_eq!(store.topic("lines")?.partition(0)?.try_high_watermark()?, 5);
    Ok(())
}
