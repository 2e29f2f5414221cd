//! Weighted fair queuing by virtual time, as in start-time fair queuing (Goyal et al., 1996).

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use super::group::{DEFAULT_WEIGHT, Group};

/// The most cost that a group has to make up for. Work that could not wait thus holds up its group only
/// briefly.
const LEAD_MAX: Duration = Duration::from_millis(400);

/// A queue that is first in, first out within a group, and serves the groups in proportion to their weights.
/// A group saves nothing up while it has no items.
pub struct FairQueue<T> {
    lanes: Vec<Lane<T>>,
    /// The virtual time of the last [`FairQueue::pop`]. No lane is behind it.
    time: Duration,
}

struct Lane<T> {
    group: Arc<Group>,
    /// The cost that the group has been charged, scaled by its weight.
    time: Duration,
    items: VecDeque<T>,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        FairQueue { lanes: Vec::new(), time: Duration::ZERO }
    }
}

impl<T> FairQueue<T> {
    fn lane(&mut self, group: &Arc<Group>) -> &mut Lane<T> {
        let found = self.lanes.iter().position(|lane| Arc::ptr_eq(&lane.group, group));
        let index = found.unwrap_or(self.lanes.len());
        if found.is_none() {
            self.lanes.push(Lane { group: Arc::clone(group), time: self.time, items: VecDeque::new() });
        }
        &mut self.lanes[index]
    }

    /// Appends an item to the queue of its group.
    pub fn push(&mut self, group: &Arc<Group>, item: T) {
        self.lane(group).items.push_back(item);
    }

    /// Removes the first item of the group that has had the least for its weight.
    pub fn pop(&mut self) -> Option<(Arc<Group>, T)> {
        let lane =
            self.lanes.iter_mut().filter(|lane| !lane.items.is_empty()).min_by_key(|lane| lane.time)?;
        let next = (Arc::clone(&lane.group), lane.items.pop_front()?);
        let time = lane.time;
        self.time = time;
        self.lanes.retain(|lane| !lane.items.is_empty() || lane.time > time);
        Some(next)
    }

    /// Counts what a group has received.
    pub fn charge(&mut self, group: &Arc<Group>, cost: Duration) {
        let weight = group.weight();
        let scaled = |cost: Duration| cost * DEFAULT_WEIGHT / weight;
        let time_max = self.time + scaled(LEAD_MAX);
        let lane = self.lane(group);
        lane.time = (lane.time + scaled(cost)).min(time_max);
    }

    /// Returns whether no group has an item.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.lanes.iter().all(|lane| lane.items.is_empty())
    }

    /// Returns all items, in no particular order.
    pub fn items(&self) -> impl Iterator<Item = &T> {
        self.lanes.iter().flat_map(|lane| &lane.items)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cpu::group::group;

    const COST: Duration = Duration::from_millis(10);

    /// Takes `count` items, and charges `COST` for each.
    fn serve(queue: &mut FairQueue<u32>, count: usize) -> Vec<u32> {
        let next = |_| {
            let (group, item) = queue.pop().unwrap();
            queue.charge(&group, COST);
            item
        };
        (0..count).map(next).collect()
    }

    #[test]
    fn groups_are_served_by_weight_and_in_order() {
        let light = group("queue light", 100);
        let heavy = group("queue heavy", 400);
        let mut queue = FairQueue::default();
        for item in 0..100 {
            queue.push(&light, item);
            queue.push(&heavy, 1000 + item);
        }
        let (of_light, of_heavy): (Vec<u32>, Vec<u32>) =
            serve(&mut queue, 100).into_iter().partition(|item| *item < 1000);
        assert!(of_light.into_iter().eq(0..20) && of_heavy.into_iter().eq(1000..1080));
    }

    #[test]
    fn neither_idleness_nor_a_large_charge_counts_for_long() {
        let busy = group("queue busy", 100);
        let late = group("queue late", 100);
        let mut queue = FairQueue::default();
        (0..1000).for_each(|_| queue.push(&busy, 0));
        serve(&mut queue, 500);
        (0..1000).for_each(|_| queue.push(&late, 1));
        assert!((9..=11).contains(&serve(&mut queue, 20).into_iter().sum::<u32>()));
        queue.charge(&late, Duration::from_secs(3600));
        assert!(!serve(&mut queue, 35).contains(&1) && serve(&mut queue, 10).contains(&1));
    }
}
