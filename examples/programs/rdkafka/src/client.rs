//! A client: a producer or a consumer, either of which can also be an admin client.

use std::sync::Arc;

use crate::admin::{Answer, Request};
use crate::background::Background;
use crate::base::{Base, Kind, WARNING, Wanted};
use crate::consumer::Consumer;
use crate::error::{Code, Error, Result};
use crate::fork::check_process;
use crate::member;
use crate::message::TopicOptions;
use crate::producer::Producer;
use crate::queue::{Deadline, Event, Queue};
use crate::settings::Settings;

pub(crate) struct Client {
    pub(crate) base: Arc<Base>,
    pub(crate) background: Background,
    pub(crate) producer: Option<Arc<Producer>>,
    /// `None` also for a consumer without `group.id`, which can only ask for metadata.
    pub(crate) consumer: Option<Arc<Consumer>>,
}

impl Client {
    pub(crate) fn new(
        kind: Kind,
        settings: Settings,
        topics: TopicOptions,
        wanted: Wanted,
    ) -> Result<Arc<Client>> {
        settings.check(kind)?;
        member::classic_strategies(&settings)?;
        let base = Arc::new(Base::new(kind, settings, topics, wanted)?);
        let (producer, consumer) = match (kind, base.settings.text("group.id")) {
            (Kind::Producer, _) => (Some(Producer::start(&base)?), None),
            (Kind::Consumer, Some(group)) => (None, Some(Consumer::start(&base, group)?)),
            (Kind::Consumer, None) => (None, None),
        };
        let client = Arc::new(Client { background: Background::new(&base), base, producer, consumer });
        client.base.client.get_or_init(|| Arc::downgrade(&client));
        if wanted.statistics && client.base.settings.period("statistics.interval.ms").is_some() {
            client.background.start().inspect_err(|_| client.shut_down())?;
        }
        Ok(client)
    }

    /// Tells the program which of its settings cannot work. This may call its logger.
    pub(crate) fn warn_about_settings(&self) {
        let base = &self.base;
        let network = self.base.settings.of_network();
        if !network.is_empty() {
            let text =
                format!("logstead-rdkafka opens no socket, so these have no effect: {}", network.join(", "));
            base.log(WARNING, "CONFWARN", &text);
        }
        if let (Some(_), Err(error)) = (base.settings.text("bootstrap.servers"), base.cluster()) {
            base.main.push(Event::Error(Error { code: Code::_ALL_BROKERS_DOWN, ..error }));
        }
    }

    pub(crate) fn producer(&self) -> Result<&Arc<Producer>> {
        check_process()?;
        self.producer
            .as_ref()
            .ok_or_else(|| Code::_INVALID_ARG.because("the client is no producer; create one"))
    }

    pub(crate) fn consumer(&self) -> Result<&Arc<Consumer>> {
        check_process()?;
        let why = "the client is no consumer with a group; create one with a group.id";
        self.consumer.as_ref().ok_or_else(|| Code::_UNKNOWN_GROUP.because(why))
    }

    /// Returns the next event or record of a queue.
    pub(crate) fn poll(&self, queue: &Arc<Queue>, deadline: Deadline) -> Option<Event> {
        self.poll_for(true, queue, deadline)
    }

    /// Like [`Client::poll`], but without `records` it leaves them for a caller that can take them.
    pub(crate) fn poll_for(&self, records: bool, queue: &Arc<Queue>, deadline: Deadline) -> Option<Event> {
        check_process().ok()?;
        let _polling = self.consumer.as_ref().and_then(|consumer| consumer.begin_poll(queue));
        let consumer = if records { self.consumer.as_ref() } else { None };
        loop {
            let queue = queue.target();
            let read = |seen| consumer.and_then(|consumer| consumer.read(|all| all.read(&queue))).ok_or(seen);
            match queue.pop().or_else(read) {
                Ok(event) => return Some(event),
                Err(seen) if queue.wait(seen, deadline) => {}
                Err(_) => return None,
            }
        }
    }

    /// Returns the next record or error of a queue, but nothing if another event waits.
    pub(crate) fn poll_records(&self, queue: &Arc<Queue>, deadline: Deadline) -> Option<Event> {
        check_process().ok()?;
        let consumer = self.consumer.as_ref()?;
        let _polling = consumer.begin_poll(queue);
        loop {
            let queue = queue.target();
            let seen = queue.version();
            if queue.count(|_| true) > 0 {
                return None;
            }
            if let Some(event) = consumer.read(|all| all.read(&queue)) {
                return Some(event);
            }
            if !queue.wait(seen, deadline) {
                return None;
            }
        }
    }

    /// Returns the number of events and records that a queue has.
    pub(crate) fn length(&self, queue: &Queue) -> usize {
        let records = self.consumer().ok().and_then(|own| own.read(|all| Some(all.read_ahead(queue))));
        queue.count(|_| true) + records.unwrap_or(0)
    }

    /// Runs a request in the background, and puts its answer into a queue.
    pub(crate) fn request(&self, request: Request, queue: Arc<Queue>) {
        let base = Arc::clone(&self.base);
        self.background.run(move || {
            let kind = request.kind;
            let opaque = request.options.opaque;
            let panicked = || Err(Code::_FAIL.because("logstead-rdkafka has panicked; create a new client"));
            let outcomes = base.guarded(|| request.run(&base)).unwrap_or_else(panicked);
            queue.push(Event::Admin(Answer { kind, opaque, node: base.node, outcomes }));
        });
    }

    /// Ends the threads, and releases the store. Messages that were not sent yet are dropped, as in librdkafka.
    pub(crate) fn shut_down(&self) {
        self.background.stop();
        if let Some(producer) = &self.producer {
            producer.stop();
        }
        if let Some(consumer) = &self.consumer {
            consumer.stop();
        }
        self.base.release();
        self.base.main.clear();
        self.base.logs.clear();
    }
}
