//! The sticky assignment if members subscribe to different topics. Free partitions go to the subscribed
//! member that has the fewest. Then partitions move to members that have at least two fewer than the owner,
//! until no such move is left.
//!
//! Each such move reduces the sum of the differences between members. So the algorithm ends, and no move has
//! to be undone to balance the load.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap, HashMap};

use super::{Owned, PartitionNumbers};
use crate::client::group::assignor::{GroupSpec, PartitionIndex};

/// Leaves partitions with owners that still subscribe to their topics, and gives each remaining (*free*) partition to
/// the subscriber that has the fewest. Then balances the partitions that have at least two possible owners.
pub(super) fn assign(
    group: &GroupSpec,
    numbers: &PartitionNumbers,
    owned: &Owned,
) -> Vec<Vec<PartitionIndex>> {
    let mut balance = Balance::new(group, numbers, owned);
    let free = balance.keep_what_is_wanted();
    balance.deal(&free);
    let is_contested = |partition: &PartitionIndex| balance.subscribers[partition.topic].len() >= 2;
    let contested_partitions: Vec<PartitionIndex> =
        balance.order.iter().copied().filter(is_contested).collect();
    let free: Vec<PartitionIndex> = free.into_iter().filter(is_contested).collect();
    // First move only the free partitions, because that takes none from its earlier owner. Skip this step if a member
    // has to give up a partition anyway, because it no longer subscribes to the topic.
    if !balance.something_is_revoked {
        balance.even_out(&free);
    }
    balance.even_out(&contested_partitions);
    balance.undo_swaps();
    balance.shares()
}

struct Balance<'g> {
    group: &'g GroupSpec,
    numbers: &'g PartitionNumbers,
    owned: &'g Owned,
    /// By topic: the subscribed members, in the order of the members.
    subscribers: Vec<Vec<usize>>,
    /// All partitions with subscribed members. Those with the fewest subscribed members come first, because
    /// they have the fewest possible owners.
    order: Vec<PartitionIndex>,
    /// The current owner, by partition number.
    owner: Vec<Option<usize>>,
    /// The number of partitions, by member.
    sizes: Vec<usize>,
    moves: Moves,
    /// `true` if a member has to give up a partition because it no longer subscribes to the topic. In this
    /// case free partitions are not moved before the others.
    something_is_revoked: bool,
}

impl<'g> Balance<'g> {
    fn new(group: &'g GroupSpec, numbers: &'g PartitionNumbers, owned: &'g Owned) -> Self {
        let mut subscribers = vec![Vec::new(); group.topics.len()];
        for (member, spec) in group.members.iter().enumerate() {
            for &topic in &spec.topics {
                if let Some(subscribers) = subscribers.get_mut(topic) {
                    subscribers.push(member);
                }
            }
        }
        let mut topics: Vec<usize> =
            (0..subscribers.len()).filter(|topic| !subscribers[*topic].is_empty()).collect();
        // Topics with few subscribers come first, because their partitions have the fewest possible owners.
        topics.sort_by_key(|topic| subscribers[*topic].len());
        let order = topics.into_iter().flat_map(|topic| group.partitions(topic)).collect();
        Balance {
            group,
            numbers,
            owned,
            subscribers,
            order,
            owner: vec![None; numbers.count],
            sizes: vec![0; group.members.len()],
            moves: Moves::default(),
            something_is_revoked: false,
        }
    }

    /// Partitions stay with owners that still subscribe to their topics. Returns the other partitions.
    fn keep_what_is_wanted(&mut self) -> Vec<PartitionIndex> {
        let mut free = Vec::new();
        for partition in &self.order {
            let number = self.numbers.of(partition);
            match self.owned.by[number] {
                Some(owner) if self.group.members[owner].wants(partition.topic) => {
                    self.owner[number] = Some(owner);
                    self.sizes[owner] += 1;
                }
                Some(_) => {
                    self.something_is_revoked = true;
                    free.push(*partition);
                }
                None => free.push(*partition),
            }
        }
        free
    }

    /// Assigns each partition to the subscribed member that has the fewest. Among equals, the lowest member
    /// id wins.
    fn deal(&mut self, free: &[PartitionIndex]) {
        for partitions in free.chunk_by(|a, b| a.topic == b.topic) {
            let Some(first) = partitions.first() else { continue };
            let subscribers = &self.subscribers[first.topic];
            let mut loads: BinaryHeap<_> =
                subscribers.iter().map(|&member| Reverse((self.sizes[member], member))).collect();
            for partition in partitions {
                let Some(mut least) = loads.peek_mut() else { break };
                let Reverse((size, member)) = &mut *least;
                *size += 1;
                self.owner[self.numbers.of(partition)] = Some(*member);
                self.sizes[*member] = *size;
            }
        }
    }

