//! Name scopes: the columns of a query's FROM clause, chained to those of the enclosing queries.

use std::cell::RefCell;
use std::rc::Rc;

use rutile_base::checkpoint::checkpoint;
use rutile_error::{Error, Result};
use rutile_expr::Expr;
use rutile_parser::NameCase;
use rutile_parser::ast::ColumnName;

use super::uses::ColumnSource;
use crate::plan::OutputColumn;
use crate::plan::logical::BoundAggregateCall;
use crate::plan::schema::ColumnId;

/// The clause in which a name occurs, as reported in MySQL's error messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Clause {
    FieldList,
    Where,
    On,
    GroupBy,
    Having,
    OrderBy,
    WindowPartition,
    WindowOrder,
    /// The document of JSON_TABLE.
    TableFunction,
    /// LIMIT, DEFAULT expressions and SET of a variable, where no columns are in scope.
    Values,
}

impl Clause {
    /// Returns the clause name used in messages such as `Unknown column 'x' in 'where clause'`.
    pub fn name(self) -> &'static str {
        match self {
            Clause::FieldList | Clause::Values => "field list",
            Clause::TableFunction => "a table function argument",
            Clause::Where => "where clause",
            Clause::On => "on clause",
            Clause::GroupBy => "group statement",
            Clause::Having => "having clause",
            Clause::OrderBy => "order clause",
            Clause::WindowPartition => "window partition by",
            Clause::WindowOrder => "window order by",
        }
    }
}

/// A column in scope.
#[derive(Debug, Clone)]
pub struct ScopeColumn {
    pub column: OutputColumn,
    /// Whether `*` and `t.*` include the column. An invisible column must be named explicitly.
    pub visible: bool,
    /// Whether `*` skips the column because USING or NATURAL coalesced it with the other side's column.
    pub coalesced: bool,
    /// Position in its table, and therefore in `t.*`.
    pub position: usize,
    /// The table or view column, on which a lookup requires SELECT; `None` for a derived column.
    pub source: Option<ColumnSource>,
}

/// The columns of one FROM clause, in the order of `*`.
#[derive(Debug, Clone, Default)]
pub struct Scope {
    pub columns: Vec<ScopeColumn>,
    /// Database (empty for derived tables) and alias of each table.
    pub tables: Vec<(String, String)>,
    /// The rules for the names in `tables`.
    pub name_case: NameCase,
}

/// Scopes from the innermost query outwards.
#[derive(Debug, Clone, Default)]
pub struct ScopeChain {
    pub scope: Rc<Scope>,
    pub outer: Option<Rc<ScopeChain>>,
    /// Aggregates that belong to this query but occur in its subqueries; `None` where aggregates are not
    /// allowed.
    pub aggregates: RefCell<Option<Vec<BoundAggregateCall>>>,
    /// The select list as subqueries see it: each title, with its expression once that is bound.
    pub items: RefCell<Vec<(String, Option<Expr>)>>,
}

impl Scope {
    /// Creates a scope to which tables will be added.
    pub fn new(name_case: NameCase) -> Scope {
        Scope { name_case, ..Scope::default() }
    }

    /// Adds a table's columns.
    ///
    /// # Errors
    ///
    /// Fails with `NonUniqTable` if the alias is already in scope.
    pub fn add_table(
        &mut self,
        db: &str,
        alias: &str,
        columns: impl IntoIterator<Item = (OutputColumn, bool)>,
    ) -> Result<()> {
        self.check_unique(db, alias)?;
        self.tables.push((db.to_owned(), alias.to_owned()));
        self.columns.extend(columns.into_iter().enumerate().map(|(position, (column, visible))| {
            ScopeColumn { column, visible, coalesced: false, position, source: None }
        }));
        Ok(())
    }

    /// The scope of a join: the left columns, then the right ones.
    ///
    /// # Errors
    ///
    /// Fails with `NonUniqTable` if both sides have the same alias.
    pub fn concat(mut self, right: Scope) -> Result<Scope> {
        if self.tables.is_empty() {
            self.name_case = right.name_case;
        }
        for (db, alias) in &right.tables {
            self.check_unique(db, alias)?;
        }
        self.columns.extend(right.columns);
        self.tables.extend(right.tables);
        Ok(self)
    }

