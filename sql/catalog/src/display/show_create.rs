//! SHOW CREATE TABLE, SHOW CREATE VIEW and SHOW CREATE DATABASE, in MySQL's layout.

use std::fmt::Write;

use rutile_error::Result;
use rutile_expr::fulltext::FullTextParser;
use rutile_parser::ast::{Statement, quote_name};
use rutile_parser::extension::Extension;
use rutile_schema::model::{
    ColumnInfo, DatabaseInfo, IndexInfo, IndexKind, TableInfo, VectorMetric, ViewInfo,
};
use rutile_schema::table::foreign_key;
use rutile_types::{Charset, Collation, MysqlType, TimeZone};

use super::describe::{
    column_type, default_clause, extension_option, on_update_clause, quote, table_options,
};
use super::show_partitions;

/// Returns the CREATE TABLE statement of a table. `next_auto_id` is the next AUTO_INCREMENT value, or 0 or 1
/// if none has been allocated. TIMESTAMP defaults are shown in `zone`.
pub fn table(database: &str, table: &TableInfo, next_auto_id: u64, zone: &TimeZone) -> String {
    let mut lines: Vec<String> =
        table.public_columns().map(|(_, column)| column_line(table, column, zone)).collect();
    let mut comments = String::new();
    for index in table.indexes.iter().filter(|index| index.state.is_public()) {
        match index_comment(table, index) {
            Some(comment) => comments.extend(["\n  ", comment.as_str()]),
            None => lines.push(index_line(table, index)),
        }
    }
    for key in table.foreign_keys.iter().filter(|key| key.state.is_public()) {
        let definition = foreign_key::definition(database, table, key, false, quote_name);
        lines.push(format!("  CONSTRAINT {} {definition}", quote_name(&key.name)));
    }
    for check in &table.checks {
        let enforced = if check.enforced { "" } else { " /*!80016 NOT ENFORCED */" };
        lines.push(format!("  CONSTRAINT {} CHECK ({}){enforced}", quote_name(&check.name), check.expr));
    }
    let kind = if table.id.is_temporary() { "TEMPORARY TABLE" } else { "TABLE" };
    let mut sql = format!("CREATE {kind} {} (\n{}{comments}\n)", quote_name(&table.name), lines.join(",\n"));
    if let Some((_, tablespace)) = table.options.iter().find(|(name, _)| name == "TABLESPACE") {
        let _ = write!(sql, " /*!50100 TABLESPACE {} */", quote_name(tablespace));
    }
    let _ = write!(sql, " ENGINE={}", table.engine());
    if table.auto_random().is_some() && next_auto_id > 1 {
        sql += &extension_option(Extension::AutoRandomBase, format!("AUTO_RANDOM_BASE={next_auto_id}"));
    } else if table.auto_column().is_some() && next_auto_id > 1 {
        let _ = write!(sql, " AUTO_INCREMENT={next_auto_id}");
    }
    let _ = write!(sql, " DEFAULT CHARSET={}", table.collation.charset().name());
    if !table.collation.is_default() || table.collation.charset() == Charset::Utf8mb4 {
        let _ = write!(sql, " COLLATE={}", table.collation.name());
    }
    sql + &table_options(table) + &show_partitions::clause(table)
}

/// Returns whether MySQL can parse what [`table`] shows for an index.
pub fn is_portable(table: &TableInfo, index: &IndexInfo) -> bool {
    !index.kind.is_vector() || index_comment(table, index).is_some()
}

/// Returns the extension comment with the definition of a vector index and the comma before it.
fn index_comment(table: &TableInfo, index: &IndexInfo) -> Option<String> {
    let IndexKind::Vector(_) = index.kind else { return None };
    Extension::VectorIndex.comment(&format!(", {}", index_line(table, index).trim_start()))
}

/// Returns the CREATE VIEW statement of a view. If the view is in the `current` database, names in that
/// database are unqualified. Standard SQL has no ALGORITHM, DEFINER and SQL SECURITY, so `is_ansi` omits
/// them.
///
/// # Errors
///
/// Fails if the stored query cannot be parsed.
pub fn view(
    database: &str,
    table: &TableInfo,
    view: &ViewInfo,
    current: Option<&str>,
    is_ansi: bool,
) -> Result<String> {
    let is_current = current == Some(database);
    let query = match &view.parse()? {
        Statement::Query(query) => query.text_relative_to(is_current.then_some(database)),
        _ => None,
    };
    let query = query.unwrap_or_else(|| view.query.clone());
    let mut name = quote_name(&table.name);
    if !is_current {
        name = format!("{}.{name}", quote_name(database));
    }
    if view.has_column_list {
        let columns: Vec<String> = table.columns.iter().map(|column| quote_name(&column.name)).collect();
        let _ = write!(name, " ({})", columns.join(","));
    }
    let (user, host) = &view.definer;
    let options = format!(
        "ALGORITHM={} DEFINER={}@{} SQL SECURITY {} ",
        view.algorithm.name(),
        quote_name(user),
        quote_name(host),
        if view.by_invoker { "INVOKER" } else { "DEFINER" },
    );
    let mut sql = format!("CREATE {}VIEW {name} AS {query}", if is_ansi { "" } else { &options });
    if let Some(check) = view.check {
        let _ = write!(sql, " WITH {} CHECK OPTION", check.name());
    }
    Ok(sql)
}

