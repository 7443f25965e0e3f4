//! The states that a power loss can leave: any of the unsynced changes may be lost, torn, reordered or replaced by
//! garbage.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};

use super::SimDisk;
use super::image::PAGE;
use super::state::{Child, DirNode, DiskState, FileNode, FileOp, NameOp, Names, ROOT};
use crate::base::sync::Arc;

const SECTOR: u64 = 512;

/// If there are at most this many unsynced operations, every subset of them is tried.
const EXHAUSTIVE_MAX: usize = 6;

/// How many random plans are tried in addition to the systematic ones.
const RANDOM_PLANS: u64 = 64;

/// A disk between two operations. It can produce the disks that a power loss at that moment can leave.
#[doc(alias = "power loss")]
#[derive(Clone)]
pub struct CrashPoint {
    pub(super) op: u64,
    pub(super) state: DiskState,
}

/// The effect of a power loss on one unsynced operation. The first two variants apply to any operation, and the others
/// only to writes.
#[derive(Clone, Copy, Debug)]
enum CrashEffect {
    Keep,
    Lose,
    /// `Head` keeps only this many bytes at the start; `Tail` keeps only the bytes after them.
    Head(usize),
    Tail(usize),
    /// Only some of the sectors are written.
    Sectors(u64),
    /// `Zeros`: the file grows, but its new part is zero. `Garbage`: other bytes are written.
    Zeros,
    Garbage(u64),
}

/// Assigns a [`CrashEffect`] to each unsynced operation. Operations are numbered from the oldest.
#[derive(Clone, Copy, Debug)]
enum CrashPlan {
    /// The operations whose bits are set are kept.
    Mask(u64),
    /// This many of the oldest operations are kept.
    Prefix(usize),
    /// Only this operation is lost.
    AllBut(usize),
    /// Earlier operations are kept, the one with the number `op_index` has the given effect, and later ones are all
    /// kept or all lost.
    One { op_index: usize, effect: CrashEffect, keeps_later: bool },
    /// Each effect is chosen at random, with this seed.
    Random(u64),
}

/// A pending operation of a file or directory. `seq` is its number among all operations of the disk.
#[derive(Clone, Copy)]
struct UnsyncedOp {
    seq: u64,
    node: Child,
    /// Its index in the pending operations of its file or directory.
    index: usize,
}

#[cfg(any(test, feature = "testing"))]
impl CrashPoint {
    /// Returns the number of operations before this moment that changed or synced something.
    pub fn op(&self) -> u64 {
        self.op
    }

    /// Returns the disk after the death of the process at this moment; see [`SimDisk::kill`].
    pub fn killed(&self, seed: u64) -> SimDisk {
        SimDisk::of(self.state.killed(), mix(seed, self.op))
    }

    /// Returns different disks that a power loss at this moment can leave, at most `limit`. The first one has lost
    /// everything that was not synced, and the second one has kept all of it. If few operations are unsynced, every
    /// subset of them is included; otherwise `seed` selects some.
    pub fn states(&self, limit: usize, seed: u64) -> impl Iterator<Item = SimDisk> {
        let unsynced_ops = self.unsynced_ops();
        let mut plans = self.plans(&unsynced_ops, seed).into_iter();
        let mut seen = HashSet::new();
        let mut yielded = 0;
        std::iter::from_fn(move || {
            while yielded < limit {
                let state = self.apply_plan(&unsynced_ops, plans.next()?);
                // Different plans can leave the same disk, which is returned only once.
                if seen.insert(self.hash(&state)) {
                    yielded += 1;
                    return Some(SimDisk::of(state, mix(seed ^ self.op, yielded as u64)));
                }
            }
            None
        })
    }

    /// Returns one of the states, chosen by `seed`.
    pub(super) fn any(&self, seed: u64) -> SimDisk {
        let unsynced_ops = self.unsynced_ops();
        // Of 8 seeds, one loses everything, one keeps everything, two keep the oldest operations, and four get random
        // effects.
        let plan = match mix(seed, 0) % 8 {
            0 => CrashPlan::Prefix(0),
            1 => CrashPlan::Prefix(unsynced_ops.len()),
            2 | 3 => CrashPlan::Prefix(mix(seed, 1) as usize % (unsynced_ops.len() + 1)),
            _ => CrashPlan::Random(seed),
        };
        SimDisk::of(self.apply_plan(&unsynced_ops, plan), mix(seed, 2))
    }

