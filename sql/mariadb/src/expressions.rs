//! Calls of the functions that only MariaDB has.

use rutile_parser::lexer::Tok;

use super::rewrite::{Rewrite, Span};

pub(super) const SEQUENCES: &str = "sequences are not supported";

/// Functions that have no translation.
const MISSING: &str = "add_months binlog_gtid_pos chr column_add column_check column_create column_delete \
    column_exists column_get column_json column_list crc32c decode decode_histogram decode_oracle des_decrypt \
    des_encrypt encode encrypt json_array_intersect json_compact json_detailed json_equals json_exists \
    json_key_value json_loose json_normalize json_object_filter_keys json_object_to_array json_query kdf \
    master_gtid_wait median natural_sort_key nvl2 old_password password percentile_cont percentile_disc rownum \
    sformat to_char";

/// The words after which `name (` is not a call of a built-in function.
const BEFORE_NAMES: [&str; 10] =
    ["CALL", "EXISTS", "INDEX", "INSERT", "INTO", "KEY", "REFERENCES", "TABLE", "UNIQUE", "WITH"];

/// The arguments of CONCAT for the random end of a UUID, after its version digit.
const UUID_END: &str = "SUBSTR(HEX(RANDOM_BYTES(2)), 2), '-', HEX(8 + (ASCII(RANDOM_BYTES(1)) & 3)), \
    SUBSTR(HEX(RANDOM_BYTES(2)), 2), '-', HEX(RANDOM_BYTES(6))";

/// Translates the function calls in a span.
pub(super) fn translate(sql: &mut Rewrite<'_>, span: Span) {
    for at in span {
        if sql.is_any(at, &["NEXT", "PREVIOUS"]) && sql.are(at + 1, &["VALUE", "FOR"]) {
            sql.refuse(SEQUENCES);
        }
        let before = at.saturating_sub(1);
        let is_name = sql.kind(before) == Tok::Dot || sql.is_any(before, &BEFORE_NAMES);
        if sql.kind(at + 1) != Tok::LParen || is_name || sql.is_replaced(at) {
            continue;
        }
        let name = sql.word(at);
        let call = at..sql.after(at + 1);
        let (replaced, new) = match name.as_str() {
            "nvl" => (at..at + 1, "IFNULL".to_owned()),
            "lengthb" => (at..at + 1, "OCTET_LENGTH".to_owned()),
            "sys_guid" => (call, "REPLACE(UUID(), '-', '')".to_owned()),
            "uuid_v4" => {
                let start = "HEX(RANDOM_BYTES(4)), '-', HEX(RANDOM_BYTES(2))";
                (call, format!("LOWER(CONCAT({start}, '-4', {UUID_END}))"))
            }
            "uuid_v7" => {
                let start = "INSERT(LPAD(HEX(FLOOR(UNIX_TIMESTAMP(NOW(3)) * 1000)), 12, '0'), 9, 0, '-')";
                (call, format!("LOWER(CONCAT({start}, '-7', {UUID_END}))"))
            }
            "nextval" | "lastval" | "setval" => {
                sql.refuse(SEQUENCES);
                continue;
            }
            _ => {
                if MISSING.split(' ').any(|missing| missing == name) {
                    sql.refuse(&format!("the function {}() is not supported", name.to_ascii_uppercase()));
                }
                continue;
            }
        };
        sql.replace(replaced, &new);
        sql.note(None, &format!("{}() becomes an equivalent expression", name.to_ascii_uppercase()));
    }
}
