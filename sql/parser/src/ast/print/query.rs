//! Canonical printing of queries.

use std::fmt::Write;

use super::{Expr, Literal, NameStyle, Printer, ResolvedColumn, quote_name};
use crate::ast::{
    Ident, IndexHintKind, IndexHintScope, Join, JoinConstraint, JoinKind, JsonColumn, JsonTable, Limit,
    OrderItem, Query, Select, SelectItem, SetExpr, SetOp, TableFactor, TableRef,
};

/// One printed item of a select list, after `*` is expanded.
struct PrintedItem {
    text: String,
    title: Ident,
    /// The title was derived from the expression.
    derived: bool,
}

/// The way a select list is printed.
#[derive(Clone, Copy, PartialEq)]
enum ListStyle<'a> {
    /// Every column with its title, for queries whose columns are referenced by name. `Some` overrides the
    /// query's own titles.
    Titled(Option<&'a [Ident]>),
    /// Explicit aliases only, for subqueries in expressions.
    Bare,
    /// The subquery of EXISTS, where `*` is printed as `1`.
    Exists,
}

impl Printer<'_> {
    /// Prints a complete query, including its WITH clause. `titles` overrides its column titles.
    pub(super) fn top_level_query(&self, query: &Query, titles: Option<&[Ident]>) -> Option<String> {
        self.query(query, ListStyle::Titled(titles))
    }

    /// Prints a subquery in an expression: `(select …)`.
    pub(super) fn subquery(&self, query: &Query) -> Option<String> {
        Some(format!("({})", self.query(query, ListStyle::Bare)?))
    }

    /// Prints the subquery of EXISTS.
    pub(super) fn exists_subquery(&self, query: &Query) -> Option<String> {
        Some(format!("({})", self.query(query, ListStyle::Exists)?))
    }

    fn query(&self, query: &Query, list: ListStyle<'_>) -> Option<String> {
        let query = match self.names {
            NameStyle::Resolved(resolved) => resolved.resolved(query),
            _ => query,
        };
        let mut text = String::new();
        if let Some(with) = &query.with {
            let mut ctes = Vec::with_capacity(with.ctes.len());
            for cte in &with.ctes {
                // MySQL omits it too, and its names may be invalid.
                if matches!(self.names, NameStyle::Resolved(resolved) if resolved.is_unused(&cte.query)) {
                    continue;
                }
                let columns = names_in_parens(&cte.columns);
                let inner = self.query(&cte.query, ListStyle::Titled(None))?;
                ctes.push(format!("{}{columns} as ({inner})", quote_name(&cte.name)));
            }
            let recursive = if with.recursive { "recursive " } else { "" };
            if !ctes.is_empty() {
                let _ = write!(text, "with {recursive}{} ", ctes.join(", "));
            }
        }
        let order = match &query.body {
            SetExpr::Select(select) => {
                let items = self.select_items(select)?;
                text.push_str(&self.select(select, &items, list)?);
                self.order_by(&query.order_by, &items)?
            }
            body => {
                text.push_str(&self.set_expr(body, list)?);
                self.order_by_titles(&query.order_by, body)?
            }
        };
        text.push_str(&order);
        if let Some(limit) = &query.limit {
            text.push_str(&self.limit(limit)?);
        }
        Some(text)
    }

    fn set_expr(&self, body: &SetExpr, list: ListStyle<'_>) -> Option<String> {
        Some(match body {
            SetExpr::Select(select) => self.select(select, &self.select_items(select)?, list)?,
            SetExpr::Values(rows) => {
                let rows: Option<Vec<_>> =
                    rows.iter().map(|row| Some(format!("row({})", self.list(row)?))).collect();
                format!("values {}", rows?.join(","))
            }
            SetExpr::Table(_) => return None,
            SetExpr::Query(query) => {
                let inner = self.query(query, list)?;
                let is_plain = matches!(query.body, SetExpr::Select(_))
                    && query.order_by.is_empty()
                    && query.limit.is_none()
                    && query.with.is_none();
                if is_plain { inner } else { format!("({inner})") }
            }
            SetExpr::SetOp { op, all, left, right } => {
                let word = match op {
                    SetOp::Union => "union",
                    SetOp::Intersect => "intersect",
                    SetOp::Except => "except",
                };
                let side = |side: &SetExpr, list| {
                    let text = self.set_expr(side, list)?;
                    let needs_parens = matches!(side, SetExpr::SetOp { op: inner, .. } if inner != op);
                    Some(if needs_parens { format!("({text})") } else { text })
                };
                let all = if *all { " all" } else { "" };
                let right_list = if let ListStyle::Titled(_) = list { ListStyle::Titled(None) } else { list };
                format!("{} {word}{all} {}", side(left, list)?, side(right, right_list)?)
            }
        })
    }

    /// Prints each item of a select list.
    fn select_items(&self, select: &Select) -> Option<Vec<PrintedItem>> {
        let mut items = Vec::with_capacity(select.items.len());
        for item in &select.items {
            match item {
                SelectItem::Expr { expr, alias, title } => items.push(PrintedItem {
                    text: self.expr(expr)?,
                    title: title.clone(),
                    derived: alias.is_none(),
                }),
                SelectItem::Wildcard | SelectItem::TableWildcard(_) => {
                    let NameStyle::Resolved(resolved) = self.names else { return None };
                    items.extend(resolved.wildcard(item).iter().map(|column| PrintedItem {
                        text: self.qualified(column),
                        title: column.name.clone(),
                        derived: true,
                    }));
                }
            }
        }
        Some(items)
    }

    fn select(&self, select: &Select, items: &[PrintedItem], list: ListStyle<'_>) -> Option<String> {
        let mut text = "select ".to_owned();
        if select.straight_join {
            text.push_str("straight_join ");
        }
        if select.distinct {
            text.push_str("distinct ");
        }
        if list == ListStyle::Exists && matches!(select.items[..], [SelectItem::Wildcard]) {
            text.push('1');
        } else {
            for (position, item) in items.iter().enumerate() {
                if position > 0 {
                    text.push(',');
                }
                text.push_str(&item.text);
                let title = match list {
                    ListStyle::Titled(Some(titles)) => titles.get(position)?,
                    ListStyle::Titled(None) => &item.title,
                    _ if item.derived => continue,
                    _ => &item.title,
                };
                let _ = write!(text, " AS {}", quote_name(title));
            }
        }
        if !select.from.is_empty() {
            let tables = select.from.iter().map(|table| self.table_ref(table));
            let _ = write!(text, " from {}", tables.collect::<Option<Vec<_>>>()?.join(" join "));
        } else if select.where_.is_some() {
            text.push_str(" from DUAL ")
        }
        if let Some(condition) = &select.where_ {
            let _ = write!(text, " where {}", self.condition(condition)?);
        }
        for (position, key) in select.group_by.iter().enumerate() {
            let prefix = if position == 0 { " group by " } else { "," };
            let _ = write!(text, "{prefix}{}", self.key(&key.expr, items)?);
        }
        if select.with_rollup {
            text.push_str(" with rollup");
        }
        if let Some(condition) = &select.having {
            let _ = write!(text, " having {}", self.condition(condition)?);
        }
        for (position, (name, window)) in select.windows.iter().enumerate() {
            let prefix = if position == 0 { " window " } else { "," };
            let _ = write!(text, "{prefix}{} AS {} ", quote_name(name), self.window(window)?);
        }
        Some(text)
    }

    /// Prints a key of GROUP BY or ORDER BY. An ordinal or a name may refer to a select list item.
    fn key(&self, expr: &Expr, items: &[PrintedItem]) -> Option<String> {
        let item = match (expr, self.names) {
            (Expr::Literal(Literal::Int(number), _), _) => {
                Some(usize::try_from(*number).ok()?.checked_sub(1)?)
            }
            (Expr::Column(name), NameStyle::Resolved(resolved)) => match resolved.column(name)? {
                ResolvedColumn::Item(position) => Some(*position),
                _ => None,
            },
            _ => None,
        };
        let Some(item) = item else { return self.expr(expr) };
        let text = &items.get(item)?.text;
        // A bare number would be parsed as an ordinal again.
        Some(if text.bytes().all(|byte| byte.is_ascii_digit()) { "''".to_owned() } else { text.clone() })
    }

    fn order_by(&self, keys: &[OrderItem], items: &[PrintedItem]) -> Option<String> {
        let keys = keys.iter().map(|key| Some((self.key(&key.expr, items)?, key.desc)));
        Some(order_by_clause(&keys.collect::<Option<Vec<_>>>()?))
    }

    /// Prints the ORDER BY of a set operation, whose columns take their titles from the first query.
    fn order_by_titles(&self, keys: &[OrderItem], body: &SetExpr) -> Option<String> {
        if keys.is_empty() {
            return Some(String::new());
        }
        let titles = self.titles(body)?;
        let key = |key: &OrderItem| {
            let text = match &key.expr {
                Expr::Literal(Literal::Int(number), _) => {
                    quote_name(titles.get(usize::try_from(*number).ok()?.checked_sub(1)?)?)
                }
                expr => self.expr(expr)?,
            };
            Some((text, key.desc))
        };
        Some(order_by_clause(&keys.iter().map(key).collect::<Option<Vec<_>>>()?))
    }

    fn titles(&self, body: &SetExpr) -> Option<Vec<Ident>> {
        match body {
            SetExpr::Select(select) => {
                Some(self.select_items(select)?.into_iter().map(|item| item.title).collect())
            }
            SetExpr::SetOp { left, .. } => self.titles(left),
            SetExpr::Query(query) => self.titles(&query.body),
            SetExpr::Values(rows) => {
                Some((0..rows.first()?.len()).map(|position| format!("column_{position}")).collect())
            }
            SetExpr::Table(_) => None,
        }
    }

    fn limit(&self, limit: &Limit) -> Option<String> {
        let count = self.expr(&limit.count)?;
        Some(match &limit.offset {
            Some(offset) => format!(" limit {},{count}", self.expr(offset)?),
            None => format!(" limit {count}"),
        })
    }

    fn table_ref(&self, table_ref: &TableRef) -> Option<String> {
        Some(match table_ref {
            TableRef::Table(factor) => self.table(factor)?,
            TableRef::Derived { query, alias, columns, lateral } => {
                let lateral = if *lateral { "lateral " } else { "" };
                let inner = self.query(query, ListStyle::Titled(None))?;
                format!("{lateral}({inner}) {}{}", self.table_alias(alias), names_in_parens(columns))
            }
            TableRef::JsonTable(table) => self.json_table(table)?,
            TableRef::Join(join) => self.join(join)?,
            TableRef::List(refs) => match &refs[..] {
                [single] => self.table_ref(single)?,
                refs => {
                    let refs = refs.iter().map(|table| self.table_ref(table)).collect::<Option<Vec<_>>>()?;
                    format!("({})", refs.join(" join "))
                }
            },
        })
    }

    fn table(&self, factor: &TableFactor) -> Option<String> {
        let name = match self.names {
            NameStyle::Resolved(resolved) => resolved.table(factor).unwrap_or(&factor.name),
            _ => &factor.name,
        };
        let schema = name.schema.as_deref().filter(|schema| !self.is_default_database(schema));
        let mut text = schema.map(|schema| format!("{}.", quote_name(schema))).unwrap_or_default()
            + &quote_name(&name.name);
        if !factor.partitions.is_empty() {
            let _ = write!(text, " PARTITION {}", names_in_parens(&factor.partitions).trim_start());
        }
        if let Some(time) = &factor.as_of {
            let _ = write!(text, " AS OF TIMESTAMP {}", self.expr(time)?);
        }
        // A table of `information_schema` is found in any case, but its columns refer to the name as written.
        let is_respelled = matches!(self.names, NameStyle::Resolved(resolved)
            if !resolved.name_case().equal(&name.name, &factor.name.name));
        if let Some(alias) = factor.alias.as_ref().or(is_respelled.then_some(&factor.name.name)) {
            let _ = write!(text, " {}", self.table_alias(alias));
        }
        for hint in &factor.index_hints {
            let kind = match hint.kind {
                IndexHintKind::Use => "USE",
                IndexHintKind::Ignore => "IGNORE",
                IndexHintKind::Force => "FORCE",
            };
            let scope = match hint.scope {
                IndexHintScope::All => "",
                IndexHintScope::Join => " FOR JOIN",
                IndexHintScope::OrderBy => " FOR ORDER BY",
                IndexHintScope::GroupBy => " FOR GROUP BY",
            };
            let quoted = |name: &Ident| match name.as_str() {
                "PRIMARY" => name.clone(),
                name => quote_name(name),
            };
            let indexes: Vec<String> = hint.indexes.iter().map(quoted).collect();
            let _ = write!(text, " {kind} INDEX{scope} ({})", indexes.join(","));
        }
        Some(text)
    }

    fn join(&self, join: &Join) -> Option<String> {
        let mut left = self.table_ref(&join.left)?;
        let mut right = self.table_ref(&join.right)?;
        let word = match join.kind {
            JoinKind::Inner => "join",
            JoinKind::Straight => "straight_join",
            JoinKind::Left => "left join",
            JoinKind::Right => {
                std::mem::swap(&mut left, &mut right);
                "left join"
            }
        };
        let condition = match (&join.constraint, self.names) {
            (JoinConstraint::None, _) => None,
            (JoinConstraint::On(condition), _) => Some(self.condition(condition)?),
            (JoinConstraint::Using(_) | JoinConstraint::Natural, NameStyle::Resolved(resolved)) => {
                let equal = resolved
                    .join_columns(join)
                    .iter()
                    .map(|(left, right)| format!("({} = {})", self.qualified(left), self.qualified(right)));
                let equal: Vec<String> = equal.collect();
                match &equal[..] {
                    [] => None,
                    [single] => Some(single.clone()),
                    conjuncts => Some(format!("({})", conjuncts.join(" and "))),
                }
            }
            _ => return None,
        };
        let on = condition.map(|condition| format!(" on({condition})")).unwrap_or_default();
        Some(format!("({left} {word} {right}{on})"))
    }

    fn json_table(&self, table: &JsonTable) -> Option<String> {
        let columns = self.json_columns(&table.columns)?;
        let document = self.expr(&table.document)?;
        let path = self.json_path(&table.path);
        Some(format!("json_table({document}, {path} columns ({columns})) {}", quote_name(&table.alias)))
    }

    fn json_columns(&self, columns: &[JsonColumn]) -> Option<String> {
        let column = |column: &JsonColumn| {
            Some(match column {
                JsonColumn::Ordinality(name) => format!("{} for ordinality", quote_name(name)),
                JsonColumn::Exists { name, ty, path } => {
                    let ty = self.column_type(ty)?;
                    format!("{} {ty} exists path {}", quote_name(name), self.json_path(path))
                }
                JsonColumn::Value { name, ty, path, on_empty, on_error } => {
                    let ty = self.column_type(ty)?;
                    let mut text = format!("{} {ty} path {}", quote_name(name), self.json_path(path));
                    text.push_str(&self.json_fallback(on_empty, "empty")?);
                    text.push_str(&self.json_fallback(on_error, "error")?);
                    text
                }
                JsonColumn::Nested { path, columns } => {
                    format!("nested path {} columns ({})", self.json_path(path), self.json_columns(columns)?)
                }
            })
        };
        Some(columns.iter().map(column).collect::<Option<Vec<_>>>()?.join(", "))
    }
}

/// Returns ` (a, b)`, or an empty string if there are no names.
fn names_in_parens(names: &[Ident]) -> String {
    if names.is_empty() {
        return String::new();
    }
    let names: Vec<String> = names.iter().map(|name| quote_name(name)).collect();
    format!(" ({})", names.join(","))
}

/// Returns ` order by a,b desc`, or an empty string if there are no keys.
fn order_by_clause(keys: &[(String, bool)]) -> String {
    let mut text = String::new();
    for (position, (key, desc)) in keys.iter().enumerate() {
        let prefix = if position == 0 { " order by " } else { "," };
        let _ = write!(text, "{prefix}{key}{}", if *desc { " desc" } else { "" });
    }
    text
}