    /// Returns all unsynced operations that can make a difference, oldest first. Those of a file that can have no name
    /// after a crash are left out.
    fn unsynced_ops(&self) -> Vec<UnsyncedOp> {
        // The files and directories that have a durable name or may get one.
        let mut reachable = BTreeSet::new();
        for dir in self.state.dirs.values() {
            reachable.extend(dir.durable.values().copied());
            reachable.extend(dir.pending.iter().filter_map(|(_, op)| match op {
                NameOp::Link { child, .. } | NameOp::Rename { child, .. } => Some(*child),
                NameOp::Unlink { .. } => None,
            }));
        }
        let mut unsynced_ops = Vec::new();
        for (id, dir) in &self.state.dirs {
            let node = Child::Dir(*id);
            unsynced_ops.extend(dir.pending.iter().enumerate().map(|(index, (seq, _))| UnsyncedOp {
                seq: *seq,
                node,
                index,
            }));
        }
        for (id, file) in &self.state.files {
            let node = Child::File(*id);
            if reachable.contains(&node) {
                unsynced_ops.extend(file.pending.iter().enumerate().map(|(index, (seq, _))| UnsyncedOp {
                    seq: *seq,
                    node,
                    index,
                }));
            }
        }
        unsynced_ops.sort_by_key(|op| (op.seq, op.index));
        unsynced_ops
    }

    /// Returns the position and the length if the operation is a write of at least one byte.
    fn write_range(&self, op: &UnsyncedOp) -> Option<(u64, usize)> {
        let Child::File(id) = op.node else { return None };
        match &self.state.files.get(&id)?.pending.get(op.index)?.1 {
            FileOp::Write { position, bytes } if !bytes.is_empty() => Some((*position, bytes.len())),
            _ => None,
        }
    }

    /// Returns the plans to try: first "lose all" and "keep all", then in random order subsets of the operations, each
    /// way to tear or corrupt each write, and random plans.
    fn plans(&self, unsynced_ops: &[UnsyncedOp], seed: u64) -> Vec<CrashPlan> {
        let op_count = unsynced_ops.len();
        let mut plans = vec![CrashPlan::Prefix(0), CrashPlan::Prefix(op_count)];
        if op_count <= EXHAUSTIVE_MAX {
            plans.extend((0..1u64 << op_count).map(CrashPlan::Mask));
        } else {
            plans.extend((1..op_count).map(CrashPlan::Prefix));
            plans.extend((0..op_count).map(CrashPlan::AllBut));
        }
        for (op_index, op) in unsynced_ops.iter().enumerate() {
            let Some((position, len)) = self.write_range(op) else { continue };
            let salt = mix(seed, op_index as u64);
            // The lowest bit of its seed selects the kind of garbage, so both kinds are tried.
            let mut effects = vec![
                CrashEffect::Zeros,
                CrashEffect::Garbage(salt),
                CrashEffect::Garbage(salt ^ 1),
                CrashEffect::Sectors(salt),
            ];
            for tear_at in tear_positions(position, len) {
                effects.extend([CrashEffect::Head(tear_at), CrashEffect::Tail(tear_at)]);
            }
            for effect in effects {
                plans.push(CrashPlan::One { op_index, effect, keeps_later: false });
                if op_index + 1 < op_count {
                    plans.push(CrashPlan::One { op_index, effect, keeps_later: true });
                }
            }
        }
        if op_count > 1 {
            plans.extend((0..RANDOM_PLANS).map(|i| CrashPlan::Random(mix(seed, i))));
        }
        // The plans are shuffled, so that a limited number of them includes all kinds. The first two keep their places.
        for i in (3..plans.len()).rev() {
            let j = 2 + mix(seed, i as u64) as usize % (i - 1);
            plans.swap(i, j);
        }
        plans
    }

    /// Returns the effect that `plan` assigns to operation `i`.
    fn effect(&self, unsynced_ops: &[UnsyncedOp], i: usize, plan: CrashPlan) -> CrashEffect {
        let keep = |keep| if keep { CrashEffect::Keep } else { CrashEffect::Lose };
        match plan {
            CrashPlan::Mask(mask) => keep(mask >> i & 1 == 1),
            CrashPlan::Prefix(n) => keep(i < n),
            CrashPlan::AllBut(lost_index) => keep(i != lost_index),
            CrashPlan::One { op_index, effect, .. } if i == op_index => effect,
            CrashPlan::One { op_index, keeps_later, .. } => keep(keeps_later || i < op_index),
            CrashPlan::Random(seed) => self.random_effect(&unsynced_ops[i], i, seed),
        }
    }

