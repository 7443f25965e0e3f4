//! Opens a partition's log. Recovery examines the directory, and a read-only log starts to follow its writer.

use super::append::jittered_segment_ms;
use super::encryption::Encryption;
use super::ends::Ends;
use super::flush::group_commit::Flush;
use super::flush::unsynced::Unsynced;
use super::follower::{Follow, while_moving};
use super::producers::Producers;
use super::records::Source;
use super::recovery::open::{OpenHints, Opening};
use super::segments::Segments;
use super::settings::Settings;
use super::{Context, Log, RecoveryEvent, Tail, compact};
use crate::config::TopicConfig;
use crate::error::{ErrorKind, Result};
use crate::metrics::{SyncCounter, TrafficCounter};
use crate::sync::{Arc, AtomicBool, Bells, Condvar, Mutex, OnceLock, Rank};
use crate::types::{Durability, Offset, TopicName};

impl Log {
    /// Opens the partition in `dir`. Also returns what recovery has found and done.
    pub(crate) fn open(
        context: &Arc<Context>,
        topic: &TopicName,
        partition: i32,
        config: Arc<TopicConfig>,
        hints: OpenHints,
        bells: Arc<Bells>,
    ) -> Result<(Arc<Log>, Vec<RecoveryEvent>)> {
        let open = || Log::open_once(context, topic, partition, &config, hints.clone(), Arc::clone(&bells));
        while_moving(context, open)
    }

    pub(super) fn open_once(
        context: &Arc<Context>,
        topic: &TopicName,
        partition: i32,
        config: &Arc<TopicConfig>,
        hints: OpenHints,
        bells: Arc<Bells>,
    ) -> Result<(Arc<Log>, Vec<RecoveryEvent>)> {
        let (pins, instance) = context.pins.add();
        let mut opening = Opening::new(context, topic, partition, config, hints, &pins)?;
        let (segments, next_offset) = opening.segments()?;
        if let Some(name) = &opening.in_flux {
            return Err(opening.in_motion(name));
        }
        let log_start = opening.log_start(&segments);
        let leader_epoch = opening.leader_epoch();
        let producers = opening.producers(&segments, log_start, next_offset)?;
        let Opening { dir, hints, events, slot, cleaned, proven, has_markers, .. } = opening;
        let Some(active) = segments.last().map(Arc::clone) else {
            return Err(ErrorKind::Damaged {
                topic: topic.to_string(),
                partition,
                why: "it has no segment file".to_owned(),
            }
            .into());
        };
        let (segments, ends) =
            (Arc::new(Segments::new(segments)), Arc::new(Ends::new(log_start, next_offset)));
        let log = Arc::new(Log {
            context: Arc::clone(context),
            topic: topic.clone(),
            partition,
            contiguous: hints.contiguous,
            leader_epoch,
            tail: Mutex::ranked(
                Rank::LogEnd,
                Tail {
                    active: Arc::clone(&active),
                    next_offset,
                    config: Arc::clone(config),
                    segment_ms: config.segment_ms,
                    fill: active.fill(),
                    rolling: false,
                },
            ),
            rolled: Condvar::new(),
            file_names: Mutex::ranked(Rank::FileNames, ()),
            producers: Producers::new(context, &dir, hints.contiguous, &segments, &ends, producers),
            segments,
            ends,
            written: TrafficCounter::default(),
            deleted: TrafficCounter::default(),
            missed: Default::default(),
            syncs: SyncCounter::default(),
            unsynced: Unsynced::default(),
            flush: Flush::default(),
            committed_file: OnceLock::new(),
            failure: OnceLock::new(),
            closed: AtomicBool::new(false),
            lacks_index: AtomicBool::new(false),
            follow: context.read_only.then(Box::<Follow>::default),
            compaction: compact::State::new(cleaned, hints.cleaned_to),
            bells,
            source: Arc::new(Source {
                topic: topic.shared(),
                partition,
                instance,
                pins,
                read: TrafficCounter::default(),
            }),
            settings: Settings::new(config),
            // A reader cannot know whether its writer has crashed.
            durable_when_opened: if context.read_only { Offset::MAX } else { proven },
            keys: OnceLock::new(),
            encryption: config
                .encrypted
                .then(|| Box::new(Encryption::new(&context.keyring, topic, partition))),
            dir,
        });
        if has_markers && !hints.clean && !context.read_only {
            log.producers.recover_aborted()?;
        }
        if config.durability == Durability::Disk && !context.read_only {
            log.open_committed_file();
            // Written at once, for readers in other processes.
            log.note_committed(&active, active.written(), next_offset);
        } else if slot.is_some() && !context.read_only {
            // The topic was a `Disk` one before, and a crash came before this file was cleared.
            log.open_committed_file();
            log.cease_to_tell();
        }
        let jittered = jittered_segment_ms(config);
        log.tail.lock().segment_ms = jittered;
        Follow::begin(&log)?;
        if !context.read_only && config.index.is_on() {
            context.upkeep.tell_index_news();
        }
        let mut events = events;
        if !log.contiguous && !context.read_only {
            // These transactions belong to producers of a broker, which cannot continue here.
            let open = log.producers.open_transactions()?.into_iter();
            events.extend(open.map(|(producer_id, first_offset)| RecoveryEvent::OpenTransaction {
                producer_id,
                first_offset,
            }));
        }
        Ok((log, events))
    }
}
