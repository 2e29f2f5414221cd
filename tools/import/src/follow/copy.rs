//! Copies all rows of a source snapshot, or compares them with the target by checksum.

use futures::future::try_join_all;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row, Value};
use parking_lot::Mutex;
use rutile_parser::ast::ProgramKind;

use super::Migration;
use super::position::BinlogPosition;
use super::programs::read_programs;
use super::source::SourceSnapshot;
use super::state::ReplicationState;
use super::table::TargetTable;
use crate::error::{Error, Result};
use crate::load::{self, CHUNK_BYTES, TableLoad, TableName};
use crate::names::SourceNames;
use crate::remote::quoted;
use crate::values::ColumnEncoding;

async fn definition(source: &mut Conn, object: String) -> Result<String> {
    Ok(source
        .query_first(format!("SHOW CREATE {object}"))
        .await?
        .and_then(|row: Row| row.get(1))
        .unwrap_or_default())
}

impl Migration {
    /// Copies definitions and rows, and returns the snapshot's position. `is_retry` means that existing
    /// tables are from an earlier attempt whose snapshot no longer exists.
    ///
    /// # Errors
    ///
    /// Fails if a table already exists on the target, or a statement fails on either side.
    pub async fn copy(&self, target: &mut Conn, is_retry: bool) -> Result<BinlogPosition> {
        let SourceSnapshot { mut conns, position } = self.source.snapshot(self.jobs).await?;
        let (tables, views) =
            (self.source.tables(&mut conns[0], false).await?, self.source.tables(&mut conns[0], true).await?);
        let databases = self.source.databases(&mut conns[0]).await?;
        let names = SourceNames::default();
        databases.iter().try_for_each(|name| names.add(name))?;
        tables.iter().chain(&views).try_for_each(|(name, _)| names.add(name))?;
        for (name, _) in tables.iter().chain(&views).filter(|_| !is_retry) {
            if TargetTable::describe(target, name).await.is_ok() {
                return Err(Error::Import(format!(
                    "table {name} already exists: drop it, or follow other databases"
                )));
            }
        }
        target.query_drop(ReplicationState::default().statement(&self.source.name())).await?;
        for database in &databases {
            target
                .query_drop(
                    definition(&mut conns[0], format!("DATABASE IF NOT EXISTS {}", quoted(database))).await?,
                )
                .await?;
        }
        if !self.source.is_mariadb {
            copy_spatial_systems(&mut conns[0], target).await?;
        }
        self.create(&mut conns[0], target, "TABLE", &tables).await?;
        // Views may call functions.
        for kind in [ProgramKind::Function, ProgramKind::Procedure] {
            self.create_programs(&read_programs(&self.source.server, kind, &databases).await?).await?;
        }
        self.create(&mut conns[0], target, "VIEW", &views).await?;
        let triggers = read_programs(&self.source.server, ProgramKind::Trigger, &databases).await?;
        self.progress.expect_bytes(tables.iter().map(|(_, bytes)| bytes).sum());
        let remaining = Mutex::new(tables.iter());
        let next = || remaining.lock().next();
        try_join_all(conns.iter_mut().map(|source| async {
            while let Some((name, _)) = next() {
                self.copy_rows(source, name).await?;
            }
            Ok::<_, Error>(())
        }))
        .await?;
        // Triggers come last, because a table that has any cannot be bulk loaded.
        self.create_programs(&triggers).await?;
        self.progress.print_line(&format!(
            "copied {} rows of {} tables as of {position}",
            self.progress.rows(),
            tables.len()
        ));
        Ok(position)
    }

    /// Creates tables or views in repeated passes, because views may depend on each other.
    async fn create(
        &self,
        source: &mut Conn,
        target: &mut Conn,
        kind: &str,
        objects: &[(TableName, u64)],
    ) -> Result<()> {
        let mut remaining: Vec<&TableName> = objects.iter().map(|(name, _)| name).collect();
        while !remaining.is_empty() {
            let (count, mut failure) = (remaining.len(), None);
            for name in std::mem::take(&mut remaining) {
                let create = definition(source, format!("{kind} {}", name.quoted())).await?;
                if let Err(error) = target
                    .query_drop(format!(
                        "USE {}; DROP {kind} IF EXISTS {}; {create}",
                        quoted(&name.database),
                        name.quoted()
                    ))
                    .await
                {
                    failure = Some(Error::Import(format!("{name}: {}", Error::from(error))));
                    remaining.push(name);
                }
            }
            if let Some(failure) = failure.filter(|_| remaining.len() == count) {
                return Err(failure);
            }
        }
        Ok(())
    }