    /// Chooses the effect on `op`, the unsynced operation number `i`, pseudo-randomly from `seed`.
    fn random_effect(&self, op: &UnsyncedOp, i: usize, seed: u64) -> CrashEffect {
        let random = mix(seed, i as u64);
        let case = random % 16;
        // Of 16 cases, 7 keep the operation. For a write, 3 corrupt it and 3 tear it. All others lose it.
        match (case, self.write_range(op)) {
            (0..7, _) => CrashEffect::Keep,
            (10, Some(_)) => CrashEffect::Zeros,
            (11, Some(_)) => CrashEffect::Garbage(random),
            (12, Some(_)) => CrashEffect::Sectors(random),
            (13.., Some((position, len))) => {
                let tears = tear_positions(position, len);
                if tears.is_empty() {
                    return CrashEffect::Lose;
                }
                let tear = tears[mix(seed, u64::MAX) as usize % tears.len()];
                if case.is_multiple_of(2) { CrashEffect::Head(tear) } else { CrashEffect::Tail(tear) }
            }
            _ => CrashEffect::Lose,
        }
    }

    /// Returns the disk that is left if every operation has the effect that the plan assigns to it.
    fn apply_plan(&self, unsynced_ops: &[UnsyncedOp], plan: CrashPlan) -> DiskState {
        let effects = self.effects_by_node(unsynced_ops, plan);
        // Rebuild the tree from the root, so that files and directories that have lost their names disappear.
        let mut files = BTreeMap::new();
        let mut dirs = BTreeMap::new();
        let mut todo = vec![ROOT];
        while let Some(id) = todo.pop() {
            let Some(dir) = self.state.dirs.get(&id) else { continue };
            let names = names_after_crash(dir, effects.get(&Child::Dir(id)).map_or(&[], Vec::as_slice));
            for child in names.values() {
                match child {
                    Child::Dir(id) => todo.push(*id),
                    Child::File(id) => {
                        let Some(file) = self.state.files.get(id) else { continue };
                        let effects = effects.get(child).map_or(&[][..], Vec::as_slice);
                        // A file with several names is built once. Each name that has survived counts as a link.
                        let survivor =
                            files.entry(*id).or_insert_with(|| Arc::new(file_after_crash(file, effects)));
                        Arc::make_mut(survivor).links += 1;
                    }
                }
            }
            dirs.insert(id, Arc::new(DirNode { now: names.clone(), durable: names, pending: Vec::new() }));
        }
        self.state.after_power_cut(files, dirs)
    }

    /// Returns for each file and directory the effects that `plan` assigns to its pending operations, in their order.
    fn effects_by_node(
        &self,
        unsynced_ops: &[UnsyncedOp],
        plan: CrashPlan,
    ) -> BTreeMap<Child, Vec<CrashEffect>> {
        let mut effects: BTreeMap<Child, Vec<CrashEffect>> = BTreeMap::new();
        for (i, op) in unsynced_ops.iter().enumerate() {
            let node_effects = effects.entry(op.node).or_default();
            if node_effects.len() <= op.index {
                node_effects.resize(op.index + 1, CrashEffect::Lose);
            }
            node_effects[op.index] = self.effect(unsynced_ops, i, plan);
        }
        effects
    }

    /// Hashes a state that a crash at this point has left, to recognize duplicates. Of the files, only the differences
    /// from the durable content are hashed.
    fn hash(&self, state: &DiskState) -> u64 {
        let mut hasher = DefaultHasher::new();
        for (id, dir) in &state.dirs {
            (id, dir.now.len()).hash(&mut hasher);
            for name in dir.now.iter() {
                name.hash(&mut hasher);
            }
        }
        for (id, file) in &state.files {
            id.hash(&mut hasher);
            if let Some(base) = self.state.files.get(id) {
                file.now.hash_changes(&base.durable, &mut hasher);
            }
        }
        hasher.finish()
    }
}

#[cfg(any(test, feature = "testing"))]
impl fmt::Debug for CrashPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CrashPoint")
            .field("op", &self.op)
            .field("unsynced", &self.unsynced_ops().len())
            .finish()
    }
}

