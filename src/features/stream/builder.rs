//! The builder, with which a program describes a topology.

use std::cell::{RefCell, RefMut};
use std::fmt;

use super::fault::StepResult;
use super::graph::{Graph, Source, StepKind, Topology};
use super::ids::{StepId, TopicId};
use super::task::{MemorySlot, Task};
use crate::{ErrorKind, Result};

/// Describes an application: which topics it reads, what it does with their records, and where the results
/// go.
///
/// Each step returns a [`Stream`](super::Stream) or a [`Table`](super::Table), on which the next step is called.
/// These handles borrow the builder, so a topology is complete when the application starts.
///
/// ```
/// use logstead::stream::{Builder, TestDriver, Tumbling};
///
/// let app = Builder::new("visits");
/// app.stream::<String, String>("clicks")
///     .filter(|_, page| page != "/health")
///     .group_by(|_, page| page.clone())
///     .windowed_by(Tumbling::of_minutes(10))
///     .count()
///     .named("visits")
///     .to_stream()
///     .to("visits-by-page");
///
/// let mut driver = TestDriver::new(app)?;
/// driver.push("clicks", "alice".to_owned(), "/docs".to_owned(), 1_000)?;
/// driver.push("clicks", "bob".to_owned(), "/docs".to_owned(), 2_000)?;
/// let visits = driver.read::<Vec<u8>, u64>("visits-by-page")?;
/// assert_eq!(visits.iter().map(|result| result.value).collect::<Vec<_>>(), [1, 2]);
/// # Ok::<(), logstead::Error>(())
/// ```
pub struct Builder {
    graph: RefCell<Graph>,
}

impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder")
            .field("name", &self.graph.try_borrow().map(|graph| graph.name.clone()).unwrap_or_default())
            .finish_non_exhaustive()
    }
}

impl Builder {
    /// Begins the description of an application. Its name is that of its consumer group, and begins the names
    /// of its internal topics. It is what Kafka calls `application.id`.
    #[doc(alias = "application.id")]
    pub fn new(name: &str) -> Self {
        Builder { graph: RefCell::new(Graph { name: name.to_owned(), ..Graph::default() }) }
    }

    /// Gives each result the headers of the record that has caused it, such as the id of a trace. By default results
    /// have no headers.
    ///
    /// Results that come later than their records get none: those of timers, of windows that close, of `suppress` and
    /// `count_by`, and those for which a join has found no partner in time. Headers whose names begin with `logstead.`
    /// or `logstead-` are not passed on.
    ///
    /// ```
    /// use logstead::stream::Builder;
    ///
    /// let app = Builder::new("shipping").pass_headers();
    /// app.stream::<String, String>("orders").to("parcels"); // a parcel has the trace id of its order
    /// ```
    #[must_use]
    pub fn pass_headers(self) -> Self {
        self.graph().passes_headers = true;
        self
    }

    /// Adds a source step for this topic. `read` is called with the key, the value and the timestamp of each record,
    /// decodes them, and passes them on.
    pub(super) fn read_raw(
        &self,
        topic: TopicId,
        read: impl Fn(&mut Task, Option<&[u8]>, Option<&[u8]>, i64) -> StepResult + Send + Sync + 'static,
    ) -> StepId {
        let mut graph = self.graph();
        let step = graph.step("KSTREAM-SOURCE", &[], StepKind::Source(topic));
        graph.sources.push(Source { topic, step, read: Box::new(read) });
        step
    }

    pub(super) fn graph(&self) -> RefMut<'_, Graph> {
        self.graph.borrow_mut()
    }

    /// Allocates a slot in every task for a value of the type `T` that a step keeps in memory only.
    pub(super) fn memory<T>(&self) -> MemorySlot<T> {
        let mut graph = self.graph();
        graph.memories += 1;
        MemorySlot::new(graph.memories - 1)
    }

    /// Completes the topology. Fails with the first mistake that was recorded while it was built.
    pub(super) fn build(self) -> Result<Topology> {
        let mut graph = self.graph.into_inner();
        if let Some(why) = graph.mistake.take() {
            return Err(ErrorKind::InvalidTopology { app: graph.name, why }.into());
        }
        Ok(Topology::new(graph))
    }
}
