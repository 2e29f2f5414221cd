//! Traversal of expression trees.

use super::expr::{ColumnName, Expr};
use super::{
    CreateTable, InsertSource, JoinConstraint, ObjectName, ProgramKind, Query, SelectItem, SetExpr, SetItem,
    Statement, TableRef,
};

impl Expr {
    /// Returns the direct subexpressions from left to right, without descending into subqueries.
    pub fn children(&self) -> Vec<&Expr> {
        match self {
            Expr::Literal(..)
            | Expr::Column(_)
            | Expr::Param(_)
            | Expr::UserVar(_)
            | Expr::SystemVar { .. }
            | Expr::Exists(_)
            | Expr::Subquery(_)
            | Expr::Unit(_)
            | Expr::Default(_)
            | Expr::Values(_) => Vec::new(),
            Expr::Assign { value: expr, .. }
            | Expr::Unary { expr, .. }
            | Expr::IsNull { expr, .. }
            | Expr::IsTruth { expr, .. }
            | Expr::InSubquery { expr, .. }
            | Expr::Quantified { left: expr, .. }
            | Expr::Cast { expr, .. }
            | Expr::AtUtc(expr)
            | Expr::ConvertUsing { expr, .. }
            | Expr::Collate { expr, .. }
            | Expr::Extract { expr, .. }
            | Expr::Interval { value: expr, .. }
            | Expr::Match { against: expr, .. } => vec![expr],
            Expr::JsonValue(value) => vec![&value.document],
            Expr::Binary { left, right, .. } => vec![left, right],
            Expr::MemberOf { expr, array } => vec![expr, array],
            Expr::Regexp { expr, pattern, .. } => vec![expr, pattern],
            Expr::Between { expr, low, high, .. } => vec![expr, low, high],
            Expr::InList { expr, list, .. } => std::iter::once(&**expr).chain(list).collect(),
            Expr::Like { expr, pattern, escape, .. } => {
                [&**expr, pattern].into_iter().chain(escape.as_deref()).collect()
            }
            Expr::Row(items) | Expr::Char { args: items, .. } => items.iter().collect(),
            Expr::Case { operand, whens, else_ } => {
                let whens = whens.iter().flat_map(|(when, then)| [when, then]);
                operand.as_deref().into_iter().chain(whens).chain(else_.as_deref()).collect()
            }
            Expr::Function(function) => {
                function.args.iter().chain(function.order_by.iter().map(|item| &item.expr)).collect()
            }
            Expr::Trim { remove, from, .. } => remove.as_deref().into_iter().chain([&**from]).collect(),
        }
    }

    /// Returns whether this node has a subquery as an operand.
    pub fn is_subquery(&self) -> bool {
        matches!(
            self,
            Expr::Subquery(_) | Expr::Exists(_) | Expr::InSubquery { .. } | Expr::Quantified { .. }
        )
    }

    /// Returns whether this expression or any subexpression satisfies `test`.
    pub fn any(&self, test: &mut dyn FnMut(&Expr) -> bool) -> bool {
        test(self) || self.children().into_iter().any(|child| child.any(test))
    }

    /// Returns the referenced columns from left to right.
    pub fn column_names(&self) -> Vec<&ColumnName> {
        let mut names = Vec::new();
        self.collect_columns(&mut names);
        names
    }

    fn collect_columns<'a>(&'a self, names: &mut Vec<&'a ColumnName>) {
        if let Expr::Column(name) = self {
            names.push(name);
        }
        self.children().into_iter().for_each(|child| child.collect_columns(names));
    }
}

/// A name of a schema object in a statement.
#[derive(Debug, Clone, PartialEq)]
pub enum ObjectReference {
    /// A table, a view or a common table expression, and whether the statement may change its rows.
    Table {
        name: ObjectName,
        may_write: bool,
    },
    /// A table `AS OF TIMESTAMP`, which may differ from the table that has this name now.
    PastTable,
    Routine(ProgramKind, ObjectName),
}

impl CreateTable {
    /// Returns the tables that `LIKE` or the query names, including common table expressions.
    pub fn sources(&self) -> Vec<ObjectName> {
        let query = self.select.iter().map(|select| Statement::Query(select.query.clone()));
        let tables = query.flat_map(|query| query.references()).filter_map(|reference| match reference {
            ObjectReference::Table { name, .. } => Some(name),
            ObjectReference::PastTable | ObjectReference::Routine(..) => None,
        });
        self.like.iter().cloned().chain(tables).collect()
    }
}