/// Returns the names after a crash. If a change of a name is lost, later changes of the same name are lost
/// too, because file systems journal the changes of a name in order.
fn names_after_crash(dir: &DirNode, effects: &[CrashEffect]) -> Names {
    let mut names = dir.durable.clone();
    let mut lost_names = HashSet::new();
    for (i, (_, op)) in dir.pending.iter().enumerate() {
        let kept = matches!(effects.get(i), Some(CrashEffect::Keep))
            && !op.names().any(|name| lost_names.contains(name));
        if kept {
            op.apply(&mut names);
        } else {
            lost_names.extend(op.names().cloned());
        }
    }
    names
}

/// Returns a file after a crash: its durable content, with each pending operation applied according to its effect.
fn file_after_crash(file: &FileNode, effects: &[CrashEffect]) -> FileNode {
    let mut image = file.durable.clone();
    for (i, (_, op)) in file.pending.iter().enumerate() {
        let effect = effects.get(i).copied().unwrap_or(CrashEffect::Lose);
        match (op, effect) {
            (_, CrashEffect::Lose) => {}
            (FileOp::SetLen(len), _) => image.set_len(*len),
            (FileOp::Write { position, bytes }, effect) => match effect {
                CrashEffect::Keep | CrashEffect::Lose => image.write(bytes, *position),
                CrashEffect::Head(n) => image.write(&bytes[..n], *position),
                CrashEffect::Tail(n) => {
                    image.write(&bytes[n..], position + n as u64);
                }
                CrashEffect::Sectors(seed) => write_random_sectors(&mut image, bytes, *position, seed),
                CrashEffect::Zeros => image.set_len(image.len().max(position + bytes.len() as u64)),
                CrashEffect::Garbage(seed) => image.write(&garbage(file, bytes.len(), seed), *position),
            },
        }
    }
    // Pages that a failed sync has lost never reach the device.
    for page in file.lost.keys() {
        image.take_page(*page, &file.durable);
    }
    FileNode { now: image.clone(), durable: image, modified_ms: file.modified_ms, ..FileNode::default() }
}

/// Applies a write in part: each sector that it touches is written or not, by a random bit.
fn write_random_sectors(image: &mut super::image::Image, bytes: &[u8], position: u64, seed: u64) {
    let mut start = 0;
    while start < bytes.len() {
        let sector = (position + start as u64) / SECTOR;
        let end = ((sector + 1) * SECTOR - position).min(bytes.len() as u64) as usize;
        if mix(seed, sector) & 1 == 0 {
            image.write(&bytes[start..end], position + start as u64);
        }
        start = end;
    }
}

/// Returns what the device may contain instead of a write: random bytes, or an old part of the same file.
fn garbage(file: &FileNode, len: usize, seed: u64) -> Vec<u8> {
    let durable_len = file.durable.len();
    let mut bytes = vec![0; len];
    let takes_old_content = seed & 1 == 1 && durable_len > 0;
    if takes_old_content {
        let random_sector = mix(seed, 0) % durable_len / SECTOR;
        file.durable.read(&mut bytes, random_sector * SECTOR);
    } else {
        for (i, chunk) in bytes.chunks_mut(8).enumerate() {
            chunk.copy_from_slice(&mix(seed, i as u64).to_le_bytes()[..chunk.len()]);
        }
    }
    bytes
}

/// Returns some positions where a write may be torn: page borders, and sector borders in its first and last
/// page.
fn tear_positions(position: u64, len: usize) -> Vec<usize> {
    const PAGE_BYTES: u64 = PAGE as u64;
    let end = position + len as u64;
    let first_page = position / PAGE_BYTES;
    let last_page = (end - 1) / PAGE_BYTES;
    // For a long write, a sample of its page borders is enough.
    let step = ((last_page - first_page) / 8).max(1);
    let page_borders = (first_page + 1..=last_page).step_by(step as usize).map(|page| page * PAGE_BYTES);
    let sector_borders = [first_page, last_page]
        .into_iter()
        .flat_map(|page| (1..8).map(move |i| page * PAGE_BYTES + i * SECTOR));
    let tear_positions: BTreeSet<u64> =
        page_borders.chain(sector_borders).filter(|tear_at| position < *tear_at && *tear_at < end).collect();
    tear_positions.into_iter().map(|tear_at| (tear_at - position) as usize).collect()
}

/// Returns a pseudo-random number that depends on two others (splitmix64).
pub(super) fn mix(seed: u64, n: u64) -> u64 {
    let mut z = seed.wrapping_add(n.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
