//! Names of result columns that quote the literals of a cached plan, as that of `SELECT EXISTS (… id = 7)` does.
//! Each execution takes them from its own text.

use std::ops::Range;

use crate::plan::schema::{Schema, SchemaRef};
use rutile_parser::ast;
use rutile_parser::text::shape::Shape;

/// Maximum length of a name that the parser cannot have truncated.
const NAME_BYTES_MAX: usize = 251;

/// The name of an item of the outermost select list, as a part of the statement's text.
#[derive(Clone)]
pub(super) struct Title {
    /// The name in the text that the plan was built for.
    name: String,
    /// The arguments in the name; at least one.
    pub arguments: Range<usize>,
    /// The lengths of the text before the first argument and after the last.
    prefix_bytes: usize,
    suffix_bytes: usize,
}

impl Title {
    /// Returns the names in the outermost select list that have arguments, unless a clause may refer to one.
    pub fn find_all(statement: &ast::Statement, shape: &Shape, text: &[u8]) -> Vec<Title> {
        let ast::Statement::Query(query) = statement else { return Vec::new() };
        let ast::SetExpr::Select(select) = &query.body else { return Vec::new() };
        let is_word = |name: &str| name.chars().all(|c| c.is_alphanumeric() || c == '_');
        if query.any_expr(&mut |expr| matches!(expr, ast::Expr::Column(column) if !is_word(&column.name))) {
            return Vec::new();
        }
        let titles = select.items.iter().filter_map(|item| match item {
            ast::SelectItem::Expr { expr, alias: None, title } if is_named_by_text(expr) => {
                Title::locate(title, shape, text)
            }
            _ => None,
        });
        titles.collect()
    }

    /// Finds a name that occurs once in the text.
    fn locate(name: &str, shape: &Shape, text: &[u8]) -> Option<Title> {
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) {
            return None;
        }
        let mut found = text.windows(name.len()).enumerate().filter(|(_, part)| *part == name.as_bytes());
        let (Some((start, _)), None) = (found.next(), found.next()) else { return None };
        let (end, all) = (start + name.len(), &shape.arguments);
        let arguments = all.partition_point(|argument| argument.span.start < start)
            ..all.partition_point(|argument| argument.span.end <= end);
        let inside = all.get(arguments.clone())?;
        let (prefix_bytes, suffix_bytes) =
            (inside.first()?.span.start - start, end - inside.last()?.span.end);
        Some(Title { name: name.to_owned(), arguments, prefix_bytes, suffix_bytes })
    }

    /// Returns the name in another text of the same shape, unless it is too long or not UTF-8.
    fn name_in<'t>(&self, shape: &Shape, text: &'t [u8]) -> Option<&'t str> {
        let inside = shape.arguments.get(self.arguments.clone())?;
        let start = inside.first()?.span.start.checked_sub(self.prefix_bytes)?;
        let name = text.get(start..inside.last()?.span.end + self.suffix_bytes)?;
        std::str::from_utf8(name).ok().filter(|name| name.len() <= NAME_BYTES_MAX)
    }
}

/// Returns whether a select list item without an alias is named by its own text.
fn is_named_by_text(expr: &ast::Expr) -> bool {
    match expr {
        ast::Expr::Function(call) => !call.name.eq_ignore_ascii_case("name_const"),
        _ => !matches!(expr, ast::Expr::Literal(..) | ast::Expr::Column(_) | ast::Expr::Unary { .. }),
    }
}

/// Returns the arguments that are items of the select list of `INSERT … SELECT`, if nothing can refer to their names.
pub(super) fn inserted_literals(statement: &ast::Statement) -> Vec<usize> {
    let ast::Statement::Insert(insert) = statement else { return Vec::new() };
    let ast::InsertSource::Query(query) = &insert.source else { return Vec::new() };
    let ast::SetExpr::Select(select) = &query.body else { return Vec::new() };
    let has_subquery = |item: &ast::SelectItem| match item {
        ast::SelectItem::Expr { expr, .. } => expr.any(&mut |part| part.is_subquery()),
        _ => false,
    };
    if select.distinct
        || !(query.order_by.is_empty() && select.group_by.is_empty() && select.having.is_none())
        || select.items.iter().any(has_subquery)
    {
        return Vec::new();
    }
    let arguments = select.items.iter().filter_map(|item| match item {
        ast::SelectItem::Expr { expr: ast::Expr::Literal(_, Some(position)), .. } => {
            Some(usize::from(position.argument))
        }
        _ => None,
    });
    arguments.collect()
}

/// Returns whether all `titles` are the same in `text`.
pub(super) fn are_unchanged(titles: &[Title], shape: &Shape, text: &[u8]) -> bool {
    titles.iter().all(|title| title.name_in(shape, text) == Some(title.name.as_str()))
}

/// Returns `schema` with the names that `titles` have in `text`.
pub(super) fn renamed(schema: &Schema, titles: &[Title], shape: &Shape, text: &[u8]) -> Option<SchemaRef> {
    let mut columns = schema.columns.clone();
    for column in &mut columns {
        if let Some(title) = titles.iter().find(|title| title.name == column.name) {
            column.name = title.name_in(shape, text)?.to_owned();
        }
    }
    Some(Schema::new(columns))
}
