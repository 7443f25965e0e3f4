//! The locks and atomics that the crate uses.
//!
//! With `--cfg logstead_shuttle` they are those of shuttle, which runs a test under many schedules and
//! reports those that end in a deadlock: see `src/store/schedules.rs`. Debug builds check the order in which
//! a thread takes locks: see [`Rank`].
//!
//! No code of the user runs while a lock is held, and no value of the user is dropped then. This concerns delivery
//! hooks, partitioners, assignors, listeners, handlers, clocks and wakers. `callback` keeps such code from waiting for
//! its own thread.

pub(crate) mod atomic64;
mod background;
mod broadcast;
pub(crate) mod callback;
mod changes;
pub(crate) mod in_flight;
mod locks;
mod notify;
mod oneshot;
mod order;
mod parallel;
mod process;
mod spawn;
mod thread_pool;
mod timer;
mod turn;
#[cfg(logstead_shuttle)]
mod under_shuttle;
mod user_clock;
mod weak_list;

pub(crate) use background::{Background, TaskQueue};
pub(crate) use broadcast::Broadcast;
pub(crate) use changes::{ChangeFlag, ChangeFlags};
pub(crate) use locks::{Condvar, Mutex, MutexGuard, RwLock};
pub(crate) use notify::{Notify, Waiters};
pub(crate) use oneshot::Oneshot;
pub(crate) use order::Rank;
#[cfg(all(test, debug_assertions))]
pub(crate) use order::locks_taken_by;
pub(crate) use parallel::in_parallel;
pub(crate) use process::{OpenStore, Process};
pub(crate) use spawn::{spawn, spawn_for_handler};
pub(crate) use std::sync::{Arc, Weak};
pub(crate) use thread_pool::{Call, Task, ThreadPool};
pub(crate) use timer::TaskWaker;
pub(crate) use turn::{OwnedTurn, Turn, TurnGuard};
pub(crate) use user_clock::UserClock;
pub(crate) use weak_list::WeakList;

#[cfg(not(logstead_shuttle))]
pub(crate) use atomic64::{AtomicI64, AtomicU64};
#[cfg(not(logstead_shuttle))]
pub(crate) use std::sync::OnceLock;
#[cfg(not(logstead_shuttle))]
pub(crate) use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
#[cfg(not(logstead_shuttle))]
pub(crate) use std::thread_local;

#[cfg(logstead_shuttle)]
pub(crate) use shuttle::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, AtomicUsize, Ordering};
#[cfg(logstead_shuttle)]
pub(crate) use shuttle::thread_local;
#[cfg(logstead_shuttle)]
pub(crate) use under_shuttle::OnceLock;