    fn check_unique(&self, db: &str, alias: &str) -> Result<()> {
        let is_duplicate = self.has_table(Some(db), alias);
        if is_duplicate { Err(Error::NonUniqTable { table: alias.to_owned() }) } else { Ok(()) }
    }

    /// Looks up a column in this scope only, and records that the statement reads it.
    ///
    /// # Errors
    ///
    /// Fails with `AmbiguousColumn` if several columns match.
    pub fn find(&self, name: &ColumnName, clause: Clause) -> Result<Option<&OutputColumn>> {
        self.find_among(name, clause, |_| true)
    }

    /// Like [`Scope::find`], but considers only the columns that `is_eligible` accepts.
    ///
    /// # Errors
    ///
    /// Fails with `AmbiguousColumn` if several eligible columns match.
    pub fn find_among(
        &self,
        name: &ColumnName,
        clause: Clause,
        is_eligible: impl Fn(ColumnId) -> bool,
    ) -> Result<Option<&OutputColumn>> {
        let mut found = self.columns.iter().filter(|candidate| {
            is_named(self.name_case, &candidate.column, name)
                && !(name.table.is_none() && candidate.coalesced)
                && is_eligible(candidate.column.id)
        });
        let first = found.next();
        let second = found.next();
        if second.is_some() {
            return Err(Error::AmbiguousColumn {
                column: name.to_string(),
                clause: clause.name().to_owned(),
            });
        }
        if let Some(source) = first.and_then(|candidate| candidate.source.as_ref()) {
            source.record_read();
        }
        Ok(first.map(|candidate| &candidate.column))
    }

    /// Returns whether a table with this name, `t` or `db.t`, is in scope.
    pub fn has_table(&self, schema: Option<&str>, table: &str) -> bool {
        self.tables.iter().any(|(db, alias)| names_table(self.name_case, (schema, table), (db, alias)))
    }
}

impl ScopeChain {
    pub fn new(scope: Scope, outer: Option<Rc<ScopeChain>>) -> Self {
        ScopeChain { scope: Rc::new(scope), outer, aggregates: RefCell::default(), items: RefCell::default() }
    }

    /// Returns the outer query in which an aggregate of `columns` is evaluated, or `None` if it belongs to
    /// this query. The aggregate belongs to the innermost query that provides one of the columns: in
    /// `SELECT (SELECT MAX(t.a) FROM u) FROM t`, the outer query computes `MAX`. If that query does not allow
    /// aggregates here, the nearest query inside it that allows them is used. An aggregate without columns
    /// belongs to this query if `allowed_here`.
    pub fn aggregation_scope(&self, columns: &[ColumnId], allowed_here: bool) -> Option<&ScopeChain> {
        let provides_column =
            |level: &ScopeChain| level.scope.columns.iter().any(|c| columns.contains(&c.column.id));
        if provides_column(self) || (columns.is_empty() && allowed_here) {
            return None;
        }
        let mut target = None;
        let mut chain = self.outer.as_deref();
        while let Some(level) = chain {
            if level.aggregates.borrow().is_some() {
                target = Some(level);
            }
            if provides_column(level) || (columns.is_empty() && target.is_some()) {
                return target;
            }
            chain = level.outer.as_deref();
        }
        None
    }

    /// Looks up `name` in the select lists of the outer queries.
    ///
    /// # Errors
    ///
    /// Fails with `ForwardReference` if the item is not bound yet.
    pub fn outer_item(&self, name: &str) -> Result<Option<Expr>> {
        let mut chain = self.outer.as_deref();
        while let Some(level) = chain {
            let items = level.items.borrow();
            match items.iter().find(|(title, _)| names_equal(title, name)) {
                Some((_, Some(expr))) => return Ok(Some(expr.clone())),
                Some((_, None)) => return Err(Error::ForwardReference { name: name.to_owned() }),
                None => chain = level.outer.as_deref(),
            }
        }
        Ok(None)
    }

    /// Returns whether a column comes from the tables of this query or an enclosing one.
    pub fn has_column(&self, id: ColumnId) -> bool {
        self.scope.columns.iter().any(|c| c.column.id == id)
            || self.outer.as_ref().is_some_and(|outer| outer.has_column(id))
    }

    /// Returns whether an enclosing query allows aggregates at this point.
    pub fn outer_allows_aggregates(&self) -> bool {
        let mut chain = self.outer.as_deref();
        while let Some(level) = chain {
            if level.aggregates.borrow().is_some() {
                return true;
            }
            chain = level.outer.as_deref();
        }
        false
    }

