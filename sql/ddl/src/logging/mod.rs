//! Binary logging of schema and account statements.
//!
//! A statement appends a `CatalogChange::Log` to the changes that make its effect visible, so both commit in
//! one transaction. A statement that fails or changes nothing is therefore not logged.
//!
//! | statement | logged as |
//! |---|---|
//! | CREATE TABLE … SELECT or LIKE, FLASHBACK, RESTORE | the generated `definitions`, and the rows |
//! | DROP TABLE | the list of the permanent tables that were dropped |
//! | a view or stored program | its `text` with an explicit definer |
//! | an account statement | its `text` with password hashes instead of passwords, and with `AS` for a restricted grantor |
//! | any other | its `text`, without conditions on columns and indexes, and without `ENCRYPTION='Y'` |
//!
//! Clauses that MySQL cannot parse are put into extension comments. MySQL skips these comments and gets a
//! valid statement. Rutile reads them and gets the original effect.

mod definitions;
#[cfg(test)]
mod tests;
mod text;
pub(crate) mod way_back;

use rutile_auth::AccountName;
use rutile_error::Result;
use rutile_executor::context::StatementContext;
use rutile_parser::ast::quote_name;
use rutile_parser::lexer::Tok;
use rutile_planner::context::VariableScope;
use rutile_schema::model::{
    CatalogChange, IndexInfo, IndexKind, InfoSchema, LoggedStatement, TableInfo, TableKind,
};
use rutile_types::{Charset, Collation, TimeZone};

pub(crate) use self::definitions::without_definer_rights;
use self::text::StatementText;
use super::definition::generated_key;

/// The ID of `utf8mb4_general_ci`, which every replica knows.
const UTF8MB4_GENERAL_CI: u16 = 45;

/// Returns whether the session's statements enter the log at this schema version.
pub fn is_enabled(schema: &InfoSchema, ctx: &StatementContext) -> bool {
    schema.binlog_enabled() && ctx.settings.log_bin
}

/// Appends the running DDL statement to the changes that it makes to `schema`. A table that is not accessible
/// yet is logged when it is published.
pub fn with_statement(
    changes: Vec<CatalogChange>,
    schema: &InfoSchema,
    ctx: &StatementContext,
) -> Vec<CatalogChange> {
    let is_unpublished = |change: &CatalogChange| match change {
        CatalogChange::PutTable(_, table) => {
            table.change.is_some_and(|change| change.creates) && schema.table_by_id(table.id).is_none()
        }
        _ => false,
    };
    if !is_enabled(schema, ctx) || changes.is_empty() || changes.iter().any(is_unpublished) {
        return changes;
    }
    let mut text = statement_text(schema, ctx);
    let sql = match text.verb_and_object() {
        ("RECOVER" | "FLASHBACK", _) => return with_definitions(changes, schema, ctx),
        // The replica has neither the session's temporary tables nor its variables.
        ("CREATE", "TABLE") if text.has_word("LIKE") || generated_key::is_enabled(ctx) => {
            return with_comments(with_definitions(changes, schema, ctx), &text.into_comments());
        }
        ("CREATE" | "ALTER", "EVENT")
            if !ctx.eval.params.is_empty() || text.has_in_event_header(Tok::UserVar) =>
        {
            return with_definitions(changes, schema, ctx);
        }
        // Its only option is ENCRYPTION.
        ("ALTER", "DATABASE" | "SCHEMA")
            if !["CHAR", "CHARACTER", "CHARSET", "COLLATE", "READ"]
                .iter()
                .any(|word| text.has_word(word)) =>
        {
            return changes;
        }
        ("DROP", "TABLE" | "TABLES") => drop_tables(&changes, text.has_word("EXISTS"), schema, ctx),
        ("CREATE", "PROCEDURE" | "FUNCTION" | "TRIGGER") | ("CREATE" | "ALTER", "VIEW" | "EVENT") => {
            // ALTER VIEW keeps the previous definer.
            let view_definer = changes.iter().find_map(|change| match change {
                CatalogChange::PutTable(_, table) => table.view.as_ref().map(|view| &view.definer),
                _ => None,
            });
            let view_definer = view_definer.map(|(user, host)| AccountName::new(user, host));
            text.set_definer(view_definer.as_ref().unwrap_or(&ctx.environment.security_context().account));
            text.hide_extensions_in_program();
            text.finish()
        }
        _ => {
            text.hide_extensions(|_| false);
            text.finish()
        }
    };
    append(changes, vec![in_session(sql, schema, ctx)])
}

