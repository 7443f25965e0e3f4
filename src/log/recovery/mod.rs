//! Recovery of a partition: determines where its log starts and ends, and cleans up after a crash.
//!
//! Small files tell recovery what it may trust. `FORMAT.md` has their content, and this table says why each is
//! needed. (K) is a file of Kafka, which a broker needs, and which has no checksum unless it is a snapshot.
//!
//! | question | file | needed for |
//! |---|---|---|
//! | How far is a log durable? | `recovery-point-offset-checkpoint` (K) | `PageCache` topics, which have nothing else |
//! | | `logstead-committed`, bytes 0 to 23 | readers in other processes; telling corruption from a torn write |
//! | | `logstead-committed`, bytes 24 to 59: the last stop | noticing that the last segment was replaced |
//! | | `logstead-journal` | one sync for many partitions |
//! | Is a recovery needed? | `.kafka_cleanshutdown` (K) | a fast start |
//! | | `logstead-committed`, bytes 60 to 63 | a fast start with more than 64 partitions |
//! | | `.logstead-recovering` | readers during a recovery |
//! | Which producers does a log have? | `<offset>.snapshot` (K) | producers whose segments were deleted |
//! | | `logstead-restart` | a fast start with a segment above 4 MiB |
//! | Where does it start? | `log-start-offset-checkpoint` (K), `leader-epoch-checkpoint` (K) | confirming each other |
//! | | `logstead-start` | a start inside a segment, or after offsets without records |
//! | How far is it compacted? | `cleaner-offset-checkpoint` (K) | the start of the next compaction |
//! | | `logstead-cleaned`, `seg-<base>.sum` | telling gaps from corruption; completing an exchange of segments |
//! | | `logstead-progress` | continuing an interrupted compaction |
//! | Which topics exist? | `logstead-topics` | their settings |
//! | | `logstead-settings` | surviving the loss of `logstead-topics` |
//! | Which producers have names? | `logstead-producers` | their ids |
//! | | `logstead-names` | surviving the loss of `logstead-producers` |

mod apply_start;
pub(crate) mod bounds;
pub(super) mod classify;
mod compacted;
pub(super) mod open;
pub(crate) mod start;
mod survey;
pub(crate) mod unchanged;
