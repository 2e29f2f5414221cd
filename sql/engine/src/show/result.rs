//! Builder for SHOW result sets: columns, rows and the LIKE or WHERE filter.

use rutile_types::{Datum, FieldType, MysqlType};

use rutile_error::Result;
use rutile_executor::context::{Output, ResultRows};
use rutile_executor::system_tables::batch;
use rutile_parser::ast::{ColumnName, Expr, Literal, ShowFilter, ShowTarget, Statement};
use rutile_planner::plan::schema::{OutputColumn, Schema};
use rutile_schema::system_schema::text;

/// Default length of a text column, in characters.
const TEXT_LENGTH: u32 = 1024;

/// The columns and unfiltered rows of a SHOW statement or another command.
pub struct ShowResult {
    pub columns: Vec<(String, FieldType)>,
    pub rows: Vec<Vec<Datum>>,
}

impl ShowResult {
    /// Creates a result with exactly these column types.
    pub fn new(
        columns: impl IntoIterator<Item = (&'static str, FieldType)>,
        rows: Vec<Vec<Datum>>,
    ) -> ShowResult {
        ShowResult { columns: columns.into_iter().map(|(title, ty)| (title.to_owned(), ty)).collect(), rows }
    }

    /// Creates an empty result from space-separated column specifications of the form `title[:type]`. The
    /// type is a length in characters, `text` for a long text, `enum` for a code of up to three letters, or
    /// `int` or `n` for an integer. A `~` in a title stands for a space.
    pub fn empty(titles: &str) -> ShowResult {
        let column = |word: &str| {
            let (title, kind) = word.split_once(':').unwrap_or((word, ""));
            let ty = match kind {
                "n" => FieldType::bigint_unsigned(),
                "int" => FieldType::new(MysqlType::Long).with_unsigned(true),
                "enum" => FieldType { tp: MysqlType::Char, ..text(3) },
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

    /// Returns the statement's filter as a condition: its WHERE clause, or LIKE on the column of names.
    pub fn condition(&self, statement: &Statement) -> Option<Expr> {
        let pattern = match statement {
            Statement::Show(show) => match show.filter.as_ref()? {
                ShowFilter::Where(condition) => return Some(condition.clone()),
                ShowFilter::Like(pattern) => pattern.clone(),
            },
            Statement::Describe { column, .. } => column.as_ref()?.as_bytes().to_vec(),
            _ => return None,
        };
        let column = match statement {
            Statement::Show(show) => match show.target {
                ShowTarget::Triggers { .. } | ShowTarget::RecycleBin => 2,
                ShowTarget::Events { .. } | ShowTarget::ProcedureStatus | ShowTarget::FunctionStatus => 1,
                _ => 0,
            },
            _ => 0,
        };
        Some(Expr::Like {
            expr: Box::new(Expr::Column(ColumnName::bare(self.columns[column].0.clone()))),
            pattern: Box::new(Expr::literal(Literal::str(pattern))),
            escape: None,
            negated: false,
        })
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
        let column = |(id, (title, ty)): (usize, (String, FieldType))| OutputColumn::computed(id, title, ty);
        let schema = Schema::new(self.columns.into_iter().enumerate().map(column).collect());
        Ok(Output::Rows { schema, rows: ResultRows::Batches(vec![rows]) })
    }
}