/// Appends statements that create the tables and other objects that `changes` add to `schema`, with their
/// rows.
pub fn with_definitions(
    changes: Vec<CatalogChange>,
    schema: &InfoSchema,
    ctx: &StatementContext,
) -> Vec<CatalogChange> {
    if ctx.settings.log_bin { with_server_definitions(changes, schema) } else { changes }
}

/// Appends statements that the server has generated in place of the running statement, with the same effect
/// as `changes`.
pub fn with_generated_statements(
    changes: Vec<CatalogChange>,
    statements: &[String],
    schema: &InfoSchema,
    ctx: &StatementContext,
) -> Vec<CatalogChange> {
    if !is_enabled(schema, ctx) {
        return changes;
    }
    append(changes, statements.iter().map(|sql| definitions::generated(None, sql.clone())).collect())
}

/// Like [`with_definitions`], for changes that the server makes on its own.
pub fn with_server_definitions(mut changes: Vec<CatalogChange>, schema: &InfoSchema) -> Vec<CatalogChange> {
    if !schema.binlog_enabled() {
        return changes;
    }
    let statements = definitions::statements(&mut changes, schema);
    append(changes, statements)
}

/// Appends the running account statement to the changes that it makes to `schema`.
///
/// # Errors
///
/// Fails if the statement's text cannot be parsed.
pub fn with_account_statement(
    changes: Vec<CatalogChange>,
    schema: &InfoSchema,
    ctx: &StatementContext,
) -> Result<Vec<CatalogChange>> {
    if !is_enabled(schema, ctx) || changes.is_empty() {
        return Ok(changes);
    }
    let changed = schema.with_changes(schema.version(), &changes);
    let mut text = statement_text(schema, ctx);
    let access = ctx.environment.security_context();
    let clause = text.grantor_clause(&access)?;
    text.add_clause(&clause);
    let sql = text.without_passwords(changed.accounts(), &access.account)?;
    Ok(append(changes, vec![in_session(sql, schema, ctx)]))
}

/// Returns the statement that a DDL job on the table `old` logs when it succeeds.
/// `conditions` are the outcomes of its `IF [NOT] EXISTS` clauses. The log may be enabled while the job runs.
pub fn job_statement(
    old: &TableInfo,
    conditions: impl Iterator<Item = bool>,
    schema: &InfoSchema,
    ctx: &StatementContext,
) -> Option<Box<LoggedStatement>> {
    ctx.settings.log_bin.then(|| {
        let mut text = statement_text(schema, ctx);
        text.resolve_conditions(conditions);
        text.hide_extensions(|name| old.index(name).is_some_and(|index| !is_known_to_mysql(index)));
        let mut logged = in_session(text.finish(), schema, ctx);
        // To MySQL, a column that becomes AUTO_RANDOM loses AUTO_INCREMENT, which a foreign key on it can
        // prevent.
        logged.foreign_key_checks &= !text.has_auto_random();
        Box::new(logged)
    })
}

/// Returns the statement that lets a MySQL replica exchange the rows of a table of `schema`, if the replica
/// needs such a statement, and notes the rebuild in `table`.
pub fn rebuild_for_exchange(
    table: &mut TableInfo,
    schema: &InfoSchema,
    ctx: &StatementContext,
) -> Option<CatalogChange> {
    let (database, _) = schema.table_by_id(table.id).filter(|_| is_enabled(schema, ctx))?;
    std::mem::take(&mut table.has_instant_columns).then(|| {
        let sql = format!("ALTER TABLE {} FORCE /* generated by server */", quote_name(&table.name));
        CatalogChange::Log(Box::new(definitions::portable(&database.name, sql)))
    })
}

