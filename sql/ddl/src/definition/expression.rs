//! Validation and stored text of the expressions in table definitions.

use rutile_expr::{EvalContext, Expr, registry};
use rutile_types::time::parse::{DateRules, parse_datetime};
use rutile_types::{Collation, Datum};

use rutile_error::{Error, Result};
use rutile_parser::ast::Expr as E;
use rutile_parser::text::editor::TokenEditor;
use rutile_parser::{ParseOptions, ast};

/// The part of a table definition that an expression belongs to, with its name.
#[derive(Clone, Copy)]
pub enum ExprOwner<'a> {
    /// `DEFAULT (expression)` of this column.
    Default(&'a str),
    /// The value of this generated column.
    Generated(&'a str),
    /// A key part of this index.
    KeyPart(&'a str),
}

/// Functions that have side effects or depend on session state. They are not allowed in any stored
/// expression.
const STATEFUL_FUNCTIONS: [&str; 17] = [
    "benchmark",
    "found_rows",
    "get_lock",
    "is_free_lock",
    "is_used_lock",
    "last_insert_id",
    "load_file",
    "match",
    "master_pos_wait",
    "release_all_locks",
    "release_lock",
    "row_count",
    "sleep",
    "source_pos_wait",
    "updatexml",
    "values",
    "version",
];

/// Functions whose result depends on the time, the user or randomness. They are allowed only in defaults.
const NONDETERMINISTIC_FUNCTIONS: [&str; 21] = [
    "connection_id",
    "curdate",
    "current_resource_group",
    "current_role",
    "current_user",
    "curtime",
    "database",
    "now",
    "rand",
    "random_bytes",
    "roles_graphml",
    "statement_digest",
    "statement_digest_text",
    "sysdate",
    "unix_timestamp",
    "user",
    "utc_date",
    "utc_time",
    "utc_timestamp",
    "uuid",
    "uuid_short",
];

/// Returns the quoted name of the first stored function in an expression.
pub fn first_stored_function(expr: &ast::Expr) -> Option<String> {
    let mut name = None;
    expr.any(&mut |part| {
        if let E::Function(function) = part
            && name.is_none()
        {
            name = function.stored_name();
        }
        name.is_some()
    });
    name
}

/// Returns the canonical name of the first nondeterministic, stateful or stored function in an expression.
pub fn first_nondeterministic_function(expr: &ast::Expr) -> Option<String> {
    functions(expr).into_iter().find(|name| is_nondeterministic(name)).or_else(|| first_stored_function(expr))
}

/// Returns whether the built-in function with this canonical name depends on more than its arguments.
pub fn is_nondeterministic(name: &str) -> bool {
    STATEFUL_FUNCTIONS.contains(&name) || NONDETERMINISTIC_FUNCTIONS.contains(&name)
}

/// Returns the columns whose values or defaults a stored expression references.
///
/// # Errors
///
/// Fails if the expression cannot be parsed.
pub fn references(text: &str) -> Result<Vec<String>> {
    let expr = rutile_parser::parse_expr(text)?;
    Ok(expr
        .column_names()
        .into_iter()
        .map(|name| name.name.clone())
        .chain(default_references(&expr))
        .collect())
}

/// Returns the columns referenced as `DEFAULT(column)`.
pub fn default_references(expr: &ast::Expr) -> Vec<String> {
    let mut names = Vec::new();
    expr.any(&mut |part| {
        if let E::Default(Some(column)) = part {
            names.push(column.name.clone());
        }
        false
    });
    names
}

/// Returns whether an expression contains a subquery.
pub fn has_subquery(expr: &ast::Expr) -> bool {
    expr.any(&mut |part| {
        matches!(part, E::Subquery(_) | E::Exists(_) | E::InSubquery { .. } | E::Quantified { .. })
    })
}

/// Whether an expression reads or assigns variables.
pub fn has_variable(expr: &ast::Expr) -> bool {
    expr.any(&mut |part| matches!(part, E::UserVar(_) | E::SystemVar { .. } | E::Assign { .. }))
}

impl ExprOwner<'_> {
    fn disallowed_function(self, function: &str) -> Error {
        match self {
            // MySQL does not name the function in this message.
            ExprOwner::KeyPart(name) => Error::FunctionalIndexFunctionIsNotAllowed { index: name.to_owned() },
            ExprOwner::Default(name) => Error::DefaultValGeneratedNamedFunctionIsNotAllowed {
                column: name.to_owned(),
                function: function.to_owned(),
            },
            ExprOwner::Generated(name) => Error::GeneratedColumnNamedFunctionIsNotAllowed {
                column: name.to_owned(),
                function: function.to_owned(),
            },
        }
    }

    fn name(&self) -> &str {
        match self {
            ExprOwner::Default(name) | ExprOwner::Generated(name) | ExprOwner::KeyPart(name) => name,
        }
    }

    fn allows(self, function: &str) -> bool {
        match self {
            ExprOwner::Default(_) => !STATEFUL_FUNCTIONS.contains(&function),
            ExprOwner::Generated(_) | ExprOwner::KeyPart(_) => {
                !STATEFUL_FUNCTIONS.contains(&function) && !NONDETERMINISTIC_FUNCTIONS.contains(&function)
            }
        }
    }
}

/// Validates an expression and returns its stored text: the canonical form, or `source` if it has none.
///
/// # Errors
///
/// Fails if the expression contains a variable, subquery, row value, aggregate or disallowed function.
pub fn stored(owner: ExprOwner<'_>, expr: &ast::Expr, source: &str, ctx: &EvalContext) -> Result<String> {
    if has_variable(expr) {
        // MySQL uses this message for generated columns too.
        return Err(Error::DefaultValGeneratedVariables { column: owner.name().to_owned() });
    }
    if has_subquery(expr) {
        return Err(match owner {
            ExprOwner::Default(name) => {
                Error::DefaultValGeneratedFunctionIsNotAllowed { column: name.to_owned() }
            }
            ExprOwner::Generated(name) => {
                Error::GeneratedColumnFunctionIsNotAllowed { column: name.to_owned() }
            }
            ExprOwner::KeyPart(name) => Error::FunctionalIndexFunctionIsNotAllowed { index: name.to_owned() },
        });
    }
    if matches!(expr, E::Row(_)) {
        return Err(match owner {
            ExprOwner::Default(name) => Error::DefaultValGeneratedRowValue { column: name.to_owned() },
            ExprOwner::Generated(name) => Error::GeneratedColumnRowValue { column: name.to_owned() },
            ExprOwner::KeyPart(name) => Error::FunctionalIndexRowValueIsNotAllowed { index: name.to_owned() },
        });
    }
    for name in functions(expr) {
        if rutile_types::function_names::is_aggregate(&name) {
            return Err(Error::InvalidGroupFunction);
        }
        let is_builtin = rutile_expr::registry::lookup_callable(&name).is_some();
        if !is_builtin || !owner.allows(&name) {
            let is_builtin = is_builtin || STATEFUL_FUNCTIONS.contains(&name.as_str());
            return Err(owner.disallowed_function(&if is_builtin { name } else { format!("`{name}`") }));
        }
    }
    if let Some(name) = first_stored_function(expr) {
        return Err(owner.disallowed_function(&name));
    }
    Ok(stored_text(expr, source, ctx))
}

/// Returns the canonical form of an expression, or `source` if it has none.
pub fn stored_text(expr: &ast::Expr, source: &str, ctx: &EvalContext) -> String {
    let canonical = expr.canonical(ctx.connection_collation.charset(), ctx.client_charset);
    let mut text = canonical.unwrap_or_else(|| source.to_owned());
    expr.any(&mut |part| {
        localize_literal(&mut text, part, ctx);
        false
    });
    text
}

/// If `part` is a TIMESTAMP literal with an offset, replaces it in the canonical `text` of a definition with
/// the local time of the defining session, as MySQL does. Each session that uses the definition would
/// otherwise convert it to its own.
pub fn localize_literal(text: &mut String, part: &ast::Expr, ctx: &EvalContext) {
    if let E::Literal(ast::Literal::Temporal { kind: ast::TemporalKind::Timestamp, value }, _) = part
        && parse_datetime(value, DateRules::fuzzy()).is_some_and(|parsed| parsed.offset.is_some())
        && let Ok(Expr::Literal { value: Datum::Time(time), field_type }) =
            registry::resolve(ctx, "timestamp_literal", vec![Expr::string(value, Collation::DEFAULT)])
    {
        let local = time.format_datetime(field_type.fsp());
        let mut editor = TokenEditor::new(text.as_str(), ParseOptions::default());
        for at in 1..editor.end() {
            if editor.is(at - 1, "TIMESTAMP") && editor.name(at).as_ref() == Some(value) {
                editor.replace(at..at + 1, &format!("'{local}'"));
            }
        }
        *text = editor.statement_string();
    }
}

/// Returns the canonical lowercase names of the functions that an expression calls.
fn functions(expr: &ast::Expr) -> Vec<String> {
    let mut names = Vec::new();
    expr.any(&mut |part| {
        let name = match part {
            E::Function(function) if function.schema.is_none() => function.name.to_lowercase(),
            E::Values(_) => "values".to_owned(),
            E::Match { .. } => "match".to_owned(),
            _ => return false,
        };
        let builtin = rutile_expr::registry::lookup_callable(&name);
        names.push(builtin.map_or(name, |entry| entry.function.name.to_owned()));
        false
    });
    names
}
