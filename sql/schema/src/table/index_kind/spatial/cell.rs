//! The cells of a spatial index: a quadtree over all floating-point coordinates, numbered in Z-order.
//!
//! A cell of level `l` is a square of side `2^l` whose corners are multiples of that side. Each quadrant of
//! the plane has its own tree, over the absolute values of the coordinates. The trees need no configured
//! extent, because a cell is numbered like a floating-point number: by its *ring*, the level of the smallest
//! cell at the origin that contains it, and by its Z-order position within that cell.
//!
//! ```text
//! | quadrant: 8 bits | at origin: 8 bits | ring: 16 bits | position, a one, zeros: 64 bits |
//! ```
//!
//! As in S2, the descendants of a cell have the numbers around its own. The cells at the origin are numbered
//! apart, so that one range holds the hundreds of them that are ancestors of any cell.

use std::ops::Range;

use super::bounds::Bounds;

/// The width of a cell number.
pub const CELL_BITS: u32 = 96;

const LEVEL_MIN: i32 = -1000;
/// The level of the cell that contains a whole quadrant.
const LEVEL_MAX: i32 = 1024;
/// Maximum number of levels between a cell and its ring. It resolves about 3 cm on the earth.
const DEPTH_MAX: i32 = 30;
/// Entries use only every second level, which halves the ancestors that a search must probe.
const ENTRY_LEVEL_STEP: usize = 2;
/// Maximum number of cells per quadrant that cover an indexed box.
const ENTRY_CELLS_MAX: u64 = 4;
/// Maximum number of cells per quadrant that cover a search window. More cells need more seeks, and fewer
/// cells contain more entries outside of the window.
const SEARCH_CELLS_MAX: u64 = 32;
/// The limit for a search that must also probe the ancestors of its cells.
const SEARCH_CELLS_WITH_ANCESTORS_MAX: u64 = 12;

#[derive(Debug, Clone, Copy)]
struct Cell {
    quadrant: u8,
    level: i32,
    /// The distance from the origin along each axis, in cells.
    position: [u64; 2],
}

impl Cell {
    /// Returns the number of levels below the ring. It is 0 for a cell at the origin.
    fn depth(self) -> i32 {
        (u64::BITS - (self.position[0] | self.position[1]).leading_zeros()) as i32
    }

    fn number(self) -> u128 {
        let depth = self.depth();
        let ring = self.level + depth;
        if depth == 0 {
            return first_number(self.quadrant, true, ring);
        }
        let z_order = (spread(self.position[1]) << 1) | spread(self.position[0]);
        first_number(self.quadrant, false, ring)
            | u128::from(((z_order << 1) | 1) << (2 * (DEPTH_MAX - depth)))
    }

    fn ancestor(self, level: i32) -> Cell {
        Cell { level, position: self.position.map(|position| position >> (level - self.level)), ..self }
    }

    /// Appends the numbers of this cell, its descendants and, if requested, its ancestors that may have
    /// entries.
    fn push_ranges(self, with_ancestors: bool, ranges: &mut Vec<Range<u128>>) {
        let at_origin = |level| {
            first_number(self.quadrant, true, level)..first_number(self.quadrant, true, LEVEL_MAX + 1)
        };
        if self.depth() == 0 {
            let start = first_number(self.quadrant, false, LEVEL_MIN);
            ranges.extend([start..first_number(self.quadrant, false, self.level + 1), at_origin(LEVEL_MIN)]);
            return;
        }
        let number = self.number();
        let half = 1 << number.trailing_zeros();
        ranges.push(number - half..number + half);
        if with_ancestors {
            let ring = self.level + self.depth();
            for level in (entry_level(self.level + 1)..ring).step_by(ENTRY_LEVEL_STEP) {
                let number = self.ancestor(level).number();
                ranges.push(number..number + 1);
            }
            ranges.push(at_origin(ring));
        }
    }
}

fn first_number(quadrant: u8, is_at_origin: bool, ring: i32) -> u128 {
    (u128::from(quadrant) << 88) | (u128::from(is_at_origin) << 80) | (((ring - LEVEL_MIN) as u128) << 64)
}

/// Moves bit `i` of a 32-bit number to bit `2 * i`.
fn spread(mut bits: u64) -> u64 {
    for shift in [16, 8, 4, 2, 1] {
        bits = (bits | (bits << shift)) & (u64::MAX / ((1 << shift) + 1));
    }
    bits
}

/// Rounds a level up to the next level that entries use.
fn entry_level(level: i32) -> i32 {
    level + (level & 1)
}

/// Returns the lowest level whose side exceeds a finite length.
fn level_above(length: f64) -> i32 {
    (length.abs().to_bits() >> 52) as i32 - 1022
}

/// Returns the position of the cell that contains a non-negative coordinate. The result is exact.
fn position(coordinate: f64, level: i32) -> u64 {
    let power_of_two = |exponent: i32| f64::from_bits(((exponent + 1023) as u64) << 52);
    (coordinate * power_of_two(-(level / 2)) * power_of_two(level / 2 - level)) as u64
}

