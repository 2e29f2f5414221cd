//! `LOAD {DATA | XML} [LOCAL] INFILE`: inserts the lines of a text file, or the elements of an XML file, as
//! rows.

use bytes::Bytes;
use rutile_error::{Error, Result};
use rutile_expr::convert::assignment::implicit_default;
use rutile_expr::{EvalContext, Expr, ValueCharge};
use rutile_parser::ast::{LoadData, LoadTarget};
use rutile_planner::plan::InsertPlan;
use rutile_planner::plan::dml::{FieldTarget, LoadSource};
use rutile_schema::model::{ColumnDefault, ColumnInfo};
use rutile_schema::table::constraint::{self, ColumnSlot};
use rutile_types::text::charset::printable;
use rutile_types::{Charset, Collation, Datum, FieldType, MysqlType};
use tokio::io::AsyncReadExt;

use super::insert::{Inserter, NewRow};
use super::load_lines::{Field, FieldLayout, LineReader, ParsedLine};
use super::load_xml::XmlRowReader;
use crate::context::{LocalFileReader, StatementContext};
use crate::into_file::{check_secure_path, os_error_text};

const READ_SIZE_BYTES: usize = 256 << 10;

/// Inserts the rows of a file and records the outcome in the statement's effects. Fails if the file cannot be
/// accessed or read, a field does not fit its column, or a row violates a constraint.
pub(super) async fn load(
    plan: &InsertPlan,
    file: &LoadSource,
    inserter: Inserter<'_>,
    ctx: &StatementContext,
) -> Result<()> {
    let load = &file.statement;
    let eval = inserter.eval;
    let mut source = FileSource::open(load, ctx).await?;
    let mut loader = Loader {
        inserter,
        eval,
        ty: file.text_type.clone(),
        targets: &file.fields,
        set: &file.set,
        variables: vec![Datum::Null; file.variables.len()],
        row_number: 0,
    };
    loader.inserter.supply_defaults();
    let mut lines = RowReader::new(file, &plan.table.columns)?;
    let mut skip_left = load.skip_lines;
    let mut unparsed = ctx.memory.reserve();
    loop {
        ctx.check_cancelled()?;
        let chunk = source.next(ctx).await?;
        let at_end = chunk.is_none();
        lines.push(chunk.as_deref().unwrap_or_default());
        unparsed.resize(lines.buffered_bytes())?;
        while skip_left > 0 && lines.skip_row(at_end) {
            skip_left -= 1;
        }
        while skip_left == 0
            && let Some(line) = lines.next_row(at_end)
        {
            let new = loader.row(line).await?;
            loader.inserter.add(new).await?;
        }
        if at_end {
            break;
        }
    }
    loader.inserter.finish().await?;
    for (name, value) in file.variables.iter().zip(&loader.variables).filter(|_| loader.row_number > 0) {
        ctx.eval.user_vars.set(name, value.clone(), loader.ty.clone())?;
    }
    let counts = &loader.inserter.counts;
    let skipped = counts.records - counts.inserted;
    let warnings = eval.warnings.count();
    ctx.effects.set_info(&[
        ("Records", counts.records),
        ("Deleted", counts.deleted),
        ("Skipped", skipped),
        ("Warnings", warnings),
    ]);
    Ok(())
}

/// Splits a file into rows of fields.
enum RowReader<'a> {
    Lines(Box<LineReader<'a>>),
    Xml(Box<XmlRowReader>),
}

impl<'a> RowReader<'a> {
    fn new(file: &'a LoadSource, columns: &[ColumnInfo]) -> Result<Self> {
        let load = &file.statement;
        let charset = file.text_type.collation.charset();
        if !load.is_xml {
            let layout = field_layout(load, &file.fields, columns)?;
            return Ok(RowReader::Lines(Box::new(LineReader::new(&load.format, layout, charset))));
        }
        let names: Vec<&String> = if load.columns.is_empty() {
            file.fields.iter().filter_map(FieldTarget::column).map(|offset| &columns[offset].name).collect()
        } else {
            load.columns.iter().map(|(LoadTarget::Column(name) | LoadTarget::UserVar(name))| name).collect()
        };
        let names = names.into_iter().map(|name| name.as_bytes().to_vec()).collect();
        Ok(RowReader::Xml(Box::new(XmlRowReader::new(&load.format.lines_terminated, names))))
    }

    fn push(&mut self, bytes: &[u8]) {
        match self {
            RowReader::Lines(reader) => reader.push(bytes),
            RowReader::Xml(reader) => reader.push(bytes),
        }
    }

    fn buffered_bytes(&self) -> usize {
        match self {
            RowReader::Lines(reader) => reader.buffered_bytes(),
            RowReader::Xml(reader) => reader.buffered_bytes(),
        }
    }

