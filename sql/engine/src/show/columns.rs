//! SHOW COLUMNS, DESCRIBE and SHOW INDEX.

use rutile_catalog::display::describe;
use rutile_error::Result;
use rutile_executor::context::StatementContext;
use rutile_executor::system_tables::{VisibleStatistics, column_privileges, opt_string, string, uint};
use rutile_parser::ast::ObjectName;
use rutile_planner::binder;
use rutile_types::Datum;

use super::resolve_table;
use super::result::ShowResult;

/// Lists the columns of a table.
///
/// # Errors
///
/// Fails if the table does not exist or is an invalid view.
pub fn columns(name: &ObjectName, full: bool, ctx: &StatementContext) -> Result<ShowResult> {
    let (database, table) = resolve_table(name, ctx)?;
    let bind_ctx = ctx.bind_context(&[]);
    binder::view_columns(&database.info.name, table, bind_ctx)?;
    let access = ctx.environment.security_context();
    let mut rows = Vec::new();
    for (offset, column) in table.public_columns() {
        let Some(privileges) = column_privileges(&access, &database.info.name, table, column) else {
            continue;
        };
        let ty = &column.ty;
        let mut row = vec![string(&column.name), string(describe::column_type(ty))];
        if full {
            let has_collation = ty.has_charset() && !ty.is_binary_string();
            row.push(if has_collation { string(ty.collation.name()) } else { Datum::Null });
        }
        row.extend([
            string(if ty.not_null { "NO" } else { "YES" }),
            string(describe::key(table, offset)),
            opt_string(describe::display_default(column, &ctx.eval.time_zone)),
            string(describe::extra(column)),
        ]);
        if full {
            row.push(string(privileges));
            row.push(string(&column.comment));
        }
        rows.push(row);
    }
    let titles = if full {
        "Field:64 Type:text Collation:64 Null:3 Key:enum Default:text Extra:256 Privileges:154 Comment:text"
    } else {
        "Field:64 Type:text Null:3 Key:enum Default:text Extra:256"
    };
    Ok(ShowResult::empty(titles).with_rows(rows))
}

/// Lists the indexes of a table, with one row per index column.
///
/// # Errors
///
/// Fails if the database or table does not exist.
pub fn indexes(name: &ObjectName, ctx: &StatementContext) -> Result<ShowResult> {
    let (database, table) = resolve_table(name, ctx)?;
    let access = ctx.environment.security_context();
    let visible = VisibleStatistics { access: &access, database: &database.info.name, table };
    let mut rows = Vec::new();
    for index in table.indexes.iter().filter(|index| index.state.is_public()) {
        for (position, part) in index.columns.iter().enumerate() {
            let column = &table.columns[part.offset];
            let (name, expression) = describe::key_part(table, part);
            let (order, length) = describe::key_order_and_length(index, part);
            rows.push(vec![
                string(&table.name),
                uint(u64::from(!index.unique)),
                string(&index.name),
                uint(position as u64 + 1),
                opt_string(name),
                order.map_or(Datum::Null, string),
                visible.cardinality(&ctx.statistics, index, position).map_or(Datum::Null, uint),
                length.map_or(Datum::Null, |length| uint(u64::from(length))),
                Datum::Null,
                string(if column.ty.not_null { "" } else { "YES" }),
                string(index.kind.name()),
                string(""),
                string(&index.comment),
                string(if index.invisible { "NO" } else { "YES" }),
                opt_string(expression),
            ]);
        }
    }
    let titles = "Table:64 Non_unique:int Key_name:64 Seq_in_index:int Column_name:64 Collation:1 Cardinality:n Sub_part:n Packed:1 \
                  Null:3 Index_type:11 Comment:8 Index_comment:2048 Visible:3 Expression:text";
    Ok(ShowResult::empty(titles).with_rows(rows))
}
