//! Prepares the machine for a step, and describes it.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::step::Cache;

/// How long a step waits at most for an idle machine, and how long the machine must have been idle.
const QUIET_WAIT_MAX: Duration = Duration::from_millis(500);
const QUIET: Duration = Duration::from_millis(50);
/// Up to this share of one processor may be in use on an idle machine.
const QUIET_BUSY_MAX: f64 = 0.2;

/// At least as much as a step can bring into the page cache.
const TOUCHED_BYTES: usize = 512 << 20;

/// Prepares the machine so that every step starts under the same conditions. Earlier writes are synced. Free
/// memory was used a moment ago, because in a virtual machine the first use of a page takes much longer while
/// the host provides it. And no other program is running: returns whether that was achieved.
pub fn settle(root: &Path, cache: Cache) -> bool {
    let synced = Command::new("sync").arg("--file-system").arg(root).status().unwrap();
    assert!(synced.success(), "sync failed");
    if cache != Cache::AsIs {
        touch(&root.join("touched"), cache == Cache::Evicted);
    }
    let start = Instant::now();
    while start.elapsed() < QUIET_WAIT_MAX {
        let (before, all_before) = processor_ticks();
        std::thread::sleep(QUIET);
        let (after, all_after) = processor_ticks();
        let processors = std::thread::available_parallelism().unwrap().get() as f64;
        let busy = (after - before) as f64 / (all_after - all_before).max(1) as f64 * processors;
        if busy <= QUIET_BUSY_MAX {
            return true;
        }
    }
    false
}

/// Fills the page cache with a temporary file, and with `sync` also the cache of the device.
fn touch(path: &Path, sync: bool) {
    let mut file = File::create(path).unwrap();
    // The host could store pages of zeros without using memory, so the bytes are not zero.
    let noise: Vec<u8> = (0..1_u32 << 20).map(|i| (i.wrapping_mul(0x9e37_79b1) >> 24) as u8).collect();
    for _ in 0..TOUCHED_BYTES / noise.len() {
        file.write_all(&noise).unwrap();
    }
    if sync {
        file.sync_data().unwrap();
    }
    std::fs::remove_file(path).unwrap();
}

/// The ticks of all processors: those in use or taken by the host, and all.
fn processor_ticks() -> (u64, u64) {
    let stat = std::fs::read_to_string("/proc/stat").unwrap();
    let ticks = stat.lines().next().unwrap().split_whitespace().skip(1).take(8);
    let ticks: Vec<u64> = ticks.map(|ticks| ticks.parse().unwrap()).collect();
    let all = ticks.iter().sum();
    // The fourth number is idle time, and the fifth is waiting for the disk.
    (all - ticks[3] - ticks[4], all)
}

/// Returns a sentence about the processor, the memory and the file system of a directory.
pub fn describe(home: &Path) -> String {
    let field = |text: &str, name: &str| {
        let line = text.lines().find(|line| line.starts_with(name)).unwrap_or_default();
        line.split(':').nth(1).unwrap_or("unknown").trim().to_owned()
    };
    let cpu = read("/proc/cpuinfo");
    let cores = cpu.lines().filter(|line| line.starts_with("processor")).count();
    let family = format!("family {} model {}", field(&cpu, "cpu family"), field(&cpu, "model\t"));
    let has_vaes = field(&cpu, "flags").split(' ').any(|flag| flag == "vaes");
    let memory_kib: u64 = field(&read("/proc/meminfo"), "MemTotal").trim_end_matches(" kB").parse().unwrap();
    format!(
        "The machine has {cores} cores of an {} ({family}, {} VAES), {} GiB of memory, Linux {}, and {}.",
        field(&cpu, "model name"),
        if has_vaes { "with" } else { "without" },
        memory_kib.div_ceil(1 << 20),
        read("/proc/sys/kernel/osrelease").split('-').next().unwrap_or_default().trim(),
        file_system(home),
    )
}

/// Returns the kind and the options of the file system of a directory.
pub fn file_system(dir: &Path) -> String {
    let mounts = read("/proc/mounts");
    let dir = dir.canonicalize().unwrap_or_default();
    let point =
        |line: &&str| line.split(' ').nth(1).filter(|point| dir.starts_with(point)).map_or(0, str::len);
    let mount = mounts.lines().filter(|line| point(line) > 0).max_by_key(point).unwrap_or_default();
    let [device, kind, options] = [0, 2, 3].map(|at| mount.split(' ').nth(at).unwrap_or("unknown"));
    // The length of a file that grows is synced through the journal, which takes as long as syncing the data.
    // The journal has the kernel's name of the device, to which a name in /dev/mapper is a link.
    let device = Path::new(device).canonicalize().unwrap_or_else(|_| device.into());
    let device = device.file_name().unwrap_or_default().to_string_lossy();
    let has_journal = std::fs::read_dir("/proc/fs/jbd2").into_iter().flatten().flatten().any(|entry| {
        entry.file_name().to_string_lossy().rsplit_once('-').is_some_and(|(journal, _)| journal == device)
    });
    let journal = match kind == "ext4" {
        true if has_journal => " with a journal",
        true => " without a journal",
        false => "",
    };
    format!("{kind}{journal}, mounted with `{options}`")
}

fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}