/// The outermost expressions, queries and table references of a statement.
struct StatementParts<'a> {
    exprs: Vec<&'a Expr>,
    queries: Vec<&'a Query>,
    /// The FROM clause of UPDATE or DELETE.
    tables: &'a [TableRef],
}

impl StatementParts<'_> {
    /// Calls `visit` on all expressions, including those of subqueries.
    fn for_each_expr(&self, visit: &mut dyn FnMut(&Expr)) {
        let mut test = |expr: &Expr| {
            visit(expr);
            false
        };
        for query in &self.queries {
            query.any_expr(&mut test);
        }
        for table in self.tables {
            any_in_table(table, &mut test);
        }
        for expr in &self.exprs {
            any_with_subqueries(expr, &mut test);
        }
    }
}

impl Statement {
    /// Returns the tables and routines that a query, a DML statement, SET or CALL names.
    pub fn references(&self) -> Vec<ObjectReference> {
        let mut found = match self {
            Statement::Insert(insert) => {
                vec![ObjectReference::Table { name: insert.table.clone(), may_write: true }]
            }
            Statement::Call(call) => {
                vec![ObjectReference::Routine(ProgramKind::Procedure, call.name.clone())]
            }
            _ => Vec::new(),
        };
        let parts = self.parts();
        parts.tables.iter().for_each(|table| tables_of_reference(table, true, &mut found));
        parts.queries.iter().for_each(|query| tables_of_query(query, &mut found));
        parts.for_each_expr(&mut |expr| match expr {
            Expr::Exists(query)
            | Expr::Subquery(query)
            | Expr::InSubquery { query, .. }
            | Expr::Quantified { query, .. } => tables_of_query(query, &mut found),
            Expr::Function(call) if call.stored_name().is_some() => {
                let name = ObjectName { schema: call.schema.clone(), name: call.name.clone() };
                found.push(ObjectReference::Routine(ProgramKind::Function, name));
            }
            _ => {}
        });
        found
    }

    /// Calls `visit` on the name of each user variable that a query or DML statement assigns with `:=`.
    pub fn for_each_assigned_variable(&self, visit: &mut dyn FnMut(&str)) {
        self.parts().for_each_expr(&mut |expr| {
            if let Expr::Assign { var, .. } = expr {
                visit(var);
            }
        });
    }

    /// Returns whether a query or DML statement calls `LAST_INSERT_ID()` with an argument, which assigns it.
    #[must_use]
    pub fn assigns_last_insert_id(&self) -> bool {
        let mut assigns = false;
        self.parts().for_each_expr(&mut |expr| {
            assigns |= matches!(expr, Expr::Function(function)
                if !function.args.is_empty() && function.name.eq_ignore_ascii_case("last_insert_id"));
        });
        assigns
    }

    fn parts(&self) -> StatementParts<'_> {
        let mut exprs: Vec<&Expr> = Vec::new();
        let mut queries: Vec<&Query> = Vec::new();
        let mut tables: &[TableRef] = &[];
        match self {
            Statement::Query(query) => queries.push(query),
            Statement::Do(values) => exprs.extend(values),
            Statement::Call(call) => exprs.extend(&call.args),
            Statement::Set(items) => exprs.extend(items.iter().filter_map(|item| match item {
                SetItem::User { value, .. } => Some(value),
                SetItem::System { value, .. } => value.as_ref(),
                _ => None,
            })),
            Statement::LoadData(load) => {
                exprs.extend(load.assignments.iter().map(|assignment| &assignment.value))
            }
            Statement::Insert(insert) => {
                match &insert.source {
                    InsertSource::Values(rows) => {
                        exprs.extend(
                            rows.iter().flatten().filter(|value| !matches!(value, Expr::Literal(..))),
                        );
                    }
                    InsertSource::Query(query) => queries.push(query),
                }
                exprs.extend(insert.on_duplicate.iter().map(|assignment| &assignment.value));
            }
            Statement::Update(update) => {
                queries.extend(update.with.iter().flat_map(|with| &with.ctes).map(|cte| &cte.query));
                tables = &update.from;
                exprs.extend(update.assignments.iter().map(|assignment| &assignment.value));
                exprs.extend(update.where_.iter().chain(update.order_by.iter().map(|key| &key.expr)));
            }
            Statement::Delete(delete) => {
                queries.extend(delete.with.iter().flat_map(|with| &with.ctes).map(|cte| &cte.query));
                tables = &delete.from;
                exprs.extend(delete.where_.iter().chain(delete.order_by.iter().map(|key| &key.expr)));
            }
            _ => {}
        }
        StatementParts { exprs, queries, tables }
    }
}

