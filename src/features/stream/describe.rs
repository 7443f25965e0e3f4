//! Prints a topology, as text in the format of Kafka Streams and as a graph.

use std::fmt::{self, Write};

use super::builder::Builder;
use super::graph::{Graph, StepKind};
use super::ids::StepId;

/// A topology for people to read: see [`Builder::describe`].
///
/// [`Display`](fmt::Display) prints it like Kafka's `TopologyDescription`, so that tools for that format can
/// show it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    parts: Vec<Vec<StepDescription>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct StepDescription {
    name: String,
    kind: DescribedKind,
    before: Vec<String>,
    after: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum DescribedKind {
    Source(String),
    Processor(Vec<String>),
    Sink(String),
}

impl Builder {
    /// Describes the steps that the application has so far.
    ///
    /// ```
    /// use logstead::stream::Builder;
    ///
    /// let app = Builder::new("orders");
    /// app.stream::<String, u64>("orders").filter(|_, euros| *euros >= 1_000).to("large-orders");
    /// assert_eq!(app.describe().to_string(), "\
    /// Topologies:
    ///    Sub-topology: 0
    ///     Source: KSTREAM-SOURCE-0000000000 (topics: [orders])
    ///       --> KSTREAM-FILTER-0000000001
    ///     Processor: KSTREAM-FILTER-0000000001 (stores: [])
    ///       --> KSTREAM-SINK-0000000002
    ///       <-- KSTREAM-SOURCE-0000000000
    ///     Sink: KSTREAM-SINK-0000000002 (topic: large-orders)
    ///       <-- KSTREAM-FILTER-0000000001
    /// ");
    /// println!("{}", app.describe().graphviz()); // for the command `dot`
    /// ```
    pub fn describe(&self) -> Description {
        let graph = self.graph();
        let parts = graph.parts();
        Description {
            parts: parts
                .iter()
                .map(|steps| steps.iter().map(|id| describe_step(&graph, *id)).collect())
                .collect(),
        }
    }
}

/// Describes one step: its name, its topic or states, and the names of the steps before and after it.
fn describe_step(graph: &Graph, id: StepId) -> StepDescription {
    let name = |id: &StepId| graph.steps[id.0].name.clone();
    let step = &graph.steps[id.0];
    let children = graph.steps.iter().filter(|child| child.parents.contains(&id));
    let kind = match step.kind {
        StepKind::Source(topic) => DescribedKind::Source(graph.topic_name(topic)),
        StepKind::Sink(topic) => DescribedKind::Sink(graph.topic_name(topic)),
        StepKind::Processor | StepKind::Custom | StepKind::TableOfTopic | StepKind::TableChange => {
            let states = graph.states.iter().filter(|state| state.step == id);
            DescribedKind::Processor(states.map(|state| state.name.clone()).collect())
        }
    };
    let before = step.parents.iter().map(name).collect();
    StepDescription {
        name: step.name.clone(),
        kind,
        before,
        after: children.map(|child| child.name.clone()).collect(),
    }
}

impl fmt::Display for Description {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "Topologies:")?;
        for (number, steps) in self.parts.iter().enumerate() {
            writeln!(f, "   Sub-topology: {number}")?;
            for StepDescription { name, kind, before, after } in steps {
                match kind {
                    DescribedKind::Source(topic) => writeln!(f, "    Source: {name} (topics: [{topic}])")?,
                    DescribedKind::Processor(states) => {
                        writeln!(f, "    Processor: {name} (stores: [{}])", states.join(", "))?;
                    }
                    DescribedKind::Sink(topic) => writeln!(f, "    Sink: {name} (topic: {topic})")?,
                }
                if !matches!(kind, DescribedKind::Sink(_)) {
                    let after = if after.is_empty() { "none".to_owned() } else { after.join(", ") };
                    writeln!(f, "      --> {after}")?;
                }
                if !matches!(kind, DescribedKind::Source(_)) {
                    writeln!(f, "      <-- {}", before.join(", "))?;
                }
            }
        }
        Ok(())
    }
}

impl Description {
    /// Returns the topology as a graph in the language of Graphviz: topics are boxes, steps are ellipses, and
    /// states are cylinders.
    pub fn graphviz(&self) -> String {
        let mut out = String::from("digraph topology {\n");
        let mut line = |text: fmt::Arguments<'_>| {
            // Writing to a string cannot fail.
            let _ = writeln!(out, "  {text}");
        };
        for step in self.parts.iter().flatten() {
            let name = &step.name;
            match &step.kind {
                DescribedKind::Source(topic) => {
                    line(format_args!("{topic:?} [shape=box];"));
                    line(format_args!("{topic:?} -> {name:?};"));
                }
                DescribedKind::Sink(topic) => {
                    line(format_args!("{topic:?} [shape=box];"));
                    line(format_args!("{name:?} -> {topic:?};"));
                }
                DescribedKind::Processor(states) => {
                    for state in states {
                        line(format_args!("{state:?} [shape=cylinder];"));
                        line(format_args!("{name:?} -> {state:?} [dir=both, style=dashed];"));
                    }
                }
            }
            for after in &step.after {
                line(format_args!("{name:?} -> {after:?};"));
            }
        }
        out.push_str("}\n");
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repartition_topic_divides_the_topology() {
        let app = Builder::new("app");
        app.stream::<String, String>("in")
            .group_by(|_, value| value.clone())
            .count()
            .named("counts")
            .to_stream()
            .to("out");
        let description = app.describe();
        assert_eq!(description.parts.len(), 2);
        let text = description.to_string();
        for line in [
            "    Sink: KSTREAM-SINK-0000000002 (topic: app-counts-repartition)\n",
            "    Source: KSTREAM-SOURCE-0000000003 (topics: [app-counts-repartition])\n",
            "    Processor: KSTREAM-AGGREGATE-0000000004 (stores: [counts])\n",
        ] {
            assert!(text.contains(line), "{text}");
        }
        let graph = description.graphviz();
        assert!(graph.contains("\"KSTREAM-SINK-0000000002\" -> \"app-counts-repartition\";"), "{graph}");
    }
}