    fn next_row(&mut self, at_end: bool) -> Option<ParsedLine> {
        match self {
            RowReader::Lines(reader) => reader.next_line(at_end),
            RowReader::Xml(reader) => reader.next_row(at_end),
        }
    }

    fn skip_row(&mut self, at_end: bool) -> bool {
        match self {
            RowReader::Lines(reader) => reader.skip_line(at_end),
            RowReader::Xml(reader) => reader.next_row(at_end).is_some(),
        }
    }
}

/// Determines how lines are split into fields. Without terminators and enclosure, each field has its column's
/// display width.
fn field_layout(load: &LoadData, targets: &[FieldTarget], columns: &[ColumnInfo]) -> Result<FieldLayout> {
    if !load.format.fields_terminated.is_empty() || !load.format.enclosed.is_empty() {
        return Ok(FieldLayout::Fields(targets.len()));
    }
    let width = |target: &FieldTarget| match target.column() {
        Some(offset) => Ok(columns[offset].ty.display_bytes() as usize),
        None => Err(Error::LoadFromFixedSizeRowsToVar),
    };
    Ok(FieldLayout::Widths(targets.iter().map(width).collect::<Result<_>>()?))
}

/// Converts the fields of each line to a row.
struct Loader<'a> {
    inserter: Inserter<'a>,
    eval: &'a EvalContext,
    ty: FieldType,
    targets: &'a [FieldTarget],
    set: &'a [(usize, Expr)],
    /// The values of the user variables for the current line.
    variables: Vec<Datum>,
    row_number: usize,
}

impl Loader<'_> {
    async fn row(&mut self, line: ParsedLine) -> Result<NewRow> {
        self.row_number += 1;
        let mut fields = line.fields.into_iter();
        let mut values = Vec::with_capacity(self.targets.len() + self.set.len());
        let mut variable = 0;
        for &target in self.targets {
            let field = fields.next();
            match target {
                FieldTarget::Column(offset) => values.push(self.column_value(offset, field)?),
                FieldTarget::Variable => {
                    self.variables[variable] = match field {
                        Some(Field::Value(bytes)) => self.text(bytes)?,
                        Some(Field::Null) | None => Datum::Null,
                    };
                    variable += 1;
                }
            }
        }
        if line.truncated {
            self.eval.bad_value(Error::TooManyRecords { row: self.row_number })?;
        }
        if !self.set.is_empty() {
            self.assign(&mut values).await?;
        }
        self.inserter.row_from_line(values).await
    }

    /// Converts a field to its column's value. `field` is `None` if the line is too short.
    fn column_value(&self, offset: usize, field: Option<Field>) -> Result<Datum> {
        let column = &self.inserter.table().columns[offset];
        match field {
            Some(Field::Value(bytes)) => self.convert_field(bytes, self.slot(offset)),
            Some(Field::Null) if !column.ty.not_null || column.auto_increment => Ok(Datum::Null),
            Some(Field::Null) => {
                if column.ty.tp != MysqlType::Timestamp {
                    let column = column.name.clone();
                    let row = self.row_number;
                    self.eval.bad_value(Error::NullToNotNull { column, row })?;
                }
                self.implicit_value(column)
            }
            None => {
                self.eval.bad_value(Error::TooFewRecords { row: self.row_number })?;
                if column.default == ColumnDefault::Null || column.auto_increment {
                    Ok(Datum::Null)
                } else {
                    self.implicit_value(column)
                }
            }
        }
    }

    /// Converts the bytes of a field to its column's type. A binary column stores them without conversion.
    fn convert_field(&self, bytes: Vec<u8>, slot: ColumnSlot<'_>) -> Result<Datum> {
        let ty = &slot.column.ty;
        let is_binary = ty.is_binary_string() || ty.tp == MysqlType::Bit;
        let value = match self.ty.collation.charset() {
            Charset::Utf8mb4 => match String::from_utf8(bytes) {
                Ok(text) => Datum::String(text),
                Err(invalid) => self.invalid_utf8(invalid.into_bytes(), is_binary, slot)?,
            },
            _ if is_binary => Datum::Bytes(bytes),
            _ => self.text(bytes)?,
        };
        constraint::convert(self.eval, value, &self.ty, slot)
    }

    /// Handles a field that is not valid UTF-8. As in MySQL, a byte that cannot start a character fails the
    /// statement, whereas an incomplete character is only an invalid value, and only in a text column.
    fn invalid_utf8(&self, bytes: Vec<u8>, is_binary: bool, slot: ColumnSlot<'_>) -> Result<Datum> {
        if !bytes.utf8_chunks().all(|chunk| chunk.invalid().iter().all(|byte| is_lead_byte(*byte))) {
            return self.text(bytes);
        }
        if is_binary {
            return Ok(Datum::Bytes(bytes));
        }
        let valid = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
        self.eval.bad_value(Error::IncorrectColumn {
            kind: "string",
            value: printable(&bytes[valid.len()..]),
            column: slot.column.name.clone(),
            row: slot.row as u64,
        })?;
        Ok(Datum::String(valid.to_owned()))
    }

    /// Returns the value of a column whose field is missing or an invalid NULL. For an ENUM it is the error
    /// value 0.
    fn implicit_value(&self, column: &ColumnInfo) -> Result<Datum> {
        match column.ty.tp {
            MysqlType::Timestamp if column.ty.not_null => constraint::now(self.eval, &column.ty),
            MysqlType::Enum => Ok(Datum::UInt(0)),
            _ => Ok(implicit_default(&column.ty)),
        }
    }

    fn slot(&self, offset: usize) -> ColumnSlot<'_> {
        let table = self.inserter.table();
        ColumnSlot { table: &table.name, column: &table.columns[offset], row: self.row_number }
    }

    /// Appends the values of the SET clause. Each assignment sees the results of the earlier assignments, and
    /// the defaults of the other columns.
    async fn assign(&mut self, values: &mut Vec<Datum>) -> Result<()> {
        let mut row = self.inserter.default_row()?;
        for (offset, value) in self.targets.iter().filter_map(FieldTarget::column).zip(values.iter()) {
            row[offset] = value.clone();
        }
        row.extend(self.variables.iter().cloned());
        let mut charge = ValueCharge::default();
        for (offset, expr) in self.set {
            let value = self.inserter.exec.eval_row(self.eval, expr, &row).await?;
            charge.add(&value, &self.eval.memory)?;
            let value = self.inserter.convert_value(value, expr.field_type(), self.slot(*offset), false)?;
            row[*offset] = value.clone();
            values.push(value);
        }
        Ok(())
    }

    fn text(&self, bytes: Vec<u8>) -> Result<Datum> {
        if self.ty.collation == Collation::Binary {
            return Ok(Datum::Bytes(bytes));
        }
        let charset = self.ty.collation.charset();
        if charset == Charset::Utf8mb4 {
            return String::from_utf8(bytes).map(Datum::String).map_err(|bad| {
                let charset = charset.name().to_owned();
                let text = valid_prefix(bad.as_bytes());
                Error::InvalidCharacterString { charset, text }
            });
        }
        match charset.decode(&bytes) {
            Some(text) => Ok(Datum::String(text.into_owned())),
            None => Err(Error::InvalidCharacterString {
                charset: charset.name().to_owned(),
                text: valid_prefix(&bytes),
            }),
        }
    }
}