/// Calls `visit` with the smallest cells of which at most `cells_max` cover `bounds` in each quadrant.
fn cover(bounds: Bounds, cells_max: u64, level_step: usize, mut visit: impl FnMut(Cell)) {
    let side = |axis: usize, is_negative: bool| {
        let min = bounds.min[axis].max(f64::MIN);
        let max = bounds.max[axis].min(f64::MAX);
        if is_negative {
            (min < 0.0).then_some(((-max).max(0.0), -min))
        } else {
            (max >= 0.0).then_some((min.max(0.0), max))
        }
    };
    for quadrant in 0..4 {
        let Some(x) = side(0, quadrant & 1 != 0) else { continue };
        let Some(y) = side(1, quadrant & 2 != 0) else { continue };
        let finest = (level_above(x.1.max(y.1)) - DEPTH_MAX).max(LEVEL_MIN);
        let too_fine = level_above((x.1 - x.0).max(y.1 - y.0)) - cells_max.ilog2() as i32 - 2;
        let span = |(min, max), level| (position(min, level), position(max, level));
        let is_enough = |level: &i32| {
            let x = span(x, *level);
            let y = span(y, *level);
            (x.1 - x.0 + 1) * (y.1 - y.0 + 1) <= cells_max
        };
        let mut levels = (entry_level(finest.max(too_fine))..LEVEL_MAX).step_by(level_step);
        let level = levels.find(is_enough).unwrap_or(LEVEL_MAX);
        let columns = span(x, level);
        let rows = span(y, level);
        for row in rows.0..=rows.1 {
            (columns.0..=columns.1)
                .for_each(|column| visit(Cell { quadrant, level, position: [column, row] }));
        }
    }
}

/// Calls `visit` with the number of each cell under which a box is indexed. A point has a single cell.
pub fn for_each_entry_cell(bounds: Bounds, mut visit: impl FnMut(u128)) {
    cover(bounds, ENTRY_CELLS_MAX, ENTRY_LEVEL_STEP, |cell| visit(cell.number()));
}

/// Appends ranges that hold at least one cell of every indexed box that intersects `window`. If only points
/// are indexed, no ancestors need to be probed.
pub fn push_search_ranges(window: Bounds, has_only_points: bool, ranges: &mut Vec<Range<u128>>) {
    let cells_max = if has_only_points { SEARCH_CELLS_MAX } else { SEARCH_CELLS_WITH_ANCESTORS_MAX };
    cover(window, cells_max, 1, |cell| cell.push_ranges(!has_only_points, ranges));
}

/// Sorts ranges, and joins those that overlap or touch.
pub fn merge(ranges: &mut Vec<Range<u128>>) {
    ranges.sort_unstable_by_key(|range| range.start);
    ranges.dedup_by(|next, previous| {
        let touches = next.start <= previous.end;
        if touches {
            previous.end = previous.end.max(next.end);
        }
        touches
    });
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// Returns a box around `center` whose sides are zero or of any magnitude.
    fn around(center: [f64; 2], random: &mut StdRng) -> Bounds {
        let mut reach = |value: f64| match random.random_range(0..4) {
            0 => 0.0,
            1 => value.abs() * 2f64.powi(random.random_range(-45..3)),
            2 => random.random_range(0.0..4.0),
            _ => 2f64.powi(random.random_range(-1074..1024)),
        };
        Bounds {
            min: center.map(|value| value - reach(value)),
            max: center.map(|value| value + reach(value)),
        }
    }

    fn search(window: Bounds, has_only_points: bool) -> Vec<Range<u128>> {
        let mut ranges = Vec::new();
        push_search_ranges(window, has_only_points, &mut ranges);
        merge(&mut ranges);
        ranges
    }

    fn is_found(bounds: Bounds, ranges: &[Range<u128>]) -> bool {
        let mut cells = Vec::new();
        for_each_entry_cell(bounds, |cell| cells.push(cell));
        assert!(cells.len() <= 16 && (bounds.min != bounds.max || cells.len() == 1), "{bounds:?}");
        cells.iter().any(|cell| ranges.iter().any(|range| range.contains(cell)))
    }

    #[test]
    fn a_search_finds_every_box_that_shares_a_point_with_it() {
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..20_000 {
            let shared = [(); 2].map(|()| match random.random_range(0..4) {
                0 => [0.0, -0.0, f64::MAX, f64::MIN, 5e-324][random.random_range(0..5)],
                1 => f64::from(random.random_range(-8..8)),
                2 => random.random_range(-180.0..180.0),
                _ => random.random_range(-1.0..1.0) * 2f64.powi(random.random_range(-1074..1024)),
            });
            let indexed = around(shared, &mut random);
            let window = around(shared, &mut random);
            assert!(is_found(indexed, &search(window, false)), "{indexed:?} in {window:?}");
            assert!(is_found(Bounds::point(shared), &search(window, true)), "{shared:?} in {window:?}");
        }
    }

    #[test]
    fn a_search_is_selective_at_any_scale_and_across_the_axes() {
        for scale in [1e-200, 1e-3, 1.0, 7e5, 1e200] {
            for corner in [-2.5, 0.0, 30.5] {
                let window = Bounds { min: [corner * scale; 2], max: [(corner + 5.0) * scale; 2] };
                let ranges = search(window, true);
                let points =
                    (-50..50).flat_map(|x| (-50..50).map(move |y| [x, y].map(|n| f64::from(n) * scale)));
                let found = points.filter(|point| is_found(Bounds::point(*point), &ranges)).count();
                assert!((25..100).contains(&found) && ranges.len() <= 40, "{found} in {window:?}");
            }
        }
    }
}
