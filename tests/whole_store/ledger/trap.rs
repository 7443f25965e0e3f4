//! Lets the process or the machine die inside a call.
//!
//! The trap takes a snapshot of the disk at the crash point. The call completes, and the model discards its result.

use std::sync::{Arc, Mutex};

use logstead::testing::{FaultOp, SimDisk};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Crash {
    Kill,
    PowerCut { seed: u64 },
}

impl Crash {
    pub(super) fn remains_of(self, disk: &SimDisk) -> SimDisk {
        match self {
            Crash::Kill => disk.kill(),
            Crash::PowerCut { seed } => disk.crash(seed),
        }
    }
}

#[derive(Default)]
enum State {
    #[default]
    Idle,
    Set {
        crash: Crash,
        disk: SimDisk,
        changes_left: usize,
    },
    Sprung {
        crash: Crash,
        remains: SimDisk,
    },
}

impl State {
    fn count_change(&mut self) {
        match self {
            State::Set { crash, disk, changes_left: 0 } => {
                *self = State::Sprung { crash: *crash, remains: crash.remains_of(disk) };
            }
            State::Set { changes_left, .. } => *changes_left -= 1,
            State::Idle | State::Sprung { .. } => {}
        }
    }
}

#[derive(Default)]
pub(super) struct Trap(Arc<Mutex<State>>);

impl Trap {
    /// Returns a trap that springs after so many changes or syncs, unless it is dropped before.
    pub(super) fn set(disk: &SimDisk, crash: Crash, changes_left: usize) -> Trap {
        let state = Arc::new(Mutex::new(State::Set { crash, disk: disk.clone(), changes_left }));
        let observed = Arc::downgrade(&state);
        disk.observe(move |op| {
            if let Some(state) = observed.upgrade()
                && !matches!(op, FaultOp::Read | FaultOp::Open)
            {
                state.lock().unwrap().count_change();
            }
        });
        Trap(state)
    }

    pub(super) fn is_idle(&self) -> bool {
        matches!(*self.0.lock().unwrap(), State::Idle)
    }

    /// Returns the disk that the crash has left, once the trap has sprung.
    pub(super) fn remains(&self) -> Option<(Crash, SimDisk)> {
        match &*self.0.lock().unwrap() {
            State::Sprung { crash, remains } => Some((*crash, remains.clone())),
            State::Idle | State::Set { .. } => None,
        }
    }
}