/// Returns whether a byte starts a multi-byte UTF-8 character.
fn is_lead_byte(byte: u8) -> bool {
    matches!(byte, 0xc2..=0xf7)
}

/// Returns the text before the first byte that cannot start a character. Bytes of incomplete characters
/// become `?`.
fn valid_prefix(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        let lead_bytes = chunk.invalid().iter().take_while(|byte| is_lead_byte(**byte));
        let count = lead_bytes.count();
        text.extend(std::iter::repeat_n('?', count));
        if count < chunk.invalid().len() {
            break;
        }
    }
    text
}

/// The input file, read in chunks.
enum FileSource {
    Client(LocalFileReader),
    Server(tokio::fs::File),
}

impl FileSource {
    async fn open(load: &LoadData, ctx: &StatementContext) -> Result<Self> {
        if load.local {
            let files = ctx.local_files.as_ref().ok_or(Error::LocalInfileDisabled)?;
            return Ok(FileSource::Client(files.open(&load.path).await?));
        }
        let file = tokio::fs::File::open(check_secure_path(&load.path, ctx)?).await;
        let missing = |error: std::io::Error| Error::FileNotFound {
            path: load.path.clone(),
            reason: os_error_text(&error),
        };
        let file = file.map_err(missing)?;
        if file.metadata().await.is_ok_and(|metadata| metadata.is_dir()) {
            let path = &load.path;
            return Err(Error::TextfileNotReadable { path: path.to_string() });
        }
        Ok(FileSource::Server(file))
    }

    /// Returns the next chunk, or `None` at the end of the file.
    async fn next(&mut self, ctx: &StatementContext) -> Result<Option<Bytes>> {
        match self {
            FileSource::Client(file) => {
                ctx.cancel.run_until_cancelled(file.read()).await.unwrap_or(Err(Error::QueryInterrupted))
            }
            FileSource::Server(file) => {
                let mut chunk = vec![0; READ_SIZE_BYTES];
                let read = file.read(&mut chunk).await;
                let read = read.map_err(|e| Error::internal(format!("reading the file: {e}")))?;
                chunk.truncate(read);
                Ok((read > 0).then(|| chunk.into()))
            }
        }
    }
}
