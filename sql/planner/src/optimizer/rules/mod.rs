//! Rewrite rules for logical plans, one per file.

pub mod batched_calls;
pub mod ctes;
pub mod decorrelate;
pub mod drop_distinct;
pub mod eager_aggregation;
pub mod factor_or;
pub mod full_text;
pub mod generated_columns;
pub mod hoist_row_wise;
pub mod min_max;
pub mod propagate;
pub mod prune_columns;
pub mod pull_up;
pub mod push_down;
pub mod push_limit;
pub mod push_topn;
pub mod row_lists;
