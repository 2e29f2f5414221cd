//! Generic plans: plans that can be reused with other literals and parameter values. An *argument* is a part
//! of the statement's text that may differ between executions: a literal, a list of literals or a comment.
//!
//! The meaning of a literal depends on its value: `n = '5'` compares integers and `n = '5x'` compares
//! doubles. A generic plan therefore does not treat literals as parameters. It is bound with the literals,
//! and afterwards the converted constants at certain *sites* are replaced by parameter slots:
//!
//! - comparisons, BETWEEN, IN, LIKE, FIELD and the functions of two geometries or vectors, except where they
//!   may have to match a key of GROUP BY or DISTINCT,
//! - assigned values, and the operands of arithmetic, CASE and a few functions in them,
//! - the literals that `INSERT … SELECT` selects,
//! - the search string of `MATCH … AGAINST`.
//!
//! Some literals are nearly always the same, and the optimizer can do more if it knows their values. These
//! become sites only after they were seen to *vary* ([`GenericStatement::generalize`]): the numbers of LIMIT,
//! constant items of the outermost select list, and the operands of arithmetic, CASE and the same few
//! functions outside assigned values.
//!
//! Each execution binds the sites again with its own values ([`Substitution::values`]). The plan applies only
//! if each site yields the same expression as before, apart from the contents of the slots. For an integer
//! column, the plan of `n = '5'` thus serves `n = '7'` but not `n = '5x'`. The optimizer sees only the slots.
//! All other literals are *pinned*: the plan applies only to texts in which they are identical.
//!
//! The rows of `INSERT … VALUES` have no slots. They are bound for each execution and passed beside the
//! plan ([`Substitution::inserted_rows`]), so their number may vary.

mod plain_literals;
mod recorder;
mod site;
mod substitution;
mod text;
mod titles;

use std::cell::RefCell;
use std::sync::Arc;

use rutile_auth::Privileges;
use rutile_error::{Error, Result};
use rutile_expr::Volatility;
use rutile_parser::ast;
use rutile_parser::text::shape::ArgumentKind;
use rutile_schema::model::TableInfo;
use rutile_types::Datum;

use self::recorder::RecorderState;
use self::substitution::{RowTemplate, Step};
use self::text::{is_standalone, positions};
use self::titles::Title;
use super::{BindContext, Binder, bind_statement};
use crate::optimizer;
use crate::plan::Plan;
use crate::plan::logical::BoundStatement;

pub(super) use self::recorder::{Recorder, bind_limit_number, bind_site};
pub use self::substitution::Substitution;
pub use self::text::ShapedText;

/// A table name that binding resolved.
pub struct TableLookup {
    /// The database and the name as written.
    pub db: String,
    pub name: String,
    /// Whether temporary tables were ignored, as they are in a view.
    pub is_in_view: bool,
    /// Binding fails unless the account has at least one of these privileges on the table. Empty if no
    /// privilege is checked.
    pub privileges: Vec<Privileges>,
    /// The name of the database as it was created.
    pub resolved_db: String,
    pub table: Arc<TableInfo>,
}

/// The result of binding a [`GenericStatement`].
pub struct Recording {
    pub substitution: Substitution,
    /// The contents of the slots for this execution.
    pub values: Vec<Datum>,
    /// For each argument, whether it must be identical in all executions.
    pub is_pinned: Vec<bool>,
    /// Whether there are sites that exist only because of [`GenericStatement::generalize`].
    pub is_generalized: bool,
    pub lookups: Vec<TableLookup>,
}

/// A statement that was parsed to build its generic plan.
pub struct GenericStatement<'a> {
    text: ShapedText<'a>,
    statement: ast::Statement,
    params: usize,
    is_in_title: Vec<bool>,
    rows: Option<RowTemplate>,
    varying: Option<&'a [usize]>,
}