    /// Moves partitions to members that have at least two fewer than the owner, and repeats this until no
    /// partition can move.
    fn even_out(&mut self, partitions: &[PartitionIndex]) {
        loop {
            let moves_before = self.moves.count;
            // By topic: the subscribed member with the fewest partitions, and the number of moves when it was
            // found. It is valid until the next move.
            let mut least_loaded: HashMap<usize, (usize, usize)> = HashMap::new();
            for partition in partitions {
                let number = self.numbers.of(partition);
                let Some(owner) = self.owner[number] else { continue };
                let is_worth_moving = |to: usize| self.sizes[owner] > self.sizes[to] + 1;
                // Prefer the partition's previous owner, and otherwise the subscriber with the fewest partitions.
                let previous_owner = self.owned.previous_owner[number].filter(|&member| {
                    self.group.members[member].wants(partition.topic) && is_worth_moving(member)
                });
                let to = previous_owner.or_else(|| {
                    let member = match least_loaded.get(&partition.topic) {
                        Some(&(moves_when_found, member)) if moves_when_found == self.moves.count => member,
                        _ => self.least(partition.topic)?,
                    };
                    least_loaded.insert(partition.topic, (self.moves.count, member));
                    is_worth_moving(member).then_some(member)
                });
                if let Some(to) = to {
                    self.give(partition, owner, to);
                }
            }
            if self.moves.count == moves_before {
                return;
            }
        }
    }

    /// Returns the subscribed member with the fewest partitions. Among equals, the lowest member id wins.
    fn least(&self, topic: usize) -> Option<usize> {
        self.subscribers[topic].iter().copied().min_by_key(|&member| self.sizes[member])
    }

    /// Moves a partition from the member `from` to the member `to`. If `to` has earlier lost a partition of the same
    /// topic to the first owner of `partition`, then `to` gets that partition back instead, so that the two members do
    /// not swap partitions.
    fn give(&mut self, partition: &PartitionIndex, from: usize, to: usize) {
        let number = self.numbers.of(partition);
        let opposite_move = self.moves.to_take_back(partition.topic, number, from, to);
        let opposite_move = opposite_move.and_then(|number| Some((number, self.owner[number]?)));
        // Move the lost partition back only if that evens the load too.
        let (number, from) = match opposite_move {
            Some((other, owner)) if self.sizes[owner] > self.sizes[to] + 1 => (other, owner),
            _ => (number, from),
        };
        self.moves.note(partition.topic, number, from, to);
        self.owner[number] = Some(to);
        self.sizes[from] -= 1;
        self.sizes[to] += 1;
    }

    /// Undoes exchanges. If two members still ended up with each other's partitions of the same topic,
    /// through moves by way of other members, each keeps its own.
    fn undo_swaps(&mut self) {
        // By topic, first owner and present owner: the partitions that moved this way and have no counterpart yet.
        let mut unmatched_moves: HashMap<(usize, usize, usize), Vec<usize>> = HashMap::new();
        for partition in &self.order {
            let topic = partition.topic;
            let number = self.numbers.of(partition);
            let (Some(from), Some(to)) = (self.owned.by[number], self.owner[number]) else { continue };
            if from == to {
                continue;
            }
            match unmatched_moves.get_mut(&(topic, to, from)).and_then(Vec::pop) {
                Some(counterpart) => {
                    self.owner[number] = Some(from);
                    self.owner[counterpart] = Some(to);
                }
                None => unmatched_moves.entry((topic, from, to)).or_default().push(number),
            }
        }
    }

    /// Returns the partitions of each member, by the index of the member.
    fn shares(&self) -> Vec<Vec<PartitionIndex>> {
        let mut shares: Vec<Vec<PartitionIndex>> =
            self.sizes.iter().map(|size| Vec::with_capacity(*size)).collect();
        for partition in &self.order {
            if let Some(owner) = self.owner[self.numbers.of(partition)] {
                shares[owner].push(*partition);
            }
        }
        shares
    }
}

/// The moves so far. A partition that moved several times counts as moved from its first owner to its last.
#[derive(Default)]
struct Moves {
    count: usize,
    by_number: HashMap<usize, (usize, usize)>,
    by_pair: HashMap<(usize, (usize, usize)), BTreeSet<usize>>,
}

impl Moves {
    fn to_take_back(&self, topic: usize, number: usize, from: usize, to: usize) -> Option<usize> {
        let from = self.by_number.get(&number).map_or(from, |(first, _)| *first);
        self.by_pair.get(&(topic, (to, from)))?.first().copied()
    }

    /// Records a move. A partition that returns to its first owner no longer counts as moved.
    fn note(&mut self, topic: usize, number: usize, from: usize, to: usize) {
        self.count += 1;
        let earlier_move = self.by_number.remove(&number);
        if let Some(pair) = earlier_move
            && let Some(numbers) = self.by_pair.get_mut(&(topic, pair))
        {
            numbers.remove(&number);
        }
        let first_owner = earlier_move.map_or(from, |(first_owner, _)| first_owner);
        if first_owner != to {
            self.by_number.insert(number, (first_owner, to));
            self.by_pair.entry((topic, (first_owner, to))).or_default().insert(number);
        }
    }
}
