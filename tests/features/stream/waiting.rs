//! `wait_caught_up` waits for the records from before the call and for their results, and not for later ones.

use logstead::stream::{AppConfig, Builder};
use logstead::writing::TimestampType;
use logstead::{Acks, Record, TopicConfig};

use super::{count, once, run, send, store, values};

#[test]
fn an_application_that_is_never_idle_catches_up() {
    for config in [AppConfig::default(), once(), once().threads(2)] {
        let store = store(&[("in", 1), ("out", 1)]);
        // Such a topic is not passed on in memory, so its records are read again.
        store
            .create_topic("middle", TopicConfig::keep_all().timestamp_type(TimestampType::LogAppendTime))
            .unwrap();
        send(&store, "in", &[("early", "v", 1); 3]);
        let input = store.topic("in").unwrap().partition(0).unwrap();
        let app = Builder::new("app");
        // Each record makes another sender store the next one, so the input never runs dry.
        let send_next = move |_: &String, _: &String| {
            input.append([Record::to("in").key("late").value("v")], None, Acks::All).unwrap();
        };
        app.stream::<String, String>("in").peek(send_next).to("middle");
        app.stream::<String, String>("middle").to("out");
        let running = run(app, &store, config);
        assert_eq!(values(&store, "out")["early"].len(), 3);
        running.stop().unwrap();
    }
}

#[test]
fn the_wait_includes_what_an_application_sends_to_its_own_input() {
    for config in [AppConfig::default(), once()] {
        let store = store(&[("in", 1)]);
        send(&store, "in", &[("a", "xxxxxxxx", 1)]);
        let app = Builder::new("app");
        let words = app.stream::<String, String>("in");
        words.clone().group_by_key().count().named("counts");
        words.filter(|_, word| word.len() > 1).map_values(|_, word| word[1..].to_owned()).to("in");
        assert_eq!(count(&run(app, &store, config), "counts", "a"), Some(8));
    }
}
