//! Builder for SHOW result sets: columns, rows and the LIKE or WHERE filter.

use std::sync::Arc;

use arrow::compute::filter_record_batch;
use rutile_expr::types::{Datum, FieldType, MysqlType};

use rutile_catalog::model::{
    ColumnDefault, ColumnId, ColumnInfo, HandleKind, IndexId, SchemaState, TableId, TableInfo, TableKind,
};
use rutile_catalog::system_schema::text;
use rutile_error::{Error, Result};
use rutile_executor::system_tables::batch;
use rutile_parser::ast::{ColumnName, Expr, Literal, ShowFilter};
use rutile_planner::binder;
use rutile_planner::binder::BindContext;
use rutile_planner::context::{Output, ResultRows, StatementContext};
use rutile_planner::plan::schema::{OutputColumn, Schema};

/// Default length of a text column, in characters.
const TEXT_LENGTH: u32 = 1024;

/// The columns and unfiltered rows of a SHOW statement.
pub struct ShowResult {
    pub columns: Vec<(String, FieldType)>,
    pub rows: Vec<Vec<Datum>>,
}

impl ShowResult {
    /// Creates an empty result from space-separated column specifications of the form `title[:type]`. The
    /// type is a length in characters, `text` for a long text, or `int` or `n` for an integer. A `~` in a
    /// title stands for a space.
    pub fn empty(titles: &str) -> ShowResult {
        let column = |word: &str| {
            let (title, kind) = word.split_once(':').unwrap_or((word, ""));
            let ty = match kind {
                "n" => FieldType::bigint_unsigned(),
                "int" => FieldType::new(MysqlType::Long).with_unsigned(true),
                "text" => FieldType { tp: MysqlType::Blob, ..text(65_535) },
                length => text(length.parse().unwrap_or(TEXT_LENGTH)),
            };
            (title.replace('~', " "), ty)
        };
        ShowResult { columns: titles.split_ascii_whitespace().map(column).collect(), rows: Vec::new() }
    }

    /// Sets the rows. A column that contains no NULL is marked NOT NULL, except for `Default`.
    pub fn with_rows(mut self, rows: Vec<Vec<Datum>>) -> ShowResult {
        for (i, (title, ty)) in self.columns.iter_mut().enumerate() {
            ty.not_null = title != "Default" && rows.iter().all(|row| !row[i].is_null());
        }
        self.rows = rows;
        self
    }

    /// Filters the rows with LIKE (on the first column) or WHERE (on any column).
    ///
    /// # Errors
    ///
    /// Fails if the condition cannot be bound or evaluated.
    pub fn filtered(self, filter: Option<&ShowFilter>, ctx: &StatementContext) -> Result<FilteredResult> {
        let types: Vec<(&str, &FieldType)> =
            self.columns.iter().map(|(title, ty)| (title.as_str(), ty)).collect();
        let mut rows = batch(&types, &self.rows)?;
        let Some(filter) = filter else { return Ok(FilteredResult { columns: self.columns, rows }) };
        let condition = match filter {
            ShowFilter::Where(condition) => condition.clone(),
            ShowFilter::Like(pattern) => Expr::Like {
                expr: Box::new(Expr::Column(ColumnName::bare(self.columns[0].0.clone()))),
                pattern: Box::new(Expr::Literal(Literal::str(pattern.clone()))),
                escape: None,
                negated: false,
            },
        };
        let table = Arc::new(self.as_table());
        let context = BindContext { statement: ctx, param_types: &[] };
        let condition = binder::bind_over_table(&condition, "", &table, context)?;
        let keep = condition.eval_predicate(&ctx.eval, &rows)?;
        rows = filter_record_batch(&rows, &keep).map_err(|error| Error::internal(error.to_string()))?;
        Ok(FilteredResult { columns: self.columns, rows })
    }

    /// Returns all rows as statement output.
    ///
    /// # Errors
    ///
    /// Fails if the rows cannot be converted to the column types.
    pub fn output(self) -> Result<Output> {
        let types: Vec<(&str, &FieldType)> =
            self.columns.iter().map(|(title, ty)| (title.as_str(), ty)).collect();
        let rows = batch(&types, &self.rows)?;
        FilteredResult { columns: self.columns, rows }.output()
    }

    /// Describes the columns as a table, so that a condition can be bound against them.
    fn as_table(&self) -> TableInfo {
        let column = |(position, (title, ty)): (usize, &(String, FieldType))| ColumnInfo {
            id: ColumnId(position as i64 + 1),
            name: title.clone(),
            ty: ty.clone(),
            default: ColumnDefault::Null,
            origin_default: ColumnDefault::Null,
            utc_default: None,
            utc_origin_default: None,
            auto_increment: false,
            on_update_now: false,
            generated: None,
            comment: String::new(),
            invisible: false,
            hidden: false,
            elements: None,
            explicit_collation: false,
            state: SchemaState::Public,
        };
        TableInfo {
            id: TableId(0),
            name: String::new(),
            kind: TableKind::System,
            columns: self.columns.iter().enumerate().map(column).collect(),
            indexes: Vec::new(),
            handle: HandleKind::Hidden,
            collation: rutile_expr::types::Collation::DEFAULT,
            comment: String::new(),
            auto_increment: 0,
            auto_increment_epoch: 0,
            checks: Vec::new(),
            foreign_keys: Vec::new(),
            options: Vec::new(),
            view: None,
            partitioning: None,
            next_column_id: ColumnId(self.columns.len() as i64 + 1),
            next_index_id: IndexId(1),
            create_time_ms: 0,
            version: 0,
            change: None,
            locks: Vec::new(),
        }
    }
}

/// Rows ready to be sent.
pub struct FilteredResult {
    columns: Vec<(String, FieldType)>,
    rows: arrow::record_batch::RecordBatch,
}

impl FilteredResult {
    /// Returns the rows as statement output.
    ///
    /// # Errors
    ///
    /// Currently never fails.
    pub fn output(self) -> Result<Output> {
        let column = |(id, (title, ty)): (usize, (String, FieldType))| OutputColumn::computed(id, title, ty);
        let schema = Schema::new(self.columns.into_iter().enumerate().map(column).collect());
        Ok(Output::Rows { schema, rows: ResultRows::Batches(vec![self.rows]) })
    }
}
