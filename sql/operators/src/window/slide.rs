//! Sliding window aggregation with the two-stacks algorithm. Frames only move forward, so each row is visited
//! a constant number of times regardless of the frame size.

use super::frame::FrameSpan;

/// Frames up to this size are recomputed row by row, so that DOUBLE sums round as in MySQL.
const RECOMPUTE_ROWS_MAX: u32 = 16;

/// A monoid over rows: `lift` maps a row to a state, `combine` is associative, and `empty` is its identity.
pub struct WindowFold<S, Lift, Combine> {
    pub empty: S,
    pub lift: Lift,
    pub combine: Combine,
}

impl<S: Copy, Lift: Fn(usize) -> S, Combine: Fn(S, S) -> S> WindowFold<S, Lift, Combine> {
    /// Emits the aggregate of each frame and returns the aggregate of the last frame. `carried` is the
    /// aggregate of earlier rows that precede row 0 in the frames starting there.
    ///
    /// The rows of the frame are split at `middle`. Entering rows are combined into `back`. `front` holds the
    /// suffix aggregates from each earlier row up to `middle`, so a leaving row pops one entry.
    ///
    /// # Errors
    ///
    /// Propagates the first error returned by `emit`.
    pub fn slide<E>(
        &self,
        carried: S,
        spans: &[FrameSpan],
        mut emit: impl FnMut(S) -> Result<(), E>,
    ) -> Result<S, E> {
        let mut from = 0;
        let mut middle = 0;
        let mut to = 0;
        let mut front: Vec<S> = Vec::new();
        let mut back: S = carried;
        let mut last = (FrameSpan { from: 0, to: 0 }, carried);
        for span in spans {
            if *span == last.0 {
                emit(last.1)?;
                continue;
            }
            let continues = span.from == from && front.is_empty() && span.to >= to;
            if !continues && span.to - span.from <= RECOMPUTE_ROWS_MAX {
                last = (*span, self.fold(span.from..span.to, self.empty));
                emit(last.1)?;
                continue;
            }
            if !continues && (span.from < from || span.from >= to) {
                // A new partition, or no overlap with the previous frame.
                from = span.from;
                middle = span.from;
                to = span.from;
                back = self.empty;
                front.clear();
            }
            back = self.fold(to..span.to.max(to), back);
            to = to.max(span.to);
            if span.from > from && span.from >= middle {
                front.clear();
                let mut sum = self.empty;
                for row in (span.from..to).rev() {
                    sum = (self.combine)((self.lift)(row as usize), sum);
                    front.push(sum);
                }
                middle = to;
                back = self.empty;
            }
            from = span.from;
            front.truncate((middle - from) as usize);
            let sum = front.last().map_or(back, |front| (self.combine)(*front, back));
            last = (*span, sum);
            emit(sum)?;
        }
        Ok(last.1)
    }

    fn fold(&self, rows: std::ops::Range<u32>, start: S) -> S {
        rows.fold(start, |sum, row| (self.combine)(sum, (self.lift)(row as usize)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Aggregates row ranges, which verifies the combining order, and counts the row visits.
    fn sums(spans: &[(u32, u32)]) -> (Vec<(u32, u32)>, usize) {
        let calls = std::cell::Cell::new(0);
        // The aggregate of consecutive rows is their range.
        let fold = WindowFold {
            empty: None,
            lift: |row: usize| {
                calls.set(calls.get() + 1);
                Some((row as u32, row as u32 + 1))
            },
            combine: |a: Option<(u32, u32)>, b: Option<(u32, u32)>| match (a, b) {
                (Some(a), Some(b)) => {
                    assert_eq!(a.1, b.0, "rows are combined in order");
                    Some((a.0, b.1))
                }
                (a, b) => a.or(b),
            },
        };
        let spans: Vec<FrameSpan> =
            spans.iter().map(|(from, to)| FrameSpan { from: *from, to: *to }).collect();
        let mut results = Vec::new();
        fold.slide(None, &spans, |sum| -> Result<(), ()> {
            results.push(sum.unwrap_or_default());
            Ok(())
        })
        .unwrap();
        (results, calls.get())
    }

    #[test]
    fn running_frames_resume_from_carried_state() {
        let fold = WindowFold { empty: 0, lift: |row: usize| row as u64, combine: |a, b| a + b };
        let running = |rows: u32| (0..rows).map(|row| FrameSpan { from: 0, to: row + 1 }).collect::<Vec<_>>();
        let sums = |carried: u64, spans: &[FrameSpan]| {
            let mut sums = Vec::new();
            let last = fold.slide(carried, spans, |sum| -> Result<(), ()> {
                sums.push(sum);
                Ok(())
            });
            (sums, last.unwrap())
        };
        assert_eq!(sums(0, &running(4)), (vec![0, 1, 3, 6], 6));
        assert_eq!(sums(100, &running(4)), (vec![100, 101, 103, 106], 106));
        // The carried state does not apply to the next partition.
        let spans =
            [FrameSpan { from: 0, to: 1 }, FrameSpan { from: 1, to: 2 }, FrameSpan { from: 1, to: 3 }];
        assert_eq!(sums(100, &spans), (vec![100, 1, 3], 3));
    }

    #[test]
    fn frames_are_exact_and_work_is_linear() {
        let n = 5000;
        let frames: [Vec<(u32, u32)>; 6] = [
            (0..n).map(|row| (0, row + 1)).collect(),
            (0..n).map(|row| (row.saturating_sub(700), (row + 300).min(n))).collect(),
            (0..n).map(|row| (row, n)).collect(),
            // Two partitions.
            (0..n)
                .map(|row| (row.saturating_sub(40).max(if row < 2000 { 0 } else { 2000 }), row + 1))
                .collect(),
            // Bounds that advance in jumps.
            (0..n).map(|row| (row / 100 * 100, (row / 1000 * 1000 + 1000).min(n))).collect(),
            (0..n).map(|row| ((row + 100).min(n), (row + 130).min(n))).collect(),
        ];
        for spans in frames {
            let (actual, calls) = sums(&spans);
            let expected: Vec<_> = spans.iter().map(|s| if s.0 == s.1 { (0, 0) } else { *s }).collect();
            assert_eq!(actual, expected);
            assert!(calls < 20 * n as usize, "{calls}");
        }
    }
}