/// Returns whether a MySQL replica can have an index.
fn is_known_to_mysql(index: &IndexInfo) -> bool {
    !matches!(index.kind, IndexKind::Vector(_))
}

fn append(mut changes: Vec<CatalogChange>, statements: Vec<LoggedStatement>) -> Vec<CatalogChange> {
    changes.extend(statements.into_iter().map(|statement| CatalogChange::Log(Box::new(statement))));
    changes
}

/// Adds the client's comments to the last generated statement, because tools recognize their own statements
/// by them.
fn with_comments(mut changes: Vec<CatalogChange>, comments: &str) -> Vec<CatalogChange> {
    if let Some(CatalogChange::Log(statement)) = changes.last_mut().filter(|_| !comments.is_empty()) {
        statement.sql.extend([" ", comments]);
    }
    changes
}

fn statement_text(schema: &InfoSchema, ctx: &StatementContext) -> StatementText {
    let mut text = StatementText::new(&ctx.text, ctx.parse_options);
    text.use_stored_names(schema, ctx.database.as_deref());
    text.relax_algorithm_and_lock();
    text.remove_encryption();
    text
}

/// Returns the DROP TABLE statement for the tables that `changes` drop.
fn drop_tables(
    changes: &[CatalogChange],
    if_exists: bool,
    schema: &InfoSchema,
    ctx: &StatementContext,
) -> String {
    let dropped = changes.iter().filter_map(|change| match change {
        CatalogChange::DropTable(_, id) => schema.table_by_id(*id),
        _ => None,
    });
    let names: Vec<String> = dropped
        .filter(|(_, table)| table.kind == TableKind::Base)
        .map(|(database, table)| {
            if ctx.database.as_ref() == Some(&database.name) {
                quote_name(&table.name)
            } else {
                format!("{}.{}", quote_name(&database.name), quote_name(&table.name))
            }
        })
        .collect();
    let condition = if if_exists { "IF EXISTS " } else { "" };
    format!("DROP TABLE {condition}{} /* generated by server */", names.join(","))
}

/// Combines a statement's text with the settings of its session.
fn in_session(sql: String, schema: &InfoSchema, ctx: &StatementContext) -> LoggedStatement {
    let variable = |name| ctx.environment.variable(Some(VariableScope::Session), name).ok();
    let server = variable("collation_server").and_then(|(name, _)| Collation::from_name(name.as_str()?).ok());
    let account = ctx.environment.security_context().account.clone();
    LoggedStatement {
        database: ctx.database.as_ref().and_then(|name| Some(schema.database(name)?.info.name.clone())),
        sql,
        sql_mode: ctx.parse_options.applied_to(ctx.eval.sql_mode).0,
        character_set_client: client_collation(ctx.eval.connection_collation),
        collation_connection: ctx.eval.connection_collation.id(),
        collation_server: server.unwrap_or(Collation::DEFAULT).id(),
        default_collation_for_utf8mb4: ctx.eval.utf8mb4_collation.id(),
        time_zone: logged_zone(&ctx.eval.time_zone, schema),
        time_us: ctx.eval.now_micros,
        invoker: Some((account.user, account.host)),
        connection_id: ctx.connection_id as u32,
        foreign_key_checks: ctx.settings.foreign_key_checks,
        explicit_defaults_for_timestamp: ctx.eval.explicit_defaults_for_timestamp,
        contents: Vec::new(),
    }
}

/// Returns the name under which a time zone is logged.
///
/// A replica takes `SYSTEM` for its own zone. After a cutover, the former source follows the log wherever it runs,
/// so it gets the offset instead, if that is fixed. It may lack the tables that a zone's name would need.
fn logged_zone(zone: &TimeZone, schema: &InfoSchema) -> String {
    let portable = zone.portable_name();
    if schema.variables().cutover().is_some() && portable.starts_with(['+', '-']) {
        return portable;
    }
    zone.name().to_owned()
}

/// Returns the value of `character_set_client` for text that has been converted to UTF-8.
fn client_collation(connection: Collation) -> u16 {
    if connection.charset() == Charset::Utf8mb4 { connection.id() } else { UTF8MB4_GENERAL_CI }
}
