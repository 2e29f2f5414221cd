//! Parses PARTITION BY and the partition operations of ALTER TABLE.

use rutile_error::{Error, Result};

use crate::ast::{
    MaintenanceOp, PartitionAction, PartitionClause, PartitionDef, PartitionFunctionDef, PartitionKeyDef,
    PartitionMethod, PartitionNames, PartitionValueDef, PartitionValuesDef,
};
use crate::grammar::cursor::Parser;
use crate::lexer::Tok;

const PARTITION_COUNT_MISMATCH: &str = "Wrong number of partitions defined, mismatch with previous setting";
const SUBPARTITION_COUNT_MISMATCH: &str =
    "Wrong number of subpartitions defined, mismatch with previous setting";
/// Maximum number of values in a row of `VALUES IN`.
const ROW_VALUES_MAX: usize = 16;
const INCONSISTENT_COLUMN_LISTS: &str = "Inconsistency in usage of column lists for partitioning";
const ROW_EXPRESSIONS_NOT_ALLOWED: &str =
    "Row expressions in VALUES IN only allowed for multi-field column partitioning";

/// The constraints that the partitioning function places on the partition definitions.
#[derive(Clone, Copy)]
struct PartitionShape {
    method: Option<PartitionMethod>,
    /// Number of partitioning columns. `None` for an expression, or if it depends on the existing table.
    columns: Option<usize>,
    has_sub: bool,
}

