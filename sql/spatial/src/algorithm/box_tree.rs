//! A static bounding volume hierarchy over rectangles.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use geo::Rect;

use super::limits::checkpoint;
use crate::shape::extend;

const LEAF_SIZE_MAX: usize = 8;
/// Number of searches that scan all rectangles. Building the tree costs about as much as these scans.
const SCANS_MAX: usize = 8;

/// Rectangles, identified by their positions. The tree is built only if they are searched repeatedly.
#[derive(Debug)]
pub(super) struct BoxTree {
    boxes: Vec<Rect>,
    scans: AtomicUsize,
    tree: OnceLock<Tree>,
}

/// A binary tree in which each node has a range of `order`, and its children have the halves of the range.
#[derive(Debug)]
struct Tree {
    order: Vec<usize>,
    /// The children of node `n` are `2n` and `2n + 1`. The root is 1.
    nodes: Vec<Rect>,
}

impl BoxTree {
    pub fn new(boxes: Vec<Rect>) -> Self {
        Self { boxes, scans: AtomicUsize::new(0), tree: OnceLock::new() }
    }

    pub fn get(&self, id: usize) -> Rect {
        self.boxes[id]
    }

    /// Visits the rectangles that `accept` accepts. If `accept` accepts a rectangle, it must also accept
    /// every rectangle that contains it.
    pub fn search(&self, accept: impl Fn(&Rect) -> bool, mut visit: impl FnMut(usize)) {
        let mut scan = |ids: &mut dyn ExactSizeIterator<Item = usize>| {
            checkpoint(ids.len());
            ids.filter(|&id| accept(&self.boxes[id])).for_each(&mut visit);
        };
        if self.boxes.len() <= LEAF_SIZE_MAX
            || (self.tree.get().is_none() && self.scans.fetch_add(1, Ordering::Relaxed) < SCANS_MAX)
        {
            return scan(&mut (0..self.boxes.len()));
        }
        let tree = self.tree.get_or_init(|| {
            let mut order: Vec<usize> = (0..self.boxes.len()).collect();
            let leaves = order.len().div_ceil(LEAF_SIZE_MAX).next_power_of_two();
            let mut nodes = vec![self.boxes[0]; 2 * leaves];
            self.build(1, &mut order, &mut nodes);
            Tree { order, nodes }
        });
        tree.descend(1, &tree.order, &accept, &mut |ids| scan(&mut ids.iter().copied()));
    }

    fn build(&self, node: usize, ids: &mut [usize], nodes: &mut [Rect]) {
        checkpoint(ids.len());
        let bounds = ids.iter().map(|&id| self.boxes[id]).reduce(union).expect("a node is not empty");
        nodes[node] = bounds;
        if ids.len() > LEAF_SIZE_MAX {
            let center = |id: &usize| self.boxes[*id].center();
            let key = |id: &usize| if bounds.width() > bounds.height() { center(id).x } else { center(id).y };
            ids.select_nth_unstable_by(ids.len() / 2, |a, b| key(a).total_cmp(&key(b)));
            let (low, high) = ids.split_at_mut(ids.len() / 2);
            self.build(2 * node, low, nodes);
            self.build(2 * node + 1, high, nodes);
        }
    }
}

impl Tree {
    fn descend(
        &self,
        node: usize,
        ids: &[usize],
        accept: &impl Fn(&Rect) -> bool,
        leaf: &mut impl FnMut(&[usize]),
    ) {
        if !accept(&self.nodes[node]) {
            return;
        }
        if ids.len() <= LEAF_SIZE_MAX {
            return leaf(ids);
        }
        let (low, high) = ids.split_at(ids.len() / 2);
        self.descend(2 * node, low, accept, leaf);
        self.descend(2 * node + 1, high, accept, leaf);
    }
}

/// Returns the smallest rectangle that contains two others.
pub(super) fn union(a: Rect, b: Rect) -> Rect {
    extend(Some(extend(Some(a), b.min())), b.max())
}
