//! Table options: those that take effect, and those that are stored only for SHOW CREATE TABLE.

use rutile_types::SqlMode;

use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::{CreateTable, TableOption};
use rutile_planner::context::VariableScope;
use rutile_schema::model::{AUTO_ID_CACHE, PRE_SPLIT_REGIONS, engine};

/// The parsed options of a table.
#[derive(Debug, Default)]
pub struct TableOptions {
    pub charset: Option<String>,
    pub collate: Option<String>,
    pub comment: Option<String>,
    pub auto_increment: Option<u64>,
    /// The options that are stored as text, as (uppercase name, value). A value of `None` removes the option.
    pub display_options: Vec<(String, Option<String>)>,
}

impl TableOptions {
    /// Merges the options that are stored as text into a table's option list.
    pub fn merge_into(self, options: &mut Vec<(String, String)>) {
        for (name, value) in self.display_options {
            options.retain(|(other, _)| *other != name);
            options.extend(value.map(|value| (name, value)));
        }
    }
}

/// Parses a list of table options. The last option of each kind wins.
///
/// # Errors
///
/// Fails for an option that InnoDB rejects or Rutile does not support.
pub fn read(list: &[TableOption], table: &str) -> Result<TableOptions> {
    let mut options = TableOptions::default();
    let engine = list.iter().rev().find_map(|option| match option {
        TableOption::Engine(name) => engine::canonical_name(name),
        _ => None,
    });
    let other_engine = engine.is_some_and(|engine| engine != engine::INNODB);
    for option in list {
        match option {
            TableOption::Engine(name) => {
                let engine = engine::canonical_name(name)
                    .map(|name| Some(name).filter(|name| *name != engine::INNODB));
                let value = engine.map(|engine| (engine::OPTION.to_owned(), engine.map(str::to_owned)));
                options.display_options.extend(value);
            }
            TableOption::AutoIncrement(_) | TableOption::AutoRandomBase(_) => {
                options.auto_increment = option.counter_start()
            }
            TableOption::Charset(name) => options.charset = Some(name.clone()),
            TableOption::Collate(name) => options.collate = Some(name.clone()),
            TableOption::Comment(text) => options.comment = Some(text.clone()),
            TableOption::RowFormat(format) if format == "FIXED" && !other_engine => {
                return Err(Error::NoSuchEngineOption { table: table.to_owned() });
            }
            TableOption::RowFormat(format) => {
                let value = (format != "DEFAULT").then(|| format.clone());
                options.display_options.push(("ROW_FORMAT".into(), value));
            }
            // `ttl::apply` handles these, once the columns are known.
            TableOption::Ttl { .. }
            | TableOption::TtlEnable(_)
            | TableOption::TtlJobInterval(_)
            | TableOption::RemoveTtl => {}
            TableOption::Other { name, value } => {
                options.display_options.extend(display_option(name, value, table)?)
            }
        }
    }
    Ok(options)
}

