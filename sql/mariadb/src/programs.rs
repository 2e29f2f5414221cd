//! Stored programs.

use rutile_parser::lexer::Tok;

use super::head::Head;
use super::rewrite::Rewrite;
use super::{expressions, table, types};

/// Translates the types, the tables and the function calls of a stored program.
pub(super) fn translate(sql: &mut Rewrite<'_>, head: &Head) {
    if sql.find(head.modifiers.clone(), &["AGGREGATE"]).is_some() {
        sql.refuse("aggregate functions are not supported");
    }
    let start = head.name.end;
    if sql.kind(start) == Tok::LParen {
        for parameter in sql.items(sql.inside(start)) {
            let name = parameter.start + usize::from(sql.is_any(parameter.start, &["IN", "OUT", "INOUT"]));
            types::translate(sql, name + 1, None);
        }
        let next = sql.after(start);
        if sql.is(next, "RETURNS") {
            types::translate(sql, next + 1, None);
        }
    }
    for at in start..sql.end() {
        if sql.is(at, "DECLARE") {
            let mut ty = at + 2;
            while sql.kind(ty) == Tok::Comma {
                ty += 2;
            }
            types::translate(sql, ty, None);
        } else if sql.is(at, "CREATE") {
            create_table(sql, at);
        }
    }
    // In MySQL, a stored function may have the name of one of MariaDB's functions.
    if sql.is_mariadb() {
        let body = start..sql.end();
        expressions::translate(sql, body);
    }
}

/// Translates a statement in the body of a program, if it is `CREATE TABLE`.
fn create_table(sql: &mut Rewrite<'_>, start: usize) {
    let head = Head::parse(sql, start);
    if head.noun != "table" {
        return;
    }
    let end = (start..sql.end()).find(|&at| sql.kind(at) == Tok::Semicolon).unwrap_or(sql.end());
    table::create(sql, &(head.name.end..end));
    if let Some(removal) = head.remove_or_replace(sql) {
        sql.prepend(start, &format!("BEGIN {removal}; "));
        sql.append(end - 1, "; END");
    }
}