    /// Resolves a column name in this scope, then in the enclosing ones.
    ///
    /// # Errors
    ///
    /// Fails with `BadField` if no column matches, or `AmbiguousColumn` if several do.
    pub fn resolve(&self, name: &ColumnName, clause: Clause) -> Result<&OutputColumn> {
        let mut chain = Some(self);
        while let Some(level) = chain {
            if let Some(column) = level.scope.find(name, clause)? {
                return Ok(column);
            }
            chain = level.outer.as_deref();
        }
        Err(Error::bad_field(name.to_string(), clause.name()))
    }
}

/// Returns whether `name`, with its qualifiers, refers to the column.
pub fn is_named(case: NameCase, column: &OutputColumn, name: &ColumnName) -> bool {
    let is_qualifier =
        |table: &str| names_table(case, (name.schema.as_deref(), table), (&column.db, &column.table));
    names_equal(&column.name, &name.name) && name.table.as_deref().is_none_or(is_qualifier)
}

/// Returns whether `[schema.]table` refers to the table of `db` that has this alias.
pub fn names_table(case: NameCase, (schema, table): (Option<&str>, &str), (db, alias): (&str, &str)) -> bool {
    checkpoint(1);
    case.equal(alias, table) && schema.is_none_or(|schema| case.same_database(db, schema))
}

/// Compares the names of two columns or windows, which always ignore case.
pub fn names_equal(a: &str, b: &str) -> bool {
    checkpoint(1);
    NameCase::Insensitive.equal(a, b)
}

#[cfg(test)]
mod tests {
    use rutile_types::FieldType;

    use super::*;

    fn scope(db: &str, alias: &str, names: &[&str], first_id: usize) -> Scope {
        let mut scope = Scope::new(NameCase::Insensitive);
        let columns = names.iter().enumerate().map(|(i, name)| {
            let mut column = OutputColumn::computed(first_id + i, *name, FieldType::bigint());
            column.table = alias.to_owned();
            column.db = db.to_owned();
            (column, true)
        });
        scope.add_table(db, alias, columns).expect("the first table");
        scope
    }

    fn name(text: &str) -> ColumnName {
        let parts: Vec<&str> = text.split('.').collect();
        let (schema, table, name) = match parts[..] {
            [name] => (None, None, name),
            [table, name] => (None, Some(table), name),
            [schema, table, name] => (Some(schema), Some(table), name),
            _ => panic!("{text}"),
        };
        ColumnName { schema: schema.map(Into::into), table: table.map(Into::into), name: name.into() }
    }

    #[test]
    fn lookup_accepts_qualifiers_and_ignores_case() {
        let joined =
            scope("d", "t", &["a", "b"], 0).concat(scope("d", "u", &["b", "c"], 2)).expect("two tables");
        let id = |text: &str| joined.find(&name(text), Clause::Where).map(|c| c.map(|c| c.id));
        assert_eq!(id("A"), Ok(Some(0)));
        assert_eq!(id("u.b"), Ok(Some(2)));
        assert_eq!(id("d.T.B"), Ok(Some(1)));
        assert_eq!(id("x.t.b"), Ok(None));
        assert_eq!(
            id("b"),
            Err(Error::AmbiguousColumn { column: "b".into(), clause: "where clause".into() })
        );
    }

    #[test]
    fn alias_must_be_unique_per_database() {
        let duplicate = scope("d", "t", &["a"], 0).concat(scope("d", "T", &["a"], 1));
        assert_eq!(duplicate.err(), Some(Error::NonUniqTable { table: "T".into() }));
        assert!(scope("d", "t", &["a"], 0).concat(scope("e", "t", &["a"], 1)).is_ok());
    }

    #[test]
    fn inner_names_shadow_outer_names() {
        let outer = Rc::new(ScopeChain::new(scope("d", "t", &["a", "b"], 0), None));
        let chain = ScopeChain::new(scope("d", "u", &["b"], 2), Some(outer));
        assert_eq!(chain.resolve(&name("b"), Clause::Where).map(|c| c.id), Ok(2));
        assert_eq!(chain.resolve(&name("a"), Clause::Where).map(|c| c.id), Ok(0));
        assert_eq!(
            chain.resolve(&name("t.z"), Clause::Having).map(|c| c.id),
            Err(Error::bad_field("t.z", "having clause"))
        );
    }
}
