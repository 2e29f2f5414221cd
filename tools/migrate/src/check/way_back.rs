//! Checks for problems that would prevent the source from replicating from Rutile after a cutover.

use std::collections::BTreeMap;

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use rutile_replication::definitions::{Object, ObjectKind};
use rutile_replication::schema::Schema;
use rutile_replication::scope::is_one_of;
use rutile_replication::source::{Flavor, Source, text};
use rutile_transfer::error::Result;
use rutile_transfer::load::TableName;
use rutile_transfer::remote::RemoteServer;

use super::findings::Findings;
use super::findings::Level::{Problem, Warning};
use super::findings::Topic::WayBack;
use super::settings::modern_name;
use crate::definers;

/// The name, data type and collation of each column, by table.
type Columns = BTreeMap<TableName, Vec<[String; 3]>>;

async fn read_columns(conn: &mut Conn, databases: &[String]) -> Result<Columns> {
    let query = format!(
        "SELECT table_schema, table_name, column_name, data_type, collation_name FROM information_schema.columns \
         WHERE {} ORDER BY ordinal_position",
        is_one_of("table_schema", databases)
    );
    let rows: Vec<Row> = conn.query(query).await?;
    let mut columns = Columns::new();
    for row in &rows {
        let data_type = text(row, 3).replace("geometrycollection", "geomcollection");
        let table = columns.entry(TableName { database: text(row, 0), table: text(row, 1) }).or_default();
        table.push([text(row, 2), data_type, modern_name(&text(row, 4))]);
    }
    Ok(columns)
}

/// Looks for accounts of the cluster that could define objects which the source cannot apply.
pub async fn check_definers(source: &Source, cluster: &RemoteServer, findings: &mut Findings) -> Result<()> {
    // An account that may not read the grant tables is not warned.
    if let Ok(Some(warning)) = definers::way_back_warning(source, &mut cluster.connect("").await?).await {
        findings.add(WayBack, Warning, warning);
    }
    Ok(())
}

/// Compares the source's tables with their copies, and checks the source's version and settings.
pub async fn check(
    source: &Source,
    databases: &[String],
    objects: &[Object],
    schema: &Schema,
    temporary: &RemoteServer,
    findings: &mut Findings,
) -> Result<()> {
    let originals = read_columns(&mut source.connect().await?, databases).await?;
    let copies = read_columns(&mut temporary.connect("").await?, databases).await?;
    let mut engines = Vec::new();
    let mut types = Vec::new();
    let mut collations = Vec::new();
    for Object { name, engine, .. } in objects.iter().filter(|object| object.kind == ObjectKind::Table) {
        if source.flavor != Flavor::Rutile && !engine.eq_ignore_ascii_case("InnoDB") {
            engines.push(format!("{name} ({engine})"));
        }
        let Some(original) = originals.get(name) else { continue };
        let Some(copy) = copies.get(name) else { continue };
        if original.len() != copy.len() {
            types.push(format!("{name} ({} columns become {})", original.len(), copy.len()));
            continue;
        }
        for ([column, old_type, old_collation], [_, new_type, new_collation]) in original.iter().zip(copy) {
            if old_type != new_type {
                types.push(format!("{name}.{column} ({old_type} becomes {new_type})"));
            } else if old_collation != new_collation {
                collations.push(format!("{name} ({old_collation} becomes {new_collation})"));
            }
        }
    }
    let line = "the source cannot apply rows with translated columns; change them there, or cut over without a way back";
    findings.add_list(WayBack, Problem, line, types);
    let line = "the source does not compare as Rutile does, so it may refuse a key or a schema change in";
    findings.add_list(WayBack, Warning, line, collations);
    let line = "neither snapshots nor rollbacks cover tables without transactions; convert to InnoDB";
    findings.add_list(WayBack, Warning, line, engines);
    let keyless = schema.tables().into_iter().filter(|table| table.key.is_empty());
    let line = "a replica scans a table without a key for each change; add a primary key to";
    findings.add_list(WayBack, Warning, line, keyless.map(|table| table.name.to_string()));

    let unknown = match source.flavor {
        Flavor::Mariadb => Some("JSON columns and the utf8mb4_0900 collations"),
        Flavor::Mysql if source.version < (8, 0, 0) => {
            Some("the utf8mb4_0900 collations and MySQL 8's syntax")
        }
        _ => None,
    };
    if let Some(unknown) = unknown {
        let version = source.variable("version");
        let line = format!(
            "version {version} cannot apply {unknown}; avoid them in schema changes after the cutover"
        );
        findings.add(WayBack, Warning, line);
    }
    if source.variable("server_id") == "0" {
        findings.add(WayBack, Problem, "the source's server_id is 0; give it another");
    }
    if !matches!(source.variable("slave_run_triggers_for_rbr"), "" | "NO") {
        findings.add(
            WayBack,
            Problem,
            "triggers would fire twice; set slave_run_triggers_for_rbr = NO on the source",
        );
    }
    Ok(())
}
