//! Deletes what an application has stored.

use super::NameGuard;
use super::progress::{self, Description, Progress};
use super::topics::changelog_name;
use crate::base::types::TopicRole;
use crate::{ErrorKind, Result, Store, Topic};

/// Deletes the tables, clocks, timers and committed offsets of an application. At its next start it processes its
/// topics from their oldest records. Results that it has written stay, and are written again.
///
/// Call this if a start returns [`ErrorKind::AppChanged`]. Two things are deleted only by the next start: the rows in a
/// [`StateStore`](crate::stream::StateStore) of the program, and the changelogs of an application that has not stored a
/// description of its tables. Only the names of such changelogs identify their owner.
///
/// It deletes the consumer group of this name, even if other consumers have used that group.
///
/// ```
/// use logstead::stream::{self, Builder};
/// use logstead::{Store, TopicConfig};
///
/// let store = Store::in_memory()?;
/// store.create_topic("orders", TopicConfig::default())?;
/// let app = Builder::new("sales");
/// app.stream::<String, String>("orders").group_by_key().count().named("totals");
/// app.start(&store)?.stop()?;
///
/// stream::reset(&store, "sales")?;
/// assert!(store.topic("sales-totals-changelog").is_err());
/// # Ok::<(), logstead::Error>(())
/// ```
///
/// # Errors
/// Returns [`ErrorKind::AppRuns`] if the application runs. It is no error if it has never run. After any other error,
/// and after a crash, call this again. It does not end an [`ErrorKind::OffsetsDamaged`]: commit the first offsets of
/// the inputs with [`Group::commit_offsets`](crate::Group::commit_offsets) afterwards.
pub fn reset(store: &Store, name: &str) -> Result<()> {
    // The guard keeps the application from starting meanwhile.
    let _name = NameGuard::take(store, name)?;
    let progress = store.find_topic(&progress::topic_name(name))?;
    if let Some(own) = progress.filter(|topic| topic.settings().is_of_program()) {
        let why = "the program has created it, and no application has used it; delete it yourself, if it is not needed";
        return Err(ErrorKind::InvalidTopic { topic: own.name().to_owned(), why }.into());
    }
    // The offsets are deleted first. If the reset is interrupted after that, the next start finds rows without offsets,
    // and refuses to use them.
    match store.group(name).delete() {
        Err(error) if matches!(error.kind(), ErrorKind::UnknownGroup { .. }) => {}
        deleted => deleted?,
    }
    let description = match Progress::read(store, name) {
        Ok(progress) => progress.description.unwrap_or_default(),
        // Damaged progress, or progress in an unknown format, must not prevent a reset.
        Err(error) if error.is_corrupt() || matches!(error.kind(), ErrorKind::AppChanged { .. }) => {
            Description::default()
        }
        Err(error) => return Err(error),
    };
    // Delete the changelogs of the described tables, the repartition topics that still have records, and last the topic
    // with the application's progress.
    let changelogs = description.names().map(|state| changelog_name(name, state));
    for topic in changelogs.chain(description.leftovers.clone()).chain([progress::topic_name(name)]) {
        if store.find_topic(&topic)?.is_some() {
            store.delete_topic(&topic)?;
        }
    }

    // Further topics with names that fit this application may belong to the user or to another application, so they
    // stay. But a start that finds no description assumes that each changelog belongs to the table with its name, and
    // uses its rows. So if such topics remain, store an empty description.
    let roles = [TopicRole::Changelog, TopicRole::Repartition, TopicRole::ForeignKeyJoin];
    let may_be_own = |topic: &Topic| roles.iter().any(|role| role.fits_for(topic.name(), name));
    let remaining_topics: Vec<Topic> = store.topics().into_iter().filter(may_be_own).collect();
    if remaining_topics.is_empty() {
        return Ok(());
    }
    let encrypted = remaining_topics.iter().any(|topic| topic.config().get_encrypted());
    Description::default().write(store, &progress::open(store, name, encrypted)?)
}
