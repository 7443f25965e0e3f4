//! A count needs no values, so they do not pass to the task of their key.

use logstead::HandlerError;
use logstead::stream::{Builder, Serde, Session, TestDriver, Tumbling};

/// A value that fails the record if it is encoded.
struct NeverEncoded;

impl Serde for NeverEncoded {
    fn encode(&self, _: &mut Vec<u8>) {
        panic!("the value was encoded");
    }

    fn decode(_: &[u8]) -> Result<Self, HandlerError> {
        Ok(NeverEncoded)
    }
}

fn results(app: Builder) -> Vec<u64> {
    let mut driver = TestDriver::new(app).unwrap();
    for value in [Some(5_u64), None, Some(7)] {
        driver.push("in", (), value, 1).unwrap();
    }
    driver.read::<Vec<u8>, u64>("out").unwrap().into_iter().map(|result| result.value).collect()
}

#[test]
fn values_are_not_encoded_if_only_counts_follow() {
    let app = Builder::new("counts");
    let group = app.stream::<(), Option<NeverEncoded>>("in").group_by(|(), _| 1_u8);
    group.count().to_stream().to("out");
    group.windowed_by(Tumbling::of_ms(10)).count().to_stream().to("out");
    group.by_session(Session::of_ms(10)).count().to_stream().to("out");
    // Only windows count a record without a value.
    assert_eq!(results(app), [1, 1, 1, 2, 2, 2, 3, 3]);
}

#[test]
fn a_step_between_two_counts_gets_its_values_in_the_declared_order() {
    let app = Builder::new("counts");
    let group = app.stream::<(), Option<u64>>("in").group_by(|(), _| 1_u8);
    group.count().to_stream().to("out");
    group.reduce(|sum, next| Some(sum? + (*next)?)).to_stream().to("out");
    group.count().to_stream().to("out");
    assert_eq!(results(app), [1, 5, 1, 2, 12, 2]);
}