/// Returns the statement that creates a spatial reference system if its SRID is not in use.
pub fn spatial_system(srid: u32, definition: &rutile_types::geometry::SrsDefinition) -> String {
    let name = quote(&definition.name);
    let wkt = quote(&definition.wkt);
    let mut sql =
        format!("CREATE SPATIAL REFERENCE SYSTEM IF NOT EXISTS {srid} NAME {name} DEFINITION {wkt}");
    if let Some((organization, id)) = &definition.organization {
        let _ = write!(sql, " ORGANIZATION {} IDENTIFIED BY {id}", quote(organization));
    }
    if let Some(description) = &definition.description {
        let _ = write!(sql, " DESCRIPTION {}", quote(description));
    }
    sql
}

fn column_line(table: &TableInfo, column: &ColumnInfo, zone: &TimeZone) -> String {
    let ty = &column.ty;
    let mut line = format!("  {} {}", quote_name(&column.name), column_type(ty));
    if ty.has_charset() && !ty.is_binary_string() {
        let collation = ty.collation;
        let differs = collation != table.collation;
        if differs || column.explicit_collation {
            let _ = write!(line, " CHARACTER SET {}", collation.charset().name());
        }
        // Older MySQL versions had a different default collation for utf8mb4, so it is spelled out.
        let needs_collate = differs && collation == Collation::DEFAULT;
        if needs_collate || column.explicit_collation || !collation.is_default() {
            let _ = write!(line, " COLLATE {}", collation.name());
        }
    }
    if let Some(generated) = &column.generated {
        let kind = if generated.stored { "STORED" } else { "VIRTUAL" };
        let _ = write!(line, " GENERATED ALWAYS AS ({}) {kind}", generated.expr);
    }
    if ty.not_null {
        line.push_str(" NOT NULL");
    } else if ty.tp == MysqlType::Timestamp {
        line.push_str(" NULL");
    }
    if let Some(srid) = column.srid {
        let _ = write!(line, " /*!80003 SRID {srid} */");
    }
    if let Some(default) = default_clause(column, zone) {
        let _ = write!(line, " {default}");
    }
    if let Some(on_update) = on_update_clause(column, "ON UPDATE") {
        let _ = write!(line, " {on_update}");
    }
    if let Some(layout) = column.auto_random {
        line += &extension_option(Extension::AutoRandom, layout.attribute(ty.unsigned));
    } else if column.auto_increment {
        line.push_str(" AUTO_INCREMENT");
    }
    if column.invisible {
        line.push_str(" /*!80023 INVISIBLE */");
    }
    if !column.comment.is_empty() {
        let _ = write!(line, " COMMENT {}", quote(&column.comment));
    }
    line
}

fn index_line(table: &TableInfo, index: &IndexInfo) -> String {
    let mut line = match (index.primary, index.unique) {
        (true, _) => "  PRIMARY KEY".to_string(),
        (_, true) => format!("  UNIQUE KEY {}", quote_name(&index.name)),
        _ if index.kind.is_btree() => format!("  KEY {}", quote_name(&index.name)),
        _ => format!("  {} KEY {}", index.kind.name(), quote_name(&index.name)),
    };
    let columns: Vec<String> = index
        .columns
        .iter()
        .map(|part| {
            let column = &table.columns[part.offset];
            let mut text = match &column.generated {
                Some(generated) if column.hidden => format!("({})", generated.expr),
                _ => quote_name(&column.name),
            };
            if let Some(prefix) = part.prefix {
                let _ = write!(text, "({prefix})");
            }
            if part.desc {
                text.push_str(" DESC");
            }
            text
        })
        .collect();
    let _ = write!(line, " ({})", columns.join(","));
    if let Some(using) = &index.using {
        let _ = write!(line, " USING {using}");
    }
    if !index.comment.is_empty() {
        let _ = write!(line, " COMMENT {}", quote(&index.comment));
    }
    if index.invisible {
        // A vector index is in a comment already.
        line.push_str(if index.kind.is_vector() { " INVISIBLE" } else { " /*!80000 INVISIBLE */" });
    }
    match &index.kind {
        IndexKind::FullText(options) if options.parser == FullTextParser::Ngram => {
            line.push_str(" /*!50100 WITH PARSER `ngram` */ ");
        }
        IndexKind::Vector(options) => {
            if let Some(m) = options.m {
                let _ = write!(line, " `M`='{m}'");
            }
            if options.metric == VectorMetric::Cosine {
                line.push_str(" `DISTANCE`='cosine'");
            }
        }
        _ => {}
    }
    line
}

/// Returns the CREATE DATABASE statement of a database.
pub fn database(info: &DatabaseInfo, if_not_exists: bool) -> String {
    let collation = info.collation;
    let collate = if collation.is_default() && collation.charset() != Charset::Utf8mb4 {
        String::new()
    } else {
        format!(" COLLATE {}", collation.name())
    };
    format!(
        "CREATE DATABASE {}{} /*!40100 DEFAULT CHARACTER SET {}{collate} */ /*!80016 DEFAULT ENCRYPTION='N' */",
        if if_not_exists { "/*!32312 IF NOT EXISTS*/ " } else { "" },
        quote_name(&info.name),
        collation.charset().name(),
    )
}