impl Parser<'_> {
    fn error_with_reason(&self, reason: &str, offset: usize) -> Error {
        match self.error_at(offset) {
            Error::Parse { near, line } => Error::ParseReason { reason: reason.to_owned(), near, line },
            error => error,
        }
    }

    /// `PARTITION BY …`
    ///
    /// # Errors
    ///
    /// Returns a syntax error, or error 1480 or 1500 if the definitions do not match the partitioning method.
    pub fn partition_clause(&mut self) -> Result<PartitionClause> {
        self.expect_kws(&["PARTITION", "BY"])?;
        let function = self.partition_function(true)?;
        let count = if self.eat_kw("PARTITIONS") { Some(self.partition_count()?) } else { None };
        let mut sub = None;
        let mut sub_count = None;
        if self.eat_kw("SUBPARTITION") {
            self.expect_kw("BY")?;
            sub = Some(self.partition_function(false)?);
            if self.eat_kw("SUBPARTITIONS") {
                sub_count = Some(self.partition_count()?);
            }
        }
        let columns = match &function.by {
            PartitionKeyDef::Expr(..) => None,
            PartitionKeyDef::Columns(columns) => Some(columns.len()),
        };
        let shape = PartitionShape { method: Some(function.method), columns, has_sub: sub.is_some() };
        let start = self.tok.start;
        let partitions = if self.is(Tok::LParen) { self.partition_defs(shape)? } else { Vec::new() };
        if count.is_some_and(|count| !partitions.is_empty() && count != partitions.len() as u64) {
            return Err(self.error_with_reason(PARTITION_COUNT_MISMATCH, start));
        }
        let declared = partitions.first().map_or(0, |partition| partition.subpartitions.len() as u64);
        if sub_count.is_some_and(|count| count > 0 && declared > 0 && count != declared) {
            return Err(self.error_with_reason(SUBPARTITION_COUNT_MISMATCH, start));
        }
        self.check_values(function.method, &partitions, start)?;
        Ok(PartitionClause { function, count, sub, sub_count, partitions })
    }

    /// Checks that every partition has a VALUES clause if the method requires one.
    fn check_values(&self, method: PartitionMethod, partitions: &[PartitionDef], start: usize) -> Result<()> {
        if partitions.iter().all(|partition| partition.values != PartitionValuesDef::None) {
            return Ok(());
        }
        let values = match method {
            PartitionMethod::Range => ("RANGE", "LESS THAN"),
            PartitionMethod::List => ("LIST", "IN"),
            PartitionMethod::Hash { .. } | PartitionMethod::Key { .. } => return Ok(()),
        };
        let (name, values) = values;
        let reason = format!(
            "Syntax error: {name} PARTITIONING requires definition of VALUES {values} for each partition"
        );
        Err(self.error_with_reason(&reason, start))
    }

    fn partition_count(&mut self) -> Result<u64> {
        if !self.is(Tok::Int) {
            return Err(self.error());
        }
        self.unsigned()
    }

    fn partition_function(&mut self, is_top_level: bool) -> Result<PartitionFunctionDef> {
        let linear = self.eat_kw("LINEAR");
        let method = match self.eat_any(&["HASH", "KEY"]) {
            Some("HASH") => PartitionMethod::Hash { linear },
            Some(_) => {
                let mut algorithm = 2;
                if self.eat_kw("ALGORITHM") {
                    self.expect(Tok::Eq)?;
                    let offset = self.tok.start;
                    algorithm = match self.unsigned()? {
                        number @ (1 | 2) => number as u8,
                        _ => return Err(self.error_at(offset)),
                    };
                }
                let columns = if self.at_empty_list() {
                    self.bump();
                    self.bump();
                    Vec::new()
                } else {
                    self.paren_list(Self::ident)?
                };
                let method = PartitionMethod::Key { linear, algorithm };
                return Ok(PartitionFunctionDef { method, by: PartitionKeyDef::Columns(columns) });
            }
            None if linear || !is_top_level => return Err(self.error()),
            None => match self.eat_any(&["RANGE", "LIST"]) {
                Some("RANGE") => PartitionMethod::Range,
                Some(_) => PartitionMethod::List,
                None => return Err(self.error()),
            },
        };
        let with_columns = matches!(method, PartitionMethod::Range | PartitionMethod::List);
        if with_columns && self.eat_kw("COLUMNS") {
            let columns = self.paren_list(Self::ident)?;
            return Ok(PartitionFunctionDef { method, by: PartitionKeyDef::Columns(columns) });
        }
        self.expect(Tok::LParen)?;
        let start = self.tok.start;
        if self.is_any(&["SELECT", "WITH"]) || (self.is(Tok::LParen) && self.at_paren_query()) {
            return Err(self.error());
        }
        let expr = Box::new(self.expr()?);
        let text = self.text_from(start);
        self.expect(Tok::RParen)?;
        Ok(PartitionFunctionDef { method, by: PartitionKeyDef::Expr(expr, text) })
    }

    fn at_empty_list(&self) -> bool {
        self.is(Tok::LParen) && self.peek().kind == Tok::RParen
    }

    fn partition_defs(&mut self, shape: PartitionShape) -> Result<Vec<PartitionDef>> {
        let mut subpartition_count = None;
        self.paren_list(|p| p.partition_def(shape, &mut subpartition_count))
    }

    /// Parses one partition definition. `subpartition_count` is the count that the previous partitions had.
    fn partition_def(
        &mut self,
        shape: PartitionShape,
        subpartition_count: &mut Option<usize>,
    ) -> Result<PartitionDef> {
        self.expect_kw("PARTITION")?;
        let name = self.ident()?;
        let values = self.partition_values(shape)?;
        let options = self.partition_options()?;
        let start = self.tok.start;
        let subpartitions = if !self.is(Tok::LParen) {
            Vec::new()
        } else if shape.method.is_some() && !shape.has_sub {
            return Err(Error::Subpartition);
        } else {
            self.paren_list(Self::subpartition_def)?
        };
        // All partitions must define the same number of subpartitions.
        match *subpartition_count {
            Some(count) if count != subpartitions.len() => {
                let offset = if subpartitions.is_empty() { self.tok.start } else { start };
                return Err(self.error_with_reason(SUBPARTITION_COUNT_MISMATCH, offset));
            }
            _ => *subpartition_count = Some(subpartitions.len()),
        }
        Ok(PartitionDef { name, values, options, subpartitions })
    }

    fn subpartition_def(&mut self) -> Result<PartitionDef> {
        self.expect_kw("SUBPARTITION")?;
        let name = self.ident_or_string()?;
        let options = self.partition_options()?;
        Ok(PartitionDef { name, values: PartitionValuesDef::None, options, subpartitions: Vec::new() })
    }

    fn partition_values(&mut self, shape: PartitionShape) -> Result<PartitionValuesDef> {
        let start = self.tok.start;
        if !self.eat_kw("VALUES") {
            return Ok(PartitionValuesDef::None);
        }
        let wrong_values_error = |name: &str, values: &str| {
            Err(Error::PartitionWrongValues { method: name.to_owned(), values: values.to_owned() })
        };
        if self.eat_kws(&["LESS", "THAN"]) {
            if !self.is(Tok::LParen) && !self.is_kw("MAXVALUE") {
                return Err(self.error());
            }
            if shape.method.is_some_and(|method| method != PartitionMethod::Range) {
                return wrong_values_error("RANGE", "LESS THAN");
            }
            if self.eat_kw("MAXVALUE") {
                if shape.columns.is_some_and(|columns| columns > 1) {
                    return Err(self.error_with_reason(INCONSISTENT_COLUMN_LISTS, start));
                }
                return Ok(PartitionValuesDef::LessThan(vec![PartitionValueDef::MaxValue]));
            }
            self.expect(Tok::LParen)?;
            let values = self.comma_list(Self::partition_value)?;
            if values.len() < shape.columns.unwrap_or(1) {
                return Err(self.error_with_reason(INCONSISTENT_COLUMN_LISTS, self.tok.start));
            }
            self.expect(Tok::RParen)?;
            return Ok(PartitionValuesDef::LessThan(values));
        }
        self.expect_kw("IN")?;
        if shape.method.is_some_and(|method| method != PartitionMethod::List) {
            return wrong_values_error("LIST", "IN");
        }
        let start = self.tok.start;
        self.expect(Tok::LParen)?;
        let rows = self.is(Tok::LParen);
        let list = self.comma_list(|p| {
            if rows {
                p.expect(Tok::LParen)?;
                let row = p.comma_list(Self::value_in_list)?;
                let takes_rows = match shape.method {
                    Some(_) => shape.columns.is_some_and(|columns| columns > 1),
                    None => (2..=ROW_VALUES_MAX).contains(&row.len()),
                };
                if !takes_rows {
                    return Err(p.error_with_reason(ROW_EXPRESSIONS_NOT_ALLOWED, p.tok.start));
                }
                if shape.columns.is_some_and(|columns| columns != row.len()) {
                    return Err(p.error_with_reason(INCONSISTENT_COLUMN_LISTS, p.tok.start));
                }
                p.expect(Tok::RParen)?;
                Ok(row)
            } else {
                Ok(vec![p.value_in_list()?])
            }
        })?;
        self.expect(Tok::RParen)?;
        if shape.columns.is_some_and(|columns| columns > 1) && !rows {
            return Err(self.error_with_reason(INCONSISTENT_COLUMN_LISTS, start));
        }
        Ok(PartitionValuesDef::In(list))
    }

    fn value_in_list(&mut self) -> Result<PartitionValueDef> {
        if self.is_kw("MAXVALUE") {
            return Err(self.error_with_reason("Cannot use MAXVALUE as value in VALUES IN", self.tok.start));
        }
        self.partition_value()
    }

    fn partition_value(&mut self) -> Result<PartitionValueDef> {
        if self.eat_kw("MAXVALUE") {
            return Ok(PartitionValueDef::MaxValue);
        }
        Ok(PartitionValueDef::Expr(self.expr()?))
    }

    fn partition_options(&mut self) -> Result<Vec<(String, String)>> {
        let mut options = Vec::new();
        loop {
            self.eat_kw("STORAGE");
            let names =
                ["ENGINE", "COMMENT", "DATA", "INDEX", "MAX_ROWS", "MIN_ROWS", "TABLESPACE", "NODEGROUP"];
            let Some(name) = self.eat_any(&names) else { return Ok(options) };
            let directory = matches!(name, "DATA" | "INDEX");
            if directory {
                self.expect_kw("DIRECTORY")?;
            }
            self.eat(Tok::Eq);
            let value = match name {
                "ENGINE" | "TABLESPACE" => self.ident_or_string()?,
                "COMMENT" | "DATA" | "INDEX" => self.catalog_string()?,
                _ => self.unsigned()?.to_string(),
            };
            options.push((if directory { format!("{name} DIRECTORY") } else { name.to_owned() }, value));
        }
    }

    /// Parses partition definitions for an existing table, whose partitioning function is not known here.
    fn added_partition_defs(&mut self) -> Result<Vec<PartitionDef>> {
        self.partition_defs(PartitionShape { method: None, columns: None, has_sub: false })
    }

    fn names_or_all(&mut self) -> Result<PartitionNames> {
        if self.eat_kw("ALL") {
            return Ok(PartitionNames::All);
        }
        Ok(PartitionNames::Named(self.comma_list(Self::ident)?))
    }

    /// Parses a partition operation of ALTER TABLE. Returns `None` if the next action is not one.
    pub fn partition_action(&mut self) -> Result<Option<PartitionAction>> {
        use PartitionAction as A;
        if self.is_kw("PARTITION") {
            return Ok(Some(A::By(Box::new(self.partition_clause()?))));
        }
        if self.is_kw("REMOVE") && self.next_is("PARTITIONING") {
            self.bump();
            self.bump();
            return Ok(Some(A::Remove));
        }
        let keywords = [
            "ADD",
            "DROP",
            "TRUNCATE",
            "COALESCE",
            "REORGANIZE",
            "EXCHANGE",
            "REBUILD",
            "REPAIR",
            "DISCARD",
            "IMPORT",
            "OPTIMIZE",
            "ANALYZE",
            "CHECK",
        ];
        if !self.is_any(&keywords) || !self.next_is("PARTITION") {
            return Ok(None);
        }
        let keyword = self.eat_any(&keywords).ok_or_else(|| self.error())?;
        self.expect_kw("PARTITION")?;
        if !matches!(keyword, "DROP" | "EXCHANGE" | "DISCARD" | "IMPORT") {
            self.eat_any(&["NO_WRITE_TO_BINLOG", "LOCAL"]);
        }
        Ok(Some(match keyword {
            "ADD" if self.eat_kw("PARTITIONS") => A::AddCount(self.partition_count()?),
            "ADD" => A::Add(self.added_partition_defs()?),
            "DROP" => A::Drop(self.comma_list(Self::ident)?),
            "TRUNCATE" => A::Truncate(self.names_or_all()?),
            "COALESCE" => A::Coalesce(self.partition_count()?),
            "REORGANIZE" => {
                if self.is_ident() && !self.is_any(&["INTO"]) {
                    let names = self.comma_list(Self::ident)?;
                    self.expect_kw("INTO")?;
                    A::Reorganize(names, self.added_partition_defs()?)
                } else {
                    A::Reorganize(Vec::new(), Vec::new())
                }
            }
            "EXCHANGE" => {
                let partition = self.ident()?;
                self.expect_kws(&["WITH", "TABLE"])?;
                let table = self.object_name()?;
                let validate = match self.eat_any(&["WITH", "WITHOUT"]) {
                    Some(word) => {
                        self.expect_kw("VALIDATION")?;
                        word == "WITH"
                    }
                    None => true,
                };
                A::Exchange { partition, table, validate }
            }
            "REBUILD" => A::Rebuild(self.names_or_all()?),
            "ANALYZE" => A::Analyze(self.names_or_all()?),
            "OPTIMIZE" => A::Maintain(MaintenanceOp::Optimize, self.names_or_all()?),
            "CHECK" | "REPAIR" => {
                let kind = if keyword == "CHECK" { MaintenanceOp::Check } else { MaintenanceOp::Repair };
                let names = self.names_or_all()?;
                let options = ["QUICK", "FAST", "MEDIUM", "EXTENDED", "CHANGED", "USE_FRM"];
                while self.eat_any(&options).is_some() || self.eat_kws(&["FOR", "UPGRADE"]) {}
                A::Maintain(kind, names)
            }
            _ => {
                self.names_or_all()?;
                self.expect_kw("TABLESPACE")?;
                A::Tablespace(keyword)
            }
        }))
    }
}
