//! `SELECT … INTO OUTFILE` and `INTO DUMPFILE`: writes rows to a file on the server, in the format that LOAD
//! DATA reads.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use arrow::record_batch::RecordBatch;
use futures::StreamExt;
use rutile_error::{Error, Result};
use rutile_parser::ast::LoadFormat;
use rutile_planner::plan::SchemaRef;
use rutile_types::{Charset, FieldType, MysqlType, array, format};
use tokio::fs::{File, OpenOptions};
use tokio::io::{AsyncWriteExt, BufWriter};

use crate::confinement;
use crate::context::{ResultRows, StatementContext};

/// Characters that have a special meaning after the escape character.
const ESCAPE_CHARS: &[u8] = b"ntrb0ZN";
/// Characters that can occur in a number.
const NUMERIC_CHARS: &[u8] = b".0123456789e+-";

/// Returns `path` if `secure_file_priv` allows access to it.
///
/// # Errors
///
/// Fails with `OptionPreventsStatement` if `secure_file_priv` forbids the path.
pub fn check_secure_path(path: &str, ctx: &StatementContext) -> Result<PathBuf> {
    let denied = || Error::OptionPreventsStatement { option: "--secure-file-priv".to_owned() };
    secure_path(path, ctx.settings.secure_file_priv.as_deref()).ok_or_else(denied)
}

/// Returns `path` if the `secure_file_priv` value `directory` allows access to it.
pub fn secure_path(path: &str, directory: Option<&str>) -> Option<PathBuf> {
    let path = Path::new(path);
    let directory = directory?;
    (directory.is_empty() || confinement::contains(Path::new(directory), path)).then(|| path.to_owned())
}

/// Writes rows to a new file and returns their count. A `format` of `None` means DUMPFILE: one row without
/// formatting.
///
/// # Errors
///
/// Fails if the path is not allowed, the file exists (1086) or cannot be written, the query fails, or
/// DUMPFILE gets more than one row (1172).
pub async fn write(
    path: &str,
    format: Option<&LoadFormat>,
    schema: &SchemaRef,
    rows: ResultRows,
    ctx: &StatementContext,
) -> Result<u64> {
    let types: Vec<&FieldType> = schema.columns.iter().map(|column| &column.ty).collect();
    let format = format.map(|format| OutfileFormat::new(format, &types, ctx)).transpose()?;
    let file_path = check_secure_path(path, ctx)?;
    let file = OpenOptions::new().write(true).create_new(true).open(&file_path).await;
    let file = file.map_err(|error| match error.kind() {
        std::io::ErrorKind::AlreadyExists => Error::FileExists { path: path.to_owned() },
        _ => cannot_write(path, &error),
    })?;
    // As in MySQL, the server's group can fetch the file. Some file systems have no permissions.
    let _ = file.set_permissions(Permissions::from_mode(0o640)).await;
    let written = write_rows(BufWriter::new(file), path, format.as_ref(), &types, rows, ctx).await;
    if written.is_err() {
        let _ = tokio::fs::remove_file(&file_path).await;
    }
    written
}

fn cannot_write(path: &str, error: &std::io::Error) -> Error {
    Error::CantCreateWriteFile { path: path.to_owned(), reason: os_error_text(error) }
}

/// Formats an I/O error as MySQL does.
pub fn os_error_text(error: &std::io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    format!("OS errno {} - {text}", error.raw_os_error().unwrap_or_default())
}

async fn write_rows(
    mut file: BufWriter<File>,
    path: &str,
    format: Option<&OutfileFormat<'_>>,
    types: &[&FieldType],
    rows: ResultRows,
    ctx: &StatementContext,
) -> Result<u64> {
    let mut stream = rows.into_stream();
    let syncs = ctx.environment.variable(None, "select_into_disk_sync")?.0.as_u64() == Some(1);
    let mut count = 0;
    let mut out = Vec::new();
    while let Some(batch) = stream.next().await {
        ctx.check_cancelled()?;
        let batch: RecordBatch = batch?;
        for row in 0..batch.num_rows() {
            count += 1;
            let cells = batch.columns().iter().zip(types).map(|(column, ty)| {
                let value = array::datum_at(column, ty, row);
                let (value, _) = rutile_expr::timestamp::local_value(&ctx.eval.time_zone, value, ty);
                let charset = format.and_then(|format| format.charset).filter(|_| !is_bytes(ty));
                (!value.is_null()).then(|| match charset {
                    Some(charset) => charset.encode(&format::to_text(&value, ty)).into_owned(),
                    None => format::to_bytes(&value, ty),
                })
            });
            match format {
                Some(format) => format.put_row(cells, types, &mut out),
                None if count > 1 => {
                    return Err(Error::TooManyRows);
                }
                None => cells.for_each(|cell| out.extend(cell.unwrap_or_else(|| vec![0]))),
            }
        }
        file.write_all(&out).await.map_err(|error| cannot_write(path, &error))?;
        out.clear();
        if syncs {
            file.flush().await.map_err(|error| cannot_write(path, &error))?;
            file.get_ref().sync_data().await.map_err(|error| cannot_write(path, &error))?;
        }
    }
    file.flush().await.map_err(|error| cannot_write(path, &error))?;
    Ok(count)
}