impl<'a> GenericStatement<'a> {
    /// Parses a query or a DML statement that has `params` parameter markers.
    ///
    /// # Errors
    ///
    /// Fails on invalid syntax.
    pub fn parse(text: ShapedText<'a>, params: usize) -> Result<GenericStatement<'a>> {
        let (mut statement, mut is_in_title) = text.shape.parse(text.text)?;
        for argument in titles::inserted_literals(&statement) {
            is_in_title[argument] = false;
        }
        let rows = Self::take_rows(&mut statement, text);
        Ok(GenericStatement { text, statement, params, is_in_title, rows, varying: None })
    }

    /// Sets the arguments that have differed between executions. These arguments, and the parameters of LIMIT
    /// clauses, get slots wherever that is possible. `None` restores the default.
    pub fn generalize(&mut self, varying: Option<&'a [usize]>) {
        self.varying = varying;
    }

    /// Reduces an INSERT to its first row if all rows can be derived from it.
    fn take_rows(statement: &mut ast::Statement, text: ShapedText<'_>) -> Option<RowTemplate> {
        let ast::Statement::Insert(insert) = statement else { return None };
        let ast::InsertSource::Values(rows) = &mut insert.source else { return None };
        let kind = ArgumentKind::Rows { count: rows.len() };
        let argument = text.shape.arguments.iter().position(|argument| argument.kind == kind)?;
        let literal_count = text.shape.arguments[argument].literal_count() / rows.len();
        let found: Vec<_> = rows[0].iter().flat_map(positions).collect();
        let is_simple = |value: &ast::Expr| {
            *value == ast::Expr::Default(None) || is_standalone(value, Volatility::Volatile)
        };
        if found.len() != literal_count
            || found.iter().any(|position| usize::from(position.argument) != argument)
            || !rows[0].iter().all(is_simple)
        {
            return None;
        }
        rows.truncate(1);
        Some(RowTemplate { argument, values: rows[0].clone(), literal_count })
    }

    /// Returns, for each argument, whether a plan without slots depends on it.
    pub fn embedded_arguments(&self) -> Vec<bool> {
        let arguments = self.text.shape.arguments.iter().zip(&self.is_in_title);
        arguments
            .map(|(argument, is_in_title)| *is_in_title || argument.kind != ArgumentKind::Comment)
            .collect()
    }

    /// Binds the statement to find its slots and dependencies.
    ///
    /// # Errors
    ///
    /// Fails if binding fails.
    pub fn record(&self, ctx: BindContext<'_>) -> Result<Recording> {
        ctx.eval.interruptible(|| self.bind(ctx).map(|(_, recording)| recording))
    }

    /// Builds the generic plan. The context's parameters must include the [`Recording::values`], which
    /// reserves their slots and makes them available to estimates.
    ///
    /// # Errors
    ///
    /// Fails if binding or optimization fails.
    pub fn plan(&self, ctx: BindContext<'_>) -> Result<(Plan, Recording)> {
        ctx.eval.interruptible(|| {
            let (bound, recording) = self.bind(ctx)?;
            Ok((optimizer::optimize(bound, ctx.eval, ctx.cancel)?, recording))
        })
    }

    fn bind(&self, ctx: BindContext<'_>) -> Result<(BoundStatement, Recording)> {
        let mut binder = Binder::new(ctx, self.params);
        binder.ids.reserve_slots(ctx.eval.params.len());
        binder.recorder = Recorder::start(RecorderState {
            text: self.text,
            has_values: ctx.param_types.len() == self.params,
            varying: self.varying,
            is_generalized: false,
            steps: Vec::new(),
            values: Vec::new(),
            is_substituted: vec![false; self.is_in_title.len()],
            is_embedded: vec![false; self.is_in_title.len()],
            lookups: RefCell::default(),
            titles: Title::find_all(&self.statement, self.text.shape, self.text.text),
            inserted: titles::inserted_literals(&self.statement),
        });
        let (body, found_rows_limit) = bind_statement(&mut binder, &self.statement)?;
        let recorder =
            binder.recorder.stop().ok_or_else(|| Error::internal("the binder lost its recorder"))?;
        let mut is_pinned = self.embedded_arguments();
        for (argument, is_pinned) in is_pinned.iter_mut().enumerate() {
            let is_row = self.rows.as_ref().is_some_and(|rows| rows.argument == argument);
            let is_free = recorder.is_substituted[argument] && !recorder.is_embedded[argument];
            let is_renamed = recorder.titles.iter().any(|title| title.arguments.contains(&argument));
            let is_in_fixed_title = self.is_in_title[argument] && !is_renamed;
            let may_differ = is_row || is_free;
            *is_pinned &= is_in_fixed_title || !may_differ;
        }
        let is_variable = |part: &ast::Expr| matches!(part, ast::Expr::UserVar(_));
        let reads_variables = recorder.steps.iter().any(|step| match step {
            Step::Site(site) => site.template.any(&mut |part| is_variable(part)),
            Step::Limit(_) | Step::Equal(_) => false,
        });
        let recording = Recording {
            substitution: Substitution {
                steps: recorder.steps,
                rows: self.rows.clone(),
                titles: recorder.titles,
            },
            values: recorder.values,
            is_pinned,
            is_generalized: recorder.is_generalized,
            lookups: recorder.lookups.into_inner(),
        };
        let bound = binder.finish(body, found_rows_limit);
        // A slot is filled once, but a trigger or a stored function can assign the variable for each row.
        if reads_variables && bound.properties.runs_programs {
            ctx.eval.state.mark_execution_dependent();
        }
        Ok((bound, recording))
    }
}
