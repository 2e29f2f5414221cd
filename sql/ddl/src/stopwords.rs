//! Stopword tables. A FULLTEXT index copies their words when it is created, so that a later change to the
//! table cannot make its entries inconsistent.

use std::sync::Arc;

use rutile_client::ScanOptions;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_expr::fulltext::Stopwords;
use rutile_schema::model::TableInfo;
use rutile_schema::table::row::{decode_row, handle_of_row_key, row_range};
use rutile_types::MysqlType;

/// Maximum number of rows in a stopword table, whose words become part of a table definition.
const STOPWORDS_MAX: usize = 10_000;
/// The largest value of `innodb_ft_max_token_size`. A longer stopword equals no token, and is not kept.
const TOKEN_CHARS_MAX: usize = 84;
/// The variables that name a stopword table, in order of precedence.
pub const VARIABLES: [&str; 2] = ["innodb_ft_user_stopword_table", "innodb_ft_server_stopword_table"];

/// Returns the table named `database/table`, if its first column is a VARCHAR named `value`.
pub fn find_table<'c>(name: &str, ctx: &'c StatementContext) -> Option<&'c Arc<TableInfo>> {
    let (database, table) = name.split_once('/')?;
    ctx.schema.permanent(database, table).filter(|table| {
        table.view.is_none()
            && table.columns.first().is_some_and(|column| {
                column.name == "value" && column.ty.tp == MysqlType::Varchar && !column.ty.is_binary_string()
            })
    })
}

/// Reads the session's stopword table, if there is one, into `StatementContext::stopwords`.
///
/// # Errors
///
/// Fails if the table cannot be read or has too many rows.
pub(super) async fn load(ctx: &StatementContext) -> Result<()> {
    let named = |variable| find_table(ctx.environment.variable(None, variable).ok()?.0.as_str()?, ctx);
    let Some(table) = VARIABLES.into_iter().find_map(named) else { return Ok(()) };
    let snapshot = ctx.client.snapshot(ctx.client.timestamp().await?);
    let mut words = Vec::new();
    for physical in table.physical_tables() {
        let options = ScanOptions { limit: Some(STOPWORDS_MAX + 1), ..ScanOptions::default() };
        let mut pages = snapshot.scan(row_range(physical.id), options);
        while let Some(pairs) = pages.next_page().await? {
            ctx.check_cancelled()?;
            for pair in pairs {
                let handle = handle_of_row_key(physical, &pair.key)?;
                let row = decode_row(&ctx.eval, physical, &handle, &pair.value)?;
                let word = row[0].as_str().filter(|word| word.chars().count() <= TOKEN_CHARS_MAX);
                words.push(word.unwrap_or_default().to_owned());
            }
        }
        if words.len() > STOPWORDS_MAX {
            return Err(Error::not_supported(format!("a stopword table of more than {STOPWORDS_MAX} rows")));
        }
    }
    ctx.stopwords.get_or_init(|| Stopwords::list(table.columns[0].ty.collation, words));
    Ok(())
}