/// The field and line delimiters and escaping rules of an output file.
struct OutfileFormat<'a> {
    format: &'a LoadFormat,
    charset: Option<Charset>,
    escape: Option<u8>,
    /// The first byte of the field terminator. `separator` is the first byte of the enclosure (or else of the
    /// field terminator), and `line_end` that of the line terminator.
    field_end: Option<u8>,
    separator: Option<u8>,
    line_end: Option<u8>,
    /// Whether numbers may contain the separator and so need escaping.
    escapes_numbers: bool,
    /// Whether the field terminator is ambiguous and so is not escaped outside quotes.
    is_ambiguous_field_end: bool,
    /// Whether rows have a fixed size: without terminators and enclosure, each field is padded with spaces to
    /// its display width.
    is_fixed: bool,
}

impl<'a> OutfileFormat<'a> {
    fn new(
        format: &'a LoadFormat,
        types: &[&FieldType],
        ctx: &StatementContext,
    ) -> Result<OutfileFormat<'a>> {
        let charset = format.charset.as_deref().filter(|name| !name.eq_ignore_ascii_case("binary"));
        let field_end = format.fields_terminated.first().copied();
        let separator = format.enclosed.first().copied().or(field_end);
        let is_in = |byte: Option<u8>, list: &[u8]| byte.is_some_and(|byte| list.contains(&byte));
        let has_numbers = types.iter().any(|ty| !is_text(ty));
        let has_text = types.iter().any(|ty| is_text(ty));
        let escapes_numbers = is_in(separator, NUMERIC_CHARS);
        let reads_as_escape =
            format.enclosed.is_empty() && is_in(separator, ESCAPE_CHARS) && (has_text || escapes_numbers);
        let bare_numbers = (format.optionally_enclosed || format.enclosed.is_empty()) && has_numbers;
        let leaves_field_end = reads_as_escape || bare_numbers && is_in(field_end, NUMERIC_CHARS);
        if leaves_field_end {
            ctx.eval.warn(&Error::AmbiguousFieldTerm);
        }
        let escape = format.escaped.first().copied();
        Ok(OutfileFormat {
            format,
            charset: charset.map(Charset::from_name).transpose()?,
            escape,
            field_end,
            separator,
            line_end: format.lines_terminated.first().copied().or(field_end),
            escapes_numbers,
            is_ambiguous_field_end: leaves_field_end,
            is_fixed: format.fields_terminated.is_empty() && format.enclosed.is_empty(),
        })
    }

    fn put_row(&self, cells: impl Iterator<Item = Option<Vec<u8>>>, types: &[&FieldType], out: &mut Vec<u8>) {
        out.extend(&self.format.lines_starting);
        for (position, (cell, ty)) in cells.zip(types).enumerate() {
            if position > 0 {
                out.extend(&self.format.fields_terminated);
            }
            let width = if self.is_fixed { ty.display_bytes() as usize } else { 0 };
            let Some(mut cell) = cell else {
                match self.escape {
                    _ if self.is_fixed => out.resize(out.len() + width, b' '),
                    Some(escape) => out.extend([escape, b'N']),
                    None => out.extend(b"NULL"),
                }
                continue;
            };
            let quoted =
                !self.format.enclosed.is_empty() && (!self.format.optionally_enclosed || is_text(ty));
            let quotes: &[u8] = if quoted { &self.format.enclosed } else { &[] };
            out.extend(quotes);
            if self.is_fixed {
                cell.truncate(width);
            }
            match self.escape.filter(|_| is_text(ty) || self.escapes_numbers) {
                Some(escape) => self.put_escaped(&cell, ty, escape, quoted, out),
                None => out.extend(&cell),
            }
            out.resize(out.len() + width.saturating_sub(cell.len()), b' ');
            out.extend(quotes);
        }
        let ends_line = !self.format.lines_terminated.is_empty();
        out.extend(if ends_line { &self.format.lines_terminated } else { &self.format.fields_terminated });
    }

    fn put_escaped(&self, cell: &[u8], ty: &FieldType, escape: u8, quoted: bool, out: &mut Vec<u8>) {
        let charset = if is_bytes(ty) {
            Charset::Binary
        } else {
            self.charset.unwrap_or_else(|| ty.collation.charset())
        };
        let mut offset = 0;
        while offset < cell.len() {
            let length = charset.scan_unit_len(&cell[offset..]);
            match length {
                1 => self.put_byte(cell[offset], escape, quoted, out),
                _ => out.extend(&cell[offset..offset + length]),
            }
            offset += length;
        }
    }

    fn put_byte(&self, byte: u8, escape: u8, quoted: bool, out: &mut Vec<u8>) {
        let terminator = if quoted { self.separator } else { self.field_end };
        let is_special =
            byte == escape || Some(byte) == terminator || Some(byte) == self.line_end || byte == 0;
        if is_special && (quoted || !self.is_ambiguous_field_end || Some(byte) != self.field_end) {
            // After the escape character this byte would have a special meaning, so double it instead.
            let doubled = Some(byte) == self.separator && ESCAPE_CHARS.contains(&byte);
            out.push(if doubled { byte } else { escape });
            out.push(if byte == 0 { b'0' } else { byte });
        } else {
            out.push(byte);
        }
    }
}

/// Returns whether values of this type are written as raw bytes, regardless of the character set.
fn is_bytes(ty: &FieldType) -> bool {
    ty.is_binary_string() || ty.tp == MysqlType::Bit
}

/// Returns whether MySQL treats values of this type as strings.
fn is_text(ty: &FieldType) -> bool {
    !ty.is_numeric() || ty.tp == MysqlType::Bit
}
