//! The limits, filters and habits of programs. Each function changes or checks the process that calls it.
#![allow(unsafe_code, reason = "the standard library lacks these calls")]

use std::fs::{read_dir, read_link, read_to_string};
use std::time::{Duration, Instant};

use nix::libc::{self, c_long};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub(super) struct Condition {
    pub(super) name: &'static str,
    /// Called before the store is opened.
    pub(super) before: fn(),
    /// Called when all parts run.
    pub(super) started: fn(),
    /// Called when the work is done, and all parts still run.
    pub(super) done: fn(),
    /// Words of the error with which the workload ends.
    pub(super) error: Option<&'static str>,
}

const fn with(name: &'static str, before: fn()) -> Condition {
    Condition { name, before, started: || (), done: || (), error: None }
}

pub(super) const LITTLE_MEMORY: Condition = with("64 MiB of data", || limit(Resource::Data, 64 << 20));

/// `.ci/run` compares all calls under this condition with the set `@system-service`.
pub(super) const CALL_FILTER: Condition = with("a filter that kills", || {
    filter(&[libc::SYS_mincore, libc::SYS_fchown, libc::SYS_socket], libc::SECCOMP_RET_KILL_PROCESS);
});

/// Not in [`ALL`], because it needs the right to lock any amount of memory.
pub(super) const LOCKED_MEMORY: Condition =
    Condition { done: no_segment_is_locked, ..with("locked memory", lock_memory) };

pub(super) const ALL: &[Condition] = &[
    Condition { done: only_handlers_take_signals, ..with("signals", || ()) },
    LITTLE_MEMORY,
    CALL_FILTER,
    with("512 MiB of addresses", || limit_addresses(512 << 20)),
    with("128 descriptors", || limit(Resource::Nofile, 128)),
    with("none of the other resources", || {
        use Resource::{Core, Locks, Memlock, Msgqueue, Nice, Rss, Rtprio, Sigpending};
        for resource in [Core, Locks, Memlock, Msgqueue, Nice, Rss, Rtprio, Sigpending] {
            limit(resource, 0);
        }
        limit(Resource::Stack, 1 << 20);
    }),
    Condition { error: Some("ulimit -f"), ..with("files of 2 MiB", || limit(Resource::Fsize, 2 << 20)) },
    Condition { error: Some("ulimit -f"), ..with("empty files", || limit(Resource::Fsize, 0)) },
    Condition { error: Some("ulimit -u"), ..with("no threads", refuse_threads) },
    with("no inotify, hard links or statx", || {
        refuse(&[libc::SYS_inotify_init1, libc::SYS_linkat, libc::SYS_statx], libc::ENOSYS);
    }),
    Condition {
        done: standard_streams_lead_nowhere,
        ..with("closed standard streams", close_standard_streams)
    },
    Condition { started: enter_deleted_directory, ..with("another working directory", || ()) },
];

pub(super) fn limit_addresses(bytes: u64) {
    // Otherwise glibc reserves 64 MiB for each thread of the program.
    #[cfg(target_env = "gnu")]
    // SAFETY: the call only changes a setting, while no other thread allocates.
    assert_eq!(unsafe { libc::mallopt(libc::M_ARENA_MAX, 1) }, 1);
    limit(Resource::As, bytes);
}

fn limit(resource: Resource, to: u64) {
    setrlimit(resource, Rlimit { current: Some(to), ..getrlimit(resource) }).unwrap();
}

/// Installs a seccomp filter for all threads.
fn filter(calls: &[c_long], action: u32) {
    let step = |code: u32, jf, k| libc::sock_filter { code: code as u16, jt: 0, jf, k };
    let mut steps = vec![step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0)];
    for call in calls {
        steps.extend([step(libc::BPF_JMP | libc::BPF_JEQ, 1, *call as u32), step(libc::BPF_RET, 0, action)]);
    }
    steps.push(step(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW));
    let program = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };
    let (mode, flags) = (libc::SECCOMP_SET_MODE_FILTER, libc::SECCOMP_FILTER_FLAG_TSYNC);
    // SAFETY: the program and its steps exist during the call, which copies them.
    unsafe {
        assert_eq!(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1_usize, 0_usize, 0_usize, 0_usize), 0);
        assert_eq!(libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program), 0);
    }
}

fn refuse(calls: &[c_long], code: i32) {
    filter(calls, libc::SECCOMP_RET_ERRNO | code.cast_unsigned());
}

/// Refuses each change of an owner with `EACCES`, and not with the usual `EPERM`.
pub(super) fn deny_chown() {
    refuse(&[libc::SYS_fchown], libc::EACCES);
}

/// Has the effect of `RLIMIT_NPROC`, which does not apply to root.
pub(super) fn refuse_threads() {
    refuse(&[libc::SYS_clone, libc::SYS_clone3], libc::EAGAIN);
}

fn lock_memory() {
    // SAFETY: the call changes no content of the memory.
    assert_eq!(unsafe { libc::mlockall(libc::MCL_CURRENT | libc::MCL_FUTURE | libc::MCL_ONFAULT) }, 0);
}

fn no_segment_is_locked() {
    for map in read_to_string("/proc/self/smaps").unwrap().split(".log\n").skip(1) {
        assert!(!field(map, "VmFlags:").split(' ').any(|flag| flag == "lo"));
    }
}

fn close_standard_streams() {
    for number in 0..3 {
        // SAFETY: the standard library ignores that these descriptors are closed.
        unsafe { libc::close(number) };
    }
}

fn standard_streams_lead_nowhere() {
    eprintln!("this must not overwrite a file");
    for number in 0..3 {
        assert_eq!(read_link(format!("/proc/self/fd/{number}")).unwrap().to_str(), Some("/dev/null"));
    }
}

fn enter_deleted_directory() {
    let dir = tempfile::tempdir().unwrap();
    std::env::set_current_dir(dir.path()).unwrap();
}

pub(super) fn field<'t>(text: &'t str, name: &str) -> &'t str {
    text.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim()
}

fn only_handlers_take_signals() {
    // A thread has no name when it has just been started, and no mask of its own while it starts another one.
    let began = Instant::now();
    while check_signal_masks() < 10 {
        assert!(began.elapsed() < Duration::from_secs(60), "too few threads were found");
    }
}

/// Returns the number of threads that were checked.
fn check_signal_masks() -> usize {
    let blocks = |status: &str, signal: i32| {
        u64::from_str_radix(field(status, "SigBlk:"), 16).unwrap() >> (signal - 1) & 1 == 1
    };
    assert!(!blocks(&read_to_string("/proc/thread-self/status").unwrap(), libc::SIGTERM));
    let threads = read_dir("/proc/self/task").unwrap();
    let mut checked = 0;
    for status in threads.filter_map(|thread| read_to_string(thread.ok()?.path().join("status")).ok()) {
        // The C library blocks all signals while a thread starts another one, or ends. An ended one has no mask.
        let has_own_mask = !blocks(&status, libc::SIGSEGV) && field(&status, "Threads:") != "0";
        if let Some(name) = field(&status, "Name:").strip_prefix("logstead-").filter(|_| has_own_mask) {
            let runs_handlers = name.starts_with("pool") || name.starts_with("stream");
            assert_eq!(blocks(&status, libc::SIGTERM), !runs_handlers, "{name}");
            checked += 1;
        }
    }
    checked
}
