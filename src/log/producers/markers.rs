//! Writes the markers that end transactions.

use crate::base::error::{Error, Result};
use crate::base::sync::Arc;
use crate::base::types::Offset;
use crate::format::record::{BatchBuilder, BatchFields, Compression, ControlType, Sealed};
use crate::log::{Log, LogEnv};

/// The size of a marker.
const MARKER_BYTES: usize = 78;

/// Markers that were written to a log. Readers do not see the outcome before [`publish_outcomes`] is called.
pub(crate) struct Markers {
    pub(crate) log: Arc<Log>,
    pub(in crate::log) offsets: Vec<Offset>,
    /// The end of the last marker, or the reason why not all were written.
    pub(crate) end: Result<Offset>,
}

impl Markers {
    /// Ends the transactions of these producers (ids and epochs), with one write if possible, and publishes the outcome
    /// to readers. Returns the end of the last marker.
    ///
    /// The outcome must be final: readers see it at once, although a crash may still remove the markers. Then
    /// the same ones have to be written again.
    pub(crate) fn append(
        log: &Arc<Log>,
        producers: &[(i64, i16)],
        kind: ControlType,
        coordinator_epoch: i32,
    ) -> Result<Offset> {
        let markers = [Markers::write(log, producers, kind, coordinator_epoch)?];
        publish_outcomes(&markers);
        let [markers] = markers;
        markers.end
    }

    /// Appends a commit or abort marker for each of these producers (ids and epochs). Readers still treat the
    /// transactions as open until the result is passed to `publish_outcomes`. An error of the append is returned in the
    /// field `end` of the result.
    pub(crate) fn write(
        log: &Arc<Log>,
        producers: &[(i64, i16)],
        kind: ControlType,
        coordinator_epoch: i32,
    ) -> Result<Markers> {
        let now_ms = log.env.clock.now_ms();
        let marker = |producer: &(i64, i16)| marker(*producer, kind, coordinator_epoch, now_ms);
        let mut markers = producers.iter().map(marker).collect::<Result<Vec<_>>>()?;
        let mut end = 0;
        let appended = log.append_without_notifying(&mut markers, &mut end);
        // After an error, only the markers below `end` are in the log.
        let offsets = markers.iter().map(|marker| marker.header().base_offset).filter(|at| *at < end);
        Ok(Markers { log: Arc::clone(log), offsets: offsets.collect(), end: appended.map(|()| end) })
    }
}

/// Returns a marker that has no offset yet.
pub(crate) fn marker(
    (producer_id, producer_epoch): (i64, i16),
    kind: ControlType,
    coordinator_epoch: i32,
    now_ms: i64,
) -> Result<Sealed> {
    let mut builder = BatchBuilder::new(MARKER_BYTES);
    builder.set_fields(BatchFields {
        producer_id,
        producer_epoch,
        transactional: true,
        control: true,
        ..BatchFields::default()
    });
    builder.push_end_marker(now_ms, kind, coordinator_epoch).map_err(Error::from)?;
    let level = None;
    let mut scratch = Vec::new();
    Ok(builder.seal(Compression::None, level, &mut scratch)?)
}

/// Publishes the outcomes of the transactions to which these markers belong, atomically in all partitions. The outcomes
/// must be final, although a crash may still remove the markers.
pub(crate) fn publish_outcomes(markers: &[Markers]) {
    if let Some(first) = markers.first() {
        publish_commits(&first.log.env, [], markers);
    }
}

/// Lets readers see, in one atomic step, the end of two kinds of transactions: those that `markers` have committed or
/// aborted, and those of `producers` (ids and epochs). The latter count as committed in all their partitions, even
/// where no marker is written yet. Then wakes the readers of the logs in `markers`.
pub(crate) fn publish_commits(
    env: &LogEnv,
    producers: impl IntoIterator<Item = (i64, i16)>,
    markers: &[Markers],
) {
    {
        let _frozen = env.freeze_clock();
        let publish_markers = || {
            for markers in markers {
                markers.log.producers.publish_outcomes(&markers.offsets);
            }
        };
        env.producers.outcomes.publish(producers, publish_markers);
    }
    for markers in markers {
        let has_appended = !markers.offsets.is_empty();
        markers.log.notify_appended(has_appended);
    }
}
