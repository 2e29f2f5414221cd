//! Reads the privileges in GRANT and REVOKE statements, as SHOW GRANTS of any kind of source prints them.

use rutile_parser::ParseOptions;
use rutile_parser::lexer::{Tok, tokenize};
use rutile_parser::text::editor::TokenEditor;

/// The level of global privileges, as [`words`] spells it.
const GLOBAL_LEVEL: &str = "ON * . *";
pub(crate) const GRANT_OPTION: &str = "GRANT OPTION";

/// One privilege or role that a statement grants or revokes.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Privilege {
    pub is_revoked: bool,
    pub name: String,
    /// Empty for a role.
    pub object: String,
}

impl Privilege {
    /// Takes apart a GRANT, a REVOKE or a SET DEFAULT ROLE.
    pub fn list(statement: &[u8]) -> Vec<Privilege> {
        let words = words(statement);
        let end = words.iter().position(|word| word == "TO" || word == "FROM").unwrap_or(words.len());
        let on = words[..end].iter().position(|word| word == "ON").unwrap_or(end);
        let mut names = Vec::new();
        let mut is_in_columns = false;
        for item in words.get(1..on).unwrap_or_default().split(|word| {
            is_in_columns = word == "(" || (is_in_columns && word != ")");
            word == "," && !is_in_columns
        }) {
            let name = item.join(" ");
            if words[end..].iter().any(|word| word == "ADMIN") {
                names.push(format!("{name} WITH ADMIN OPTION"));
            }
            if words[end..].iter().any(|word| word == "GRANT") {
                names.push(GRANT_OPTION.to_owned());
            }
            names.push(name);
        }
        names.retain(|name| name != "USAGE");
        let is_revoked = is_partial_revoke(statement);
        let object = words[on..end].join(" ");
        names.into_iter().map(|name| Privilege { is_revoked, name, object: object.clone() }).collect()
    }

    pub fn affects_partial_revokes(&self) -> bool {
        self.is_revoked || self.object == GLOBAL_LEVEL
    }
}

pub fn is_partial_revoke(grant: &[u8]) -> bool {
    words(grant).first().is_some_and(|verb| verb == "REVOKE")
}

/// Returns whether the lines of SHOW GRANTS give one of `privileges`, on all databases if `is_global`.
pub fn has_any(grants: &[String], privileges: &[&str], is_global: bool) -> bool {
    grants.iter().flat_map(|grant| Privilege::list(grant.as_bytes())).any(|privilege| {
        !privilege.is_revoked
            && (!is_global || privilege.object == GLOBAL_LEVEL)
            && (privilege.name == "ALL PRIVILEGES" || privileges.contains(&privilege.name.as_str()))
    })
}

/// Returns whether the lines of SHOW GRANTS give a privilege on all objects of a database. Grants on patterns
/// of names do not count.
pub fn has_on_database(grants: &[String], privilege: &str, database: &str) -> bool {
    let level = format!("ON `{} . *", database.as_bytes().escape_ascii());
    let mut applicable: Vec<Privilege> =
        grants.iter().flat_map(|grant| Privilege::list(grant.as_bytes())).collect();
    applicable.retain(|own| {
        (own.object == GLOBAL_LEVEL || own.object == level)
            && (own.name == "ALL PRIVILEGES" || own.name == privilege)
    });
    !applicable.is_empty() && applicable.iter().all(|own| !own.is_revoked)
}

/// Returns a GRANT up to its accounts, which a password hash may follow.
pub fn without_grantees(grant: &[u8]) -> String {
    let sql = TokenEditor::new(grant, ParseOptions::default());
    sql.text(0..sql.find(0..sql.end(), &["TO"]).unwrap_or(sql.end()))
}

/// Returns whether a statement grants global privileges, and SELECT is not among them.
pub fn is_administrative(grant: &[u8]) -> bool {
    let privileges = Privilege::list(grant);
    privileges.iter().all(|privilege| privilege.object == GLOBAL_LEVEL && privilege.name != "SELECT")
}

/// Returns whether a statement is a partial revoke, or a global grant, which lifts the partial revokes of its
/// privileges.
pub fn affects_partial_revokes(grant: &[u8]) -> bool {
    Privilege::list(grant).iter().any(Privilege::affects_partial_revokes)
}

/// Returns the tokens of a statement in one spelling for all servers. Words are in upper case, anything
/// quoted has just one leading backtick, and the host `%` is left out.
pub(crate) fn words(statement: &[u8]) -> Vec<String> {
    let mut words = Vec::new();
    let mut is_host = false;
    for token in tokenize(statement, ParseOptions::default()) {
        let text = &statement[token.start..token.end];
        let name = text.strip_prefix(b"@").unwrap_or(text);
        is_host |= token.kind == Tok::UserVar;
        match (token.kind, name) {
            (Tok::Error, _) => break,
            (_, []) => continue,
            (_, b"`%`" | b"'%'") if is_host => {}
            (_, [b'`' | b'\'', inner @ .., _]) => words.push(format!("`{}", inner.escape_ascii())),
            _ => words.push(name.escape_ascii().to_string().to_ascii_uppercase()),
        }
        is_host = false;
    }
    words
}
