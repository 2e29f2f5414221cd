//! The switches of `rutile_fast_paths`. A fast path has the same result as the general path that it bypasses,
//! and the SQL fuzzer turns it off to check that. See "Fast paths" in `docs/internals/testing.md`.

/// A fast path. The variants are in the order of [`FastPaths::DEFAULT`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FastPath {
    /// Plans of text statements, prepared statements and stored programs are reused.
    PlanCache,
    /// Integers and ASCII strings reach a cached plan without being parsed and bound.
    PlainLiterals,
    /// A cached point get completes synchronously, and has its own row encoder.
    PointRead,
    /// An autocommit write by key first runs without lock requests.
    OptimisticWrites,
    /// An autocommit write leaves the written keys unlocked until it commits.
    DeferredLocks,
    /// An autocommit write of a hot row starts before the previous one is durable.
    PipelinedCommits,
    /// A write locks and changes a page of scanned rows at once, and undoes it after an error.
    TentativeWrites,
    /// A statement locks the keys or short ranges that it expects to need next in one round of requests.
    SpeculativeLocks,
    /// Referential actions are applied to the children of several rows together.
    BatchedCascades,
    /// A large insert into an empty table is ingested as SST files.
    BulkLoad,
    /// The body of a stored function replaces its call.
    InlinedFunctions,
    /// Expressions of stored programs are evaluated without a plan.
    DirectExpressions,
    /// Small inputs are sorted and grouped without DataFusion's operators, and joined in the order of a
    /// nested loop.
    SmallInputs,
    /// A hash join looks up or filters its probe side by the keys of its build side.
    AdaptiveJoins,
    /// The store that reads an index also returns the rows of its entries.
    RowLookups,
    /// A reader skips the rows of an OFFSET without decoding them, and an index join without looking them up.
    OffsetSkipping,
    /// A statement requests locks that depend on each other in one round, by guessing what the earlier ones
    /// will read.
    PredictedLocks,
    /// A large statement locks the index entries that it has written at its end, in key order.
    PostponedLocks,
    /// An optimistic autocommit write reads its first key while it waits for its start timestamp.
    EarlyReads,
    /// A nested loop switches to hashing, and a reader to another index, if an estimate was far too low.
    AdaptivePlans,
}

/// The fast paths that a session uses; by default all.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FastPaths {
    /// One bit for each [`FastPath`] that is off.
    disabled: u32,
}

impl FastPaths {
    /// The default of `rutile_fast_paths`.
    pub const DEFAULT: &str = "plan_cache=on,plain_literals=on,point_read=on,optimistic_writes=on,\
        deferred_locks=on,pipelined_commits=on,tentative_writes=on,speculative_locks=on,batched_cascades=on,\
        bulk_load=on,inlined_functions=on,direct_expressions=on,small_inputs=on,adaptive_joins=on,\
        row_lookups=on,offset_skipping=on,predicted_locks=on,postponed_locks=on,early_reads=on,\
        adaptive_plans=on";

    /// Decodes a value of `rutile_fast_paths`, which lists all switches in order.
    pub fn parse(value: &str) -> FastPaths {
        let bits =
            value.split(',').enumerate().map(|(bit, switch)| u32::from(switch.ends_with("=off")) << bit);
        FastPaths { disabled: bits.sum() }
    }

    pub fn has(self, path: FastPath) -> bool {
        self.disabled & (1 << path as u32) == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_switch_turns_off_its_own_path() {
        let names = [
            ("plan_cache", FastPath::PlanCache),
            ("bulk_load", FastPath::BulkLoad),
            ("offset_skipping", FastPath::OffsetSkipping),
            ("early_reads", FastPath::EarlyReads),
        ];
        for (name, off) in names {
            let paths =
                FastPaths::parse(&FastPaths::DEFAULT.replace(&format!("{name}=on"), &format!("{name}=off")));
            assert!(names.iter().all(|(_, path)| paths.has(*path) == (*path != off)), "{name}");
        }
    }
}