    async fn copy_rows(&self, source: &mut Conn, name: &TableName) -> Result<()> {
        let mut target = self.connect().await?;
        let table = TargetTable::describe(&mut target, name).await?;
        let mut columns = table.stored().map(|column| column.name.clone()).collect();
        let encodings = load::column_encodings(&mut target, name, &mut columns).await?;
        let statement = load::statement(name, &columns, &encodings, "utf8mb4", false);
        let mut load = TableLoad::begin(target, statement, name.clone(), columns, encodings, false);
        let mut rows = source.query_iter(table.select()).await?;
        while let Some(row) = rows.next().await? {
            let before = load.lines.len();
            append_line(row, &load.encodings, &mut load.lines);
            self.progress.add_bytes((load.lines.len() - before) as u64);
            if load.lines.len() >= CHUNK_BYTES && !load.send().await {
                break;
            }
        }
        let (rows, warnings) = load.finish().await?;
        warnings.iter().for_each(|warning| self.progress.print_line(&format!("warning: {warning}")));
        self.progress.add_rows(rows);
        Ok(())
    }

    /// Compares the checksums of all tables. Both connections must have snapshots at the same position.
    ///
    /// # Errors
    ///
    /// Fails if the checksums differ or a query fails.
    pub async fn compare(&self, mut source: Conn, mut target: Conn) -> Result<()> {
        let (tables, mut rows, mut differing) =
            (self.source.tables(&mut source, false).await?, 0, Vec::new());
        for (name, _) in &tables {
            let select = TargetTable::describe(&mut target, name).await?.select();
            let (source_sum, target_sum) =
                tokio::try_join!(checksum(&mut source, &select), checksum(&mut target, &select))?;
            rows += source_sum.0;
            differing.extend((source_sum != target_sum).then(|| {
                format!("{name} ({} rows in the source, {} in the target)", source_sum.0, target_sum.0)
            }));
        }
        if !differing.is_empty() {
            return Err(Error::Import(format!("checksums DIFFER: {}", differing.join(", "))));
        }
        self.progress.print_line(&format!("checksums agree: {rows} rows of {} tables", tables.len()));
        Ok(())
    }
}

/// Creates the spatial reference systems that columns of the source use and the target lacks.
async fn copy_spatial_systems(source: &mut Conn, target: &mut Conn) -> Result<()> {
    let query = "SELECT CONCAT('CREATE SPATIAL REFERENCE SYSTEM IF NOT EXISTS ', srs_id, ' NAME ', QUOTE(srs_name), \
                 ' DEFINITION ', QUOTE(definition), IFNULL(CONCAT(' ORGANIZATION ', QUOTE(organization), \
                 ' IDENTIFIED BY ', organization_coordsys_id), ''), ' DESCRIPTION ', QUOTE(IFNULL(description, ''))) \
                 FROM information_schema.st_spatial_reference_systems \
                 WHERE srs_id IN (SELECT srs_id FROM information_schema.st_geometry_columns WHERE srs_id > 0)";
    for statement in source.query::<String, _>(query).await? {
        target.query_drop(statement).await?;
    }
    Ok(())
}

fn append_line(row: Row, encodings: &[ColumnEncoding], line: &mut Vec<u8>) {
    for (value, encoding) in row.unwrap().into_iter().zip(encodings) {
        match (value, encoding) {
            (Value::Bytes(bytes), ColumnEncoding::Bytes | ColumnEncoding::Bits) => {
                line.extend(hex::encode(bytes).bytes())
            }
            (Value::Bytes(text), _) => {
                for byte in text {
                    match byte {
                        b'\\' => line.extend(b"\\\\"),
                        b'\t' => line.extend(b"\\t"),
                        b'\n' => line.extend(b"\\n"),
                        _ => line.push(byte),
                    }
                }
            }
            _ => line.extend(b"\\N"),
        }
        line.push(b'\t');
    }
    line.pop();
    line.push(b'\n');
}

/// Returns the row count and an order-independent checksum of the rows.
async fn checksum(conn: &mut Conn, select: &str) -> Result<(u64, u64)> {
    let add = |(count, sum): (u64, u64), row: Row| {
        let mut digest = crc64fast::Digest::new();
        for value in row.unwrap() {
            let bytes = if let Value::Bytes(bytes) = &value { Some(&bytes[..]) } else { None };
            digest.write(&bytes.map_or(usize::MAX, <[u8]>::len).to_le_bytes());
            digest.write(bytes.unwrap_or_default());
        }
        (count + 1, sum.wrapping_add(digest.sum64()))
    };
    Ok(conn.query_fold(select, (0, 0), add).await?)
}