/// Adds the tables of a query, except for those in the subqueries of its expressions.
fn tables_of_query(query: &Query, found: &mut Vec<ObjectReference>) {
    query.with.iter().flat_map(|with| &with.ctes).for_each(|cte| tables_of_query(&cte.query, found));
    let mut bodies = vec![&query.body];
    while let Some(body) = bodies.pop() {
        match body {
            SetExpr::Select(select) => {
                select.from.iter().for_each(|table| tables_of_reference(table, false, found))
            }
            SetExpr::Table(name) => {
                found.push(ObjectReference::Table { name: name.clone(), may_write: false })
            }
            SetExpr::Query(query) => tables_of_query(query, found),
            SetExpr::SetOp { left, right, .. } => bodies.extend([&**left, &**right]),
            SetExpr::Values(_) => {}
        }
    }
}

fn tables_of_reference(table: &TableRef, may_write: bool, found: &mut Vec<ObjectReference>) {
    match table {
        TableRef::Table(factor) if factor.as_of.is_some() => found.push(ObjectReference::PastTable),
        TableRef::Table(factor) => {
            found.push(ObjectReference::Table { name: factor.name.clone(), may_write })
        }
        TableRef::Derived { query, .. } => tables_of_query(query, found),
        TableRef::JsonTable(_) => {}
        TableRef::Join(join) => {
            tables_of_reference(&join.left, may_write, found);
            tables_of_reference(&join.right, may_write, found);
        }
        TableRef::List(refs) => refs.iter().for_each(|table| tables_of_reference(table, may_write, found)),
    }
}

impl Query {
    /// Returns whether any expression in the query or its subqueries satisfies `test`.
    pub fn any_expr(&self, test: &mut dyn FnMut(&Expr) -> bool) -> bool {
        let limits = self.limit.iter().flat_map(|limit| [Some(&limit.count), limit.offset.as_ref()]);
        self.with.iter().flat_map(|with| &with.ctes).any(|cte| cte.query.any_expr(test))
            || any_in_body(&self.body, test)
            || self.order_by.iter().any(|key| any_with_subqueries(&key.expr, test))
            || limits.flatten().any(|limit| any_with_subqueries(limit, test))
    }
}

fn any_in_body(body: &SetExpr, test: &mut dyn FnMut(&Expr) -> bool) -> bool {
    match body {
        SetExpr::Select(select) => {
            let windows = select.windows.iter().map(|(_, window)| window);
            let windows =
                windows.flat_map(|w| w.partition_by.iter().chain(w.order_by.iter().map(|k| &k.expr)));
            select
                .items
                .iter()
                .any(|item| matches!(item, SelectItem::Expr { expr, .. } if any_with_subqueries(expr, test)))
                || select.from.iter().any(|table| any_in_table(table, test))
                || select.where_.iter().chain(&select.having).any(|expr| any_with_subqueries(expr, test))
                || select.group_by.iter().any(|key| any_with_subqueries(&key.expr, test))
                || windows.into_iter().any(|expr| any_with_subqueries(expr, test))
        }
        SetExpr::Values(rows) => rows.iter().flatten().any(|expr| any_with_subqueries(expr, test)),
        SetExpr::Table(_) => false,
        SetExpr::Query(query) => query.any_expr(test),
        SetExpr::SetOp { left, right, .. } => any_in_body(left, test) || any_in_body(right, test),
    }
}

fn any_in_table(table: &TableRef, test: &mut dyn FnMut(&Expr) -> bool) -> bool {
    match table {
        TableRef::Table(factor) => factor.as_of.as_ref().is_some_and(|time| any_with_subqueries(time, test)),
        TableRef::Derived { query, .. } => query.any_expr(test),
        TableRef::JsonTable(table) => any_with_subqueries(&table.document, test),
        TableRef::Join(join) => {
            any_in_table(&join.left, test)
                || any_in_table(&join.right, test)
                || matches!(&join.constraint, JoinConstraint::On(condition) if any_with_subqueries(condition, test))
        }
        TableRef::List(refs) => refs.iter().any(|table| any_in_table(table, test)),
    }
}

/// Like [`Expr::any`], but also descends into subqueries.
fn any_with_subqueries(expr: &Expr, test: &mut dyn FnMut(&Expr) -> bool) -> bool {
    let query = match expr {
        Expr::Exists(query) | Expr::Subquery(query) => Some(query),
        Expr::InSubquery { query, .. } | Expr::Quantified { query, .. } => Some(query),
        _ => None,
    };
    test(expr)
        || expr.children().into_iter().any(|child| any_with_subqueries(child, test))
        || query.is_some_and(|query| query.any_expr(test))
}
