//! Binding of `MATCH … AGAINST`.
//!
//! The search string becomes a subquery with the timing [`SubqueryTiming::Search`], and the expression
//! becomes a call that scores the columns. Equal searches of one table reference share a subquery.

use std::sync::Arc;

use rutile_error::{Error, Result};
use rutile_expr::fulltext::SearchMode;
use rutile_expr::func::fulltext;
use rutile_expr::{Call, EvalContext, Expr, Volatility, registry};
use rutile_parser::ast;
use rutile_schema::table::index_kind::full_text::{find_index, searches_without_index};
use rutile_types::FieldType;

use crate::binder::column_facts::{ColumnFacts, SearchableColumn};
use crate::binder::generic::Recorder;
use crate::binder::ids::IdAllocator;
use crate::binder::query::subqueries::Subqueries;
use crate::binder::uses::UseRecorder;
use crate::binder::{Binder, ExprScope};
use crate::context::BindContext;
use crate::plan::exprs::{column_id, same_expr};
use crate::plan::logical::{LogicalPlan, LogicalSubquery};
use crate::plan::schema::Schema;
use crate::plan::{FullTextSearch, SubqueryKind, SubqueryTiming};

pub(super) fn bind_match(
    binder: &mut Binder<'_>,
    columns: &[ast::ColumnName],
    against: &ast::Expr,
    mode: ast::MatchMode,
    names: &mut ExprScope<'_>,
) -> Result<Expr> {
    let columns = columns.iter().map(|name| binder.bind_column(name, names)).collect::<Result<Vec<_>>>()?;
    let any_text = FieldType::varchar(u32::from(u16::MAX), binder.ctx.eval.connection_collation);
    let text = match binder.recorder.bind_assigned_site(
        binder.ctx,
        &binder.views,
        &mut binder.facts,
        against,
        &any_text,
    ) {
        Some(slot) => slot,
        None => binder.bind_expr(against, names)?,
    };
    let differs_by_row = |call: &Call| {
        call.func.volatility == Volatility::Volatile
            && call.subquery_slot().is_none()
            && call.func.name != "getvar_now"
    };
    if !text.columns().is_empty() || text.any_call(&differs_by_row) {
        return Err(Error::WrongArguments { to: "AGAINST".to_owned() });
    }
    let text = registry::to_string(binder.ctx.eval, text, None);
    let mode = match mode {
        ast::MatchMode::NaturalLanguage => SearchMode::NaturalLanguage,
        ast::MatchMode::Boolean => SearchMode::Boolean,
        ast::MatchMode::QueryExpansion | ast::MatchMode::NaturalLanguageWithExpansion => {
            SearchMode::QueryExpansion
        }
    };
    let (search, columns) =
        resolve_search(binder.ctx.eval, &binder.facts, &binder.uses, columns, mode, names)?;
    let text_type = text.field_type().clone().with_not_null(false);
    Ok(fulltext::call(
        search_slot(binder.ctx, &mut binder.ids, &mut binder.subqueries, &mut binder.recorder, search, text),
        text_type,
        columns,
    ))
}

/// Finds the index on `columns`. Also returns the distinct columns in the order of the index.
fn resolve_search(
    eval: &EvalContext,
    facts: &ColumnFacts,
    uses: &UseRecorder,
    columns: Vec<Expr>,
    mode: SearchMode,
    names: &ExprScope<'_>,
) -> Result<(FullTextSearch, Vec<Expr>)> {
    let wrong_arguments = || Error::WrongArguments { to: "MATCH".to_owned() };
    let mut sources = Vec::new();
    let mut alias = None;
    for column in &columns {
        let mut in_scope = names.chain.scope.columns.iter().map(|named| &named.column);
        let column =
            in_scope.find(|named| column_id(column) == Some(named.id)).ok_or_else(wrong_arguments)?;
        let source = facts.searchable(column.id);
        if *alias.get_or_insert(&column.table) != &column.table
            || (source.is_none() && column.org_name.is_empty())
        {
            return Err(wrong_arguments());
        }
        sources.push(source);
    }
    let sources: Vec<&SearchableColumn> =
        sources.into_iter().collect::<Option<_>>().ok_or(Error::FullTextIndexNotFound)?;
    let first = sources.first().ok_or_else(wrong_arguments)?;
    if sources.iter().any(|source| source.reference != first.reference) {
        return Err(wrong_arguments());
    }
    let offsets: Vec<usize> = sources.iter().map(|source| source.offset).collect();
    let table = Arc::clone(&first.table);
    let index = find_index(&first.table, &offsets).cloned();
    let collation = table.columns[first.offset].ty.collation;
    let columns = match &index {
        Some(index) => {
            let position = |offset: usize| offsets.iter().position(|named| *named == offset);
            index.columns.iter().filter_map(|part| Some(columns[position(part.offset)?].clone())).collect()
        }
        None if mode == SearchMode::Boolean && searches_without_index(&table) => {
            let to_text = |column| registry::to_string(eval, column, None);
            columns.into_iter().map(to_text).collect()
        }
        None => return Err(Error::FullTextIndexNotFound),
    };
    let reference = first.reference;
    let as_of = uses.as_of(first.reference);
    Ok((FullTextSearch { table, index, collation, mode, reference, lock: None, as_of }, columns))
}

/// Returns the parameter slot of a search, and adds the search to the statement if it is new.
fn search_slot(
    ctx: BindContext<'_>,
    ids: &mut IdAllocator,
    subqueries: &mut Subqueries,
    recorder: &mut Recorder<'_>,
    search: FullTextSearch,
    text: Expr,
) -> usize {
    for subquery in subqueries.iter() {
        if let LogicalSubquery {
            timing: SubqueryTiming::Search(other),
            plan: LogicalPlan::Values { rows, .. },
            slot,
            ..
        } = subquery
            && **other == search
            && other.reference == search.reference
        {
            let other_text = &rows[0][0];
            if same_expr(other_text, &text) || recorder.assume_equal(ctx, other_text, &text) {
                return *slot;
            }
        }
    }
    let schema = Schema::new(vec![ids.output("", text.field_type().clone())]);
    let plan = LogicalPlan::Values { rows: vec![vec![text]], schema };
    let slot = ids.new_slot();
    let timing = SubqueryTiming::Search(Arc::new(search));
    subqueries.push(LogicalSubquery { kind: SubqueryKind::Scalar, plan, slot, timing });
    slot
}
