//! The switch of the planted faults, which `faults.py` adds to the library together with `FAULTS`.
//!
//! `PLANTED=17,20` switches on these two. The file `PLANTED_LOG` gets the number of each fault that would change
//! something. Nothing here allocates or locks, because some tests count allocations, and some fork.

#![allow(unsafe_code)]

use std::ffi::CStr;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};

const UNKNOWN: u8 = 0;
const OFF: u8 = 1;
const ON: u8 = 2;

static STATES: [AtomicU8; FAULTS] = [const { AtomicU8::new(UNKNOWN) }; FAULTS];

pub(crate) fn strikes(fault: u16, would_differ: bool) -> bool {
    if !would_differ {
        return false;
    }
    let state = &STATES[usize::from(fault)];
    if state.load(Relaxed) == UNKNOWN {
        state.store(if is_on(fault) { ON } else { OFF }, Relaxed);
        log(fault);
    }
    state.load(Relaxed) == ON
}

fn variable(name: &CStr) -> Option<&'static CStr> {
    // SAFETY: No test changes the environment of its own process.
    unsafe {
        let value = libc::getenv(name.as_ptr());
        (!value.is_null()).then(|| CStr::from_ptr(value))
    }
}

fn is_on(fault: u16) -> bool {
    let list = variable(c"PLANTED").and_then(|list| list.to_str().ok()).unwrap_or_default();
    list.split(',').any(|number| number.parse() == Ok(fault))
}

fn log(fault: u16) {
    let Some(path) = variable(c"PLANTED_LOG") else { return };
    let bytes = fault.to_ne_bytes();
    // SAFETY: The path ends with a zero, and the length is that of the buffer.
    unsafe {
        let file = libc::open(path.as_ptr(), libc::O_WRONLY | libc::O_APPEND | libc::O_CLOEXEC);
        if file >= 0 {
            libc::write(file, bytes.as_ptr().cast(), bytes.len());
            libc::close(file);
        }
    }
}