/// Normalizes such an option for SHOW CREATE TABLE. Returns `None` if it is never shown.
fn display_option(name: &str, value: &str, table: &str) -> Result<Option<(String, Option<String>)>> {
    let text = value.trim_matches(['\'', '"', '`']);
    let number = || text.parse::<u64>().unwrap_or(u64::MAX).min(u64::from(u32::MAX));
    let normalized = match name {
        "MIN_ROWS" | "MAX_ROWS" | "AVG_ROW_LENGTH" | "KEY_BLOCK_SIZE" | "STATS_SAMPLE_PAGES" => {
            (!text.eq_ignore_ascii_case("default") && number() > 0).then(|| number().to_string())
        }
        AUTO_ID_CACHE => (number() > 1).then(|| number().to_string()),
        PRE_SPLIT_REGIONS => (number() > 0).then(|| number().to_string()),
        "PACK_KEYS" | "STATS_PERSISTENT" | "STATS_AUTO_RECALC" => {
            (!text.eq_ignore_ascii_case("default")).then(|| text.to_owned())
        }
        "CHECKSUM" | "TABLE_CHECKSUM" | "DELAY_KEY_WRITE" => (number() > 0).then(|| "1".to_owned()),
        "COMPRESSION" if !["", "zlib", "lz4", "none"].contains(&text.to_lowercase().as_str()) => {
            return Err(Error::NoSuchEngineOption { table: table.to_owned() });
        }
        "INDEX DIRECTORY" => return Err(Error::NoSuchEngineOption { table: table.to_owned() }),
        "ENGINE_ATTRIBUTE" => {
            return Err(Error::EngineAttributeNotSupported);
        }
        "DATA DIRECTORY" => {
            return Err(Error::WrongFileName);
        }
        "CONNECTION" | "COMPRESSION" => (!text.is_empty()).then(|| text.to_owned()),
        "INSERT_METHOD" | "PASSWORD" | "UNION" => return Ok(None),
        // The session has checked that the cluster is encrypted if the option asks for that.
        "ENCRYPTION" if matches!(text, "Y" | "y" | "N" | "n" | "") => return Ok(None),
        "ENCRYPTION" => return Err(Error::InvalidEncryptionOption),
        "TABLESPACE" if ["innodb_file_per_table", "innodb_system"].contains(&text) => Some(text.to_owned()),
        "TABLESPACE" => {
            return Err(Error::TablespaceMissingWithName { name: text.to_owned() });
        }
        _ => return Err(Error::not_supported(name)),
    };
    let name = if name == "TABLE_CHECKSUM" { "CHECKSUM" } else { name };
    Ok(Some((name.to_owned(), normalized)))
}

/// Returns the ENGINE option for a new table that specifies none.
///
/// # Errors
///
/// Fails if the system variable cannot be read.
pub fn default_engine(temporary: bool, ctx: &StatementContext) -> Result<TableOption> {
    let variable = if temporary { "default_tmp_storage_engine" } else { "default_storage_engine" };
    let (engine, _) = ctx.environment.variable(Some(VariableScope::Session), variable)?;
    Ok(TableOption::Engine(engine.as_str().unwrap_or(engine::INNODB).to_owned()))
}

/// Returns the option that records `innodb_default_row_format` in a new table, unless the variable has its
/// default.
pub fn default_row_format(ctx: &StatementContext) -> Option<(String, String)> {
    let (format, _) =
        ctx.environment.variable(Some(VariableScope::Global), "innodb_default_row_format").ok()?;
    let format = format.as_str()?.to_uppercase();
    matches!(format.as_str(), "COMPACT" | "REDUNDANT")
        .then(|| (engine::DEFAULT_ROW_FORMAT.to_owned(), format))
}

/// Checks engine names. Without NO_ENGINE_SUBSTITUTION, an unknown engine is only a warning: a new table gets
/// the default engine, and an existing table keeps its own.
///
/// # Errors
///
/// Returns `UnknownStorageEngine` for an unknown engine with NO_ENGINE_SUBSTITUTION.
pub fn check_engines<'o>(
    options: impl IntoIterator<Item = &'o TableOption>,
    created: Option<&CreateTable>,
    ctx: &StatementContext,
) -> Result<()> {
    for option in options {
        let TableOption::Engine(name) = option else { continue };
        if engine::canonical_name(name).is_some() {
            continue;
        }
        let unknown = Error::UnknownStorageEngine { engine: name.clone() };
        if ctx.eval.sql_mode.contains(SqlMode::NO_ENGINE_SUBSTITUTION) {
            return Err(unknown);
        }
        ctx.eval.warn(&unknown);
        if let Some(create) = created
            && let TableOption::Engine(substitute) = default_engine(create.temporary, ctx)?
        {
            let warning =
                Error::UsingOtherHandler { engine: substitute.to_string(), table: create.name.name.clone() };
            ctx.eval.warn(&warning);
        }
    }
    Ok(())
}
