//! `information_schema.RUTILE_INDEX_ADVICE`: plans the recorded statements again with indexes that do not
//! exist. No statement is executed.

use rutile_error::{Error, Result};
use rutile_monitor::statements::SummaryReport;
use rutile_parser::ast::Statement;
use rutile_parser::parse_first;
use rutile_planner::binder::{self, BindContext};
use rutile_planner::plan::advice::{IndexAdvice, ProposedIndex, assign_names};

use super::diagnosis::names;
use super::{Row, string, uint};
use crate::context::StatementContext;

/// Number of statements that are planned: those that have examined the most rows.
const STATEMENTS_MAX: usize = 500;
/// A statement that examines fewer rows on average needs no index.
const EXAMINED_ROWS_MIN: u64 = 5;

/// Returns a row for each index and each statement that it serves, the largest saving first. An index that is
/// a prefix of another is replaced by that.
pub(super) async fn rows(mut summaries: Vec<SummaryReport>, ctx: &StatementContext) -> Result<Vec<Row>> {
    summaries.retain(|summary| summary.totals.rows_examined / summary.totals.count >= EXAMINED_ROWS_MIN);
    summaries.sort_by_key(|summary| std::cmp::Reverse(summary.totals.rows_examined));
    summaries.truncate(STATEMENTS_MAX);
    let mut advised = Vec::new();
    for summary in &summaries {
        ctx.check_cancelled()?;
        let mut advice = advise(summary, ctx);
        let missing = std::mem::take(&mut ctx.planning_statistics.lock().missing);
        if !missing.is_empty() {
            let analyses = ctx.statistics.load_analyses(&ctx.client, &missing).await?;
            ctx.planning_statistics.lock().loaded = analyses;
            advice = advise(summary, ctx);
        }
        advised.extend(advice?.map(|advice| (summary, advice)));
        tokio::task::yield_now().await;
    }
    let all: Vec<&ProposedIndex> = advised.iter().flat_map(|(_, advice)| &advice.indexes).collect();
    let access = ctx.environment.security_context();
    let mut indexes = Vec::new();
    // The statement that each of the indexes serves.
    let mut served = Vec::new();
    for (summary, advice) in &advised {
        for index in
            advice.indexes.iter().filter(|index| access.can_see_table(&index.database, &index.table.name))
        {
            let extensions = all.iter().copied().filter(|other| index.is_prefix_of(other));
            indexes.push(extensions.max_by_key(|other| other.parts.len()).unwrap_or(index).clone());
            served.push((*summary, advice));
        }
    }
    assign_names(&mut indexes);
    let mut rows = Vec::new();
    for (index, (summary, advice)) in indexes.iter().zip(served) {
        let saved = summary.totals.rows_examined as f64 * (1.0 - 1.0 / advice.gain());
        let mut row = vec![string(&index.database), string(&index.table.name), string(index.statement())];
        row.extend(
            [advice.gain(), advice.rows_before, advice.rows_after, saved]
                .map(|figure| uint(figure.round() as u64)),
        );
        row.push(uint(summary.totals.count));
        row.extend(names(summary));
        rows.push((saved, row));
    }
    rows.sort_by(|a, b| b.0.total_cmp(&a.0));
    Ok(rows.into_iter().map(|(_, row)| row).collect())
}

/// Returns the advice for a statement, or `None` if it cannot be planned, for example because its table has
/// been dropped, or because the account may not run it.
fn advise(summary: &SummaryReport, ctx: &StatementContext) -> Result<Option<IndexAdvice>> {
    let Some(slow) = summary.complete_execution() else { return Ok(None) };
    let text = slow.text.as_bytes();
    let options = slow.options().with_name_case(ctx.schema.name_case());
    let statement = match parse_first(text, options).map(|parsed| parsed.statement) {
        Ok(
            statement @ (Statement::Query(_)
            | Statement::Insert(_)
            | Statement::Update(_)
            | Statement::Delete(_)),
        ) => statement,
        _ => return Ok(None),
    };
    let bind_ctx = BindContext {
        database: summary.database.as_deref(),
        text,
        variable_types: None,
        ..ctx.bind_context(&[])
    };
    match binder::advise(&statement, 0, bind_ctx) {
        Err(Error::QueryInterrupted) => Err(Error::QueryInterrupted),
        advice => Ok(advice.ok()),
    }
}
