//! Refuses an ALTER TABLE that would give the copy's rows other values than it has given the source's.
//!
//! The log has the statement, but not the values that it has computed. They are the same only if they follow from
//! the rows and from the logged settings, and if the two servers are [known to agree](super::conversions) on them. A
//! table without rows can take any statement that gives it the same definition.

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_parser::ast::{
    AlterAction, AlterTable, ColumnDef, ColumnOption, DataType, Expr, Statement, TableOption, TypeName,
    quote_name as quoted,
};
use rutile_parser::{ParseOptions, parse_one};
use rutile_transfer::error::{Error, Result};
use rutile_transfer::load::TableName;
use rutile_transfer::remote::literal;
use rutile_types::{Charset, SqlMode};

use super::conversions::{self, Agreement, Family};
use crate::binlog::statement::LoggedStatement;
use crate::binlog::uses::qualified;
use crate::source::{Flavor, Source};
use crate::zone::ZoneName;

/// The functions whose results depend on chance, the clock, the session or the server. The log has the time at
/// which the statement began, which NOW() returns.
const UNREPEATABLE_FUNCTIONS: &str = "connection_id current_role current_user database found_rows \
    icu_version last_insert_id ps_current_thread_id rand random_bytes roles_graphml row_count schema session_user \
    sys_guid sysdate system_user user uuid uuid_short uuid_v4 uuid_v7 version";
/// The amounts by which time zones turn their clocks back.
const CLOCK_CHANGES_MINUTES: [u32; 3] = [30, 60, 120];

/// Checks a statement that is about to run on the copy. `system_zone` is the copy's name for the source's
/// `SYSTEM`, if the statement has used that zone.
///
/// # Errors
///
/// Fails with `Import`, and the reason, if the rows could differ afterwards.
pub async fn check(
    alter: &AlterTable,
    logged: &LoggedStatement,
    system_zone: Option<&ZoneName>,
    source: &Source,
    copy: &mut Conn,
) -> Result<()> {
    let name = qualified(&alter.table, &logged.database);
    let mut table = AlteredTable { name, copy };
    let columns = table.columns().await?;
    let modes = SqlMode(logged.status.sql_mode);
    // Another cluster computes values with the same code.
    let is_foreign = source.flavor != Flavor::Rutile;
    for action in &alter.actions {
        let reason = match action {
            AlterAction::AddColumn { column, .. } if is_auto_increment(column) => {
                table.numbering_difference(alter, logged, source).await?
            }
            AlterAction::AddColumn { column, .. } if has_unrepeatable_default(column) => {
                Some("the default of the new column is computed differently on every server")
            }
            AlterAction::AddColumn { column, .. }
                if is_foreign && !has_known_default(column, alter, &columns) =>
            {
                Some("the source may compute the default of the new column in another way")
            }
            AlterAction::ModifyColumn { column: column @ ColumnDef { name: old, .. }, .. }
            | AlterAction::ChangeColumn { old, column, .. } => {
                // The copy reports a column that it lacks.
                let Some(old) = columns.iter().find(|column| column.is_named(old)) else { continue };
                if is_auto_increment(column) && table.lacks_numbers(&old.name).await? {
                    table.numbering_difference(alter, logged, source).await?
                } else if modes.contains(SqlMode::PAD_CHAR_TO_FULL_LENGTH) && old.ty.name == TypeName::Char {
                    Some("the source pads the values of a CHAR column in this sql_mode")
                } else if is_foreign && !table.converts_alike(old, column, modes.is_strict()).await? {
                    Some("the source may convert the values of the column in another way")
                } else if let Some(zone) = system_zone {
                    table.zone_difference(old, column, zone, source).await?
                } else {
                    None
                }
            }
            AlterAction::ConvertCharset { charset, .. } if is_foreign => {
                if columns.iter().any(|column| column.has_other_members_in(charset)) {
                    return Err(table.refusal("the source garbles the members of an ENUM or SET"));
                }
                let is_ambiguous =
                    columns.iter().any(|column| Family::of(&column.ty) == Family::AmbiguousSet);
                is_ambiguous.then_some("the source may convert a SET with an empty member in another way")
            }
            AlterAction::Option(TableOption::Engine(engine)) if engine.eq_ignore_ascii_case("blackhole") => {
                Some("that engine discards the rows")
            }
            _ => None,
        };
        if let Some(reason) = reason
            && table.has_row("TRUE").await?
        {
            return Err(table.refusal(reason));
        }
    }
    // In strict mode, the source would have refused to copy such a date.
    if is_foreign
        && !modes.is_strict()
        && let Some(condition) = rejected_dates(&columns, modes)
        && table.has_row(&condition).await?
    {
        return Err(table.refusal("the source replaces its invalid dates with zeros if it copies the table"));
    }
    Ok(())
}

