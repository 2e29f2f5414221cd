//! Names of result columns that contain literals. For example, the column of `SELECT EXISTS (… id = 7)` is
//! named after its text, including the 7. Each execution of a cached plan takes such names from its own text.

use std::ops::Range;

use crate::plan::schema::{Schema, SchemaRef};
use rutile_parser::ast;
use rutile_parser::text::shape::Shape;

/// Maximum length of a name that the parser cannot have truncated.
const NAME_BYTES_MAX: usize = 251;

/// The name of an item of the outermost select list, as a part of the statement's text.
#[derive(Clone)]
pub(in crate::binder) struct Title {
    /// The name in the text that the plan was built for.
    name: String,
    /// The arguments in the name; at least one.
    pub arguments: Range<usize>,
    /// The lengths of the text before the first argument and after the last.
    prefix_bytes: usize,
    suffix_bytes: usize,
    /// Whether the item is a string literal, which is named by its contents.
    is_string: bool,
}

impl Title {
    /// Returns the names in the outermost select list that contain arguments. Omits the names that another
    /// clause may refer to.
    pub fn find_all(statement: &ast::Statement, shape: &Shape, text: &[u8]) -> Vec<Title> {
        let ast::Statement::Query(query) = statement else { return Vec::new() };
        let ast::SetExpr::Select(select) = &query.body else { return Vec::new() };
        let is_word = |name: &str| {
            name.chars().all(|c| c.is_alphanumeric() || c == '_')
                && !name.starts_with(|c: char| c.is_numeric())
        };
        if query.any_expr(&mut |expr| matches!(expr, ast::Expr::Column(column) if !is_word(&column.name))) {
            return Vec::new();
        }
        // The contents of a string can be any name.
        let allows_strings = query.order_by.is_empty() && has_unreferenced_items(select);
        let titles = select.items.iter().filter_map(|item| match item {
            ast::SelectItem::Expr {
                expr: ast::Expr::Literal(literal, Some(position)),
                alias: None,
                title,
            } => {
                let is_string = matches!(literal, ast::Literal::Str { .. });
                let found = Title::of_literal(title, position.argument.into(), is_string);
                (found.name_in(shape, text) == Some(title) && (allows_strings || !is_string)).then_some(found)
            }
            ast::SelectItem::Expr { expr, alias: None, title } if is_named_by_text(expr) => {
                Title::locate(title, shape, text)
            }
            _ => None,
        });
        titles.collect()
    }

    fn of_literal(name: &str, argument: usize, is_string: bool) -> Title {
        let arguments = argument..argument + 1;
        Title { name: name.to_owned(), arguments, prefix_bytes: 0, suffix_bytes: 0, is_string }
    }

    /// Finds a name that occurs once in the text.
    fn locate(name: &str, shape: &Shape, text: &[u8]) -> Option<Title> {
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) {
            return None;
        }
        let mut found = text.windows(name.len()).enumerate().filter(|(_, part)| *part == name.as_bytes());
        let (Some((start, _)), None) = (found.next(), found.next()) else { return None };
        let end = start + name.len();
        let all = &shape.arguments;
        let arguments = all.partition_point(|argument| argument.span.start < start)
            ..all.partition_point(|argument| argument.span.end <= end);
        let inside = all.get(arguments.clone())?;
        let prefix_bytes = inside.first()?.span.start - start;
        let suffix_bytes = end - inside.last()?.span.end;
        Some(Title { name: name.to_owned(), arguments, prefix_bytes, suffix_bytes, is_string: false })
    }

    /// Returns the name in another text of the same shape, unless the parser might not take it verbatim.
    fn name_in<'t>(&self, shape: &Shape, text: &'t [u8]) -> Option<&'t str> {
        if self.is_string {
            let contents = shape.ascii_string(text, self.arguments.start, 0)?;
            let is_verbatim = contents.len() <= NAME_BYTES_MAX
                && contents.starts_with(|c: char| c.is_ascii_graphic())
                && !contents.contains(|c: char| c.is_ascii_control());
            return is_verbatim.then_some(contents);
        }
        let inside = shape.arguments.get(self.arguments.clone())?;
        let start = inside.first()?.span.start.checked_sub(self.prefix_bytes)?;
        let name = text.get(start..inside.last()?.span.end + self.suffix_bytes)?;
        let is_utf8mb3 = |name: &str| name.is_ascii() || name.chars().all(|c| c.len_utf8() < 4);
        std::str::from_utf8(name).ok().filter(|name| name.len() <= NAME_BYTES_MAX && is_utf8mb3(name))
    }
}

/// Returns whether a select list item without an alias is named by its own text.
fn is_named_by_text(expr: &ast::Expr) -> bool {
    match expr {
        ast::Expr::Function(call) => !call.name.eq_ignore_ascii_case("name_const"),
        _ => !matches!(expr, ast::Expr::Literal(..) | ast::Expr::Column(_) | ast::Expr::Unary { .. }),
    }
}

/// Returns whether nothing in a query block, apart from its ORDER BY clause, can refer to an item of the
/// select list.
pub(super) fn has_unreferenced_items(select: &ast::Select) -> bool {
    let has_subquery = |item: &ast::SelectItem| match item {
        ast::SelectItem::Expr { expr, .. } => expr.any(&mut |part| part.is_subquery()),
        _ => false,
    };
    !select.distinct
        && select.group_by.is_empty()
        && select.having.is_none()
        && !select.items.iter().any(has_subquery)
}

/// Returns the arguments that are items of the select list of `INSERT … SELECT`, if nothing can refer to
/// their names.
pub(super) fn inserted_literals(statement: &ast::Statement) -> Vec<usize> {
    let ast::Statement::Insert(insert) = statement else { return Vec::new() };
    let ast::InsertSource::Query(query) = &insert.source else { return Vec::new() };
    let ast::SetExpr::Select(select) = &query.body else { return Vec::new() };
    if !query.order_by.is_empty() || !has_unreferenced_items(select) {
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

/// Returns `schema` with the names that `titles` have in `text`. Returns `None` unless each changed title
/// belongs to exactly one column.
pub(super) fn renamed(schema: &Schema, titles: &[Title], shape: &Shape, text: &[u8]) -> Option<SchemaRef> {
    let mut columns = schema.columns.clone();
    for title in titles {
        let name = title.name_in(shape, text)?;
        if name == title.name {
            continue;
        }
        let mut positions =
            (0..columns.len()).filter(|position| schema.columns[*position].name == title.name);
        let (Some(position), None) = (positions.next(), positions.next()) else { return None };
        columns[position].name = name.to_owned();
    }
    Some(Schema::new(columns))
}