/// Returns the condition for rows with a date that `modes` do not allow, unless there can be none.
fn rejected_dates(columns: &[OldColumn], modes: SqlMode) -> Option<String> {
    let mut conditions = Vec::new();
    for column in
        columns.iter().filter(|column| matches!(column.ty.name, TypeName::Date | TypeName::DateTime))
    {
        let text = format!("CAST({} AS CHAR)", quoted(&column.name));
        if !modes.contains(SqlMode::ALLOW_INVALID_DATES) {
            conditions
                .push(format!("SUBSTRING({text}, 9, 2) > DAY(LAST_DAY(CONCAT(LEFT({text}, 8), '01')))"));
        }
        if modes.contains(SqlMode::NO_ZERO_IN_DATE) {
            conditions.push(format!("({text} LIKE '%-00%' AND {text} NOT LIKE '0000-00-00%')"));
        }
    }
    (!conditions.is_empty()).then(|| conditions.join(" OR "))
}

/// Returns whether the servers agree on the default of a column that `alter` adds to `columns`.
fn has_known_default(column: &ColumnDef, alter: &AlterTable, columns: &[OldColumn]) -> bool {
    let unchanged_type = |name: &str| {
        let old = columns.iter().find(|column| column.is_named(name))?;
        let is_changed = alter.actions.iter().any(|action| match action {
            AlterAction::AddColumn { column, .. }
            | AlterAction::ModifyColumn { column, .. }
            | AlterAction::ChangeColumn { column, .. } => old.is_named(&column.name),
            AlterAction::RenameColumn { new, .. } => old.is_named(new),
            _ => false,
        });
        // The servers compute generated columns and defaults in different orders.
        (!is_changed && !old.is_generated).then_some(&old.ty)
    };
    column.options.iter().all(|option| match option {
        ColumnOption::Default { expr, .. } => {
            conversions::is_known_default(expr, &column.ty, &unchanged_type)
        }
        _ => true,
    })
}

fn is_auto_increment(column: &ColumnDef) -> bool {
    column.ty.name == TypeName::Serial || column.options.contains(&ColumnOption::AutoIncrement)
}

fn has_unrepeatable_default(column: &ColumnDef) -> bool {
    let mut is_unrepeatable = |expr: &Expr| match expr {
        Expr::Function(call) => {
            UNREPEATABLE_FUNCTIONS.split(' ').any(|name| name.eq_ignore_ascii_case(&call.name))
        }
        Expr::UserVar(_) | Expr::SystemVar { .. } => true,
        _ => false,
    };
    column.options.iter().any(|option| match option {
        ColumnOption::Default { expr, .. } => expr.any(&mut is_unrepeatable),
        _ => false,
    })
}

/// A column of the copy before the statement.
struct OldColumn {
    name: String,
    ty: DataType,
    charset: Option<Charset>,
    is_generated: bool,
}

impl OldColumn {
    fn is_named(&self, name: &str) -> bool {
        self.name.to_lowercase() == name.to_lowercase()
    }

    /// Returns whether the members of an ENUM or SET have other bytes in a character set. CONVERT TO keeps their
    /// bytes on MySQL and MariaDB, and their characters on Rutile.
    fn has_other_members_in(&self, charset: &str) -> bool {
        let charsets = self.charset.zip(Charset::from_name(charset).ok());
        self.ty.elems.iter().any(|member| {
            let member = String::from_utf8_lossy(member);
            charsets.is_none_or(|(old, new)| old.encode(&member) != new.encode(&member))
        })
    }
}

/// Parses a `COLUMN_TYPE` of `information_schema`.
fn parse_type(column_type: &str) -> Option<DataType> {
    let text = format!("CREATE TABLE t (c {column_type})");
    match parse_one(text.as_bytes(), ParseOptions::default()).ok()?.statement {
        Statement::CreateTable(create) => create.columns.first().map(|column| column.ty.clone()),
        _ => None,
    }
}

/// The copy's table before the statement.
struct AlteredTable<'a> {
    name: TableName,
    copy: &'a mut Conn,
}

impl AlteredTable<'_> {
    fn refusal(&self, reason: &str) -> Error {
        Error::Import(format!(
            "the rows of {0} would differ from the source's, because {reason}. To copy the table again, run \
             `rutile migrate recopy {0}`",
            self.name
        ))
    }

    async fn columns(&mut self) -> Result<Vec<OldColumn>> {
        let query = format!(
            "SELECT column_name, column_type, character_set_name, IFNULL(generation_expression, '') <> '' \
             FROM information_schema.columns WHERE table_schema = {} AND table_name = {}",
            literal(&self.name.database),
            literal(&self.name.table)
        );
        let mut columns = Vec::new();
        let rows: Vec<(String, String, Option<String>, bool)> = self.copy.query(query).await?;
        for (name, column_type, charset, is_generated) in rows {
            let ty = parse_type(&column_type)
                .ok_or_else(|| self.refusal(&format!("the type of its column {name} is not understood")))?;
            let charset = charset.and_then(|name| Charset::from_name(&name).ok());
            columns.push(OldColumn { name, ty, charset, is_generated });
        }
        Ok(columns)
    }

    /// Returns whether the servers agree on the conversion of the values that a column has.
    async fn converts_alike(&mut self, old: &OldColumn, new: &ColumnDef, is_strict: bool) -> Result<bool> {
        let name = quoted(&old.name);
        let differs = match conversions::agreement(Family::of(&old.ty), Family::of(&new.ty), is_strict) {
            Agreement::All => return Ok(true),
            Agreement::Matching(pattern) => format!("CONVERT({name} USING utf8mb4) NOT REGEXP '{pattern}'"),
            Agreement::None => format!("{name} IS NOT NULL"),
        };
        Ok(!self.has_row(&differs).await?)
    }

    /// Returns the reason why the source may give the rows other AUTO_INCREMENT values than the copy, if there is
    /// one. InnoDB numbers them in the order of the primary key, and the copy in its ascending order.
    async fn numbering_difference(
        &mut self,
        alter: &AlterTable,
        logged: &LoggedStatement,
        source: &Source,
    ) -> Result<Option<&'static str>> {
        if logged.status.has_auto_increment_steps {
            return Ok(Some("the session had an auto_increment_increment or auto_increment_offset"));
        }
        if self.has("columns", "extra LIKE '%auto_increment%'").await? {
            return Ok(Some("the numbers may continue those of the earlier AUTO_INCREMENT column"));
        }
        let mut has_same_order = self.has("statistics", "index_name = 'PRIMARY'").await?
            && !self
                .has("statistics", "index_name = 'PRIMARY' AND (collation = 'D' OR sub_part > 0)")
                .await?
            && self.has("tables", "engine = 'InnoDB' AND create_options NOT LIKE '%partitioned%'").await?
            && !alter.actions.iter().any(|action| matches!(action, AlterAction::OrderBy(_)));
        if has_same_order && source.flavor == Flavor::Mariadb {
            // The translation replaces engines, collations and types such as UUID.
            let mut original = AlteredTable { name: self.name.clone(), copy: &mut source.connect().await? };
            has_same_order = original.has("tables", "engine = 'InnoDB'").await?
                && !alter
                    .actions
                    .iter()
                    .any(|action| matches!(action, AlterAction::Option(TableOption::Engine(_))))
                && !self.has("columns", "column_key = 'PRI' AND collation_name IS NOT NULL").await?;
        }
        Ok((!has_same_order).then_some("it numbers them in the order in which the source has stored them"))
    }

    /// Returns the reason why the source may convert the column `old` to or from TIMESTAMP in another way than
    /// the copy, if there is one.
    async fn zone_difference(
        &mut self,
        old: &OldColumn,
        new: &ColumnDef,
        zone: &ZoneName,
        source: &Source,
    ) -> Result<Option<&'static str>> {
        let is_timestamp = new.ty.name == TypeName::Timestamp;
        if (old.ty.name == TypeName::Timestamp) == is_timestamp {
            return Ok(None);
        }
        if !zone.is_exact {
            return Ok(Some(
                "it converts times in the source's system time zone, which is not exactly known",
            ));
        }
        if !is_timestamp || source.flavor == Flavor::Rutile {
            return Ok(None);
        }
        // In SYSTEM, the instant that MySQL and MariaDB choose depends on the season in which they were started.
        let local = format!("CAST({} AS DATETIME(6))", quoted(&old.name));
        let zone = literal(&zone.name);
        let repeats = CLOCK_CHANGES_MINUTES.map(|minutes| {
            let later = format!("CONVERT_TZ({local}, {zone}, '+00:00') + INTERVAL {minutes} MINUTE");
            format!("CONVERT_TZ({later}, '+00:00', {zone}) = {local}")
        });
        let is_ambiguous = self.has_row(&repeats.join(" OR ")).await?;
        Ok(is_ambiguous.then_some("it converts a time that occurred twice, when daylight saving time ended"))
    }

    /// Returns whether a column gets new values if it becomes AUTO_INCREMENT.
    async fn lacks_numbers(&mut self, column: &str) -> Result<bool> {
        let is_numbered = format!("column_name = {} AND extra LIKE '%auto_increment%'", literal(column));
        Ok(!self.has("columns", &is_numbered).await?
            && self.has_row(&format!("IFNULL({}, 0) = 0", quoted(column))).await?)
    }

    /// Returns whether a table of `information_schema` has a row on this table that meets a condition.
    async fn has(&mut self, metadata: &str, condition: &str) -> Result<bool> {
        let query = format!(
            "SELECT 1 FROM information_schema.{metadata} WHERE table_schema = {} AND table_name = {} AND {condition}",
            literal(&self.name.database),
            literal(&self.name.table)
        );
        Ok(self.copy.query_first::<u8, _>(query).await?.is_some())
    }

    async fn has_row(&mut self, condition: &str) -> Result<bool> {
        let query = format!("SELECT 1 FROM {} WHERE {condition} LIMIT 1", self.name.quoted());
        Ok(self.copy.query_first::<u8, _>(query).await?.is_some())
    }
}
