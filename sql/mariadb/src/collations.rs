//! Maps the collations that only MariaDB has to the nearest ones of the same character set.

use rutile_types::{Charset, Collation};

use super::rewrite::Rewrite;

/// The languages of the `uca1400` collations in the order of their ids, each with its code in the `0900`
/// collations.
const LANGUAGES: [(&str, &str); 25] = [
    ("", ""),
    ("icelandic", "is"),
    ("latvian", "lv"),
    ("romanian", "ro"),
    ("slovenian", "sl"),
    ("polish", "pl"),
    ("estonian", "et"),
    ("spanish", "es"),
    ("swedish", "sv"),
    ("turkish", "tr"),
    ("czech", "cs"),
    ("danish", "da"),
    ("lithuanian", "lt"),
    ("slovak", "sk"),
    ("spanish2", "es_trad"),
    ("roman", "la"),
    ("persian", ""),
    ("esperanto", "eo"),
    ("hungarian", "hu"),
    ("sinhala", ""),
    ("german2", "de_pb"),
    ("", ""),
    ("", ""),
    ("vietnamese", "vi"),
    ("croatian", "hr"),
];

/// Returns the character set with which the name of a collation starts.
pub(super) fn charset_of(collation: &str) -> Option<Charset> {
    Charset::from_name(collation.split('_').next()?).ok()
}

/// Returns the collation that stands for one of MariaDB, given by its full name.
///
/// If no collation ignores the same differences, the result ignores fewer, so that unique values stay unique.
pub fn collation(name: &str) -> Option<Collation> {
    let name = name.to_ascii_lowercase();
    let charset = charset_of(&name)?.name();
    let has = |word: &str| name.split('_').any(|other| other == word);
    let mut candidates = vec![name.replace("_mysql561", "")];
    if ["uca1400", "general1400", "myanmar", "w2"].into_iter().any(has) {
        let (language, code) = LANGUAGES.into_iter().find(|(language, _)| has(language)).unwrap_or_default();
        if has("cs") || has("as") || has("w2") {
            let level = if has("cs") { "as_cs" } else { "as_ci" };
            candidates.push(format!("{charset}_{code}_0900_{level}"));
            candidates.push(format!("{charset}_0900_{level}"));
            candidates.push(format!("{charset}_bin"));
        } else {
            candidates.push(format!("{charset}_{code}_0900_ai_ci"));
            candidates.push(format!("{charset}_{language}_ci"));
            candidates.push(format!("{charset}_0900_ai_ci"));
            candidates.push(format!("{charset}_unicode_520_ci"));
        }
    } else if has("nopad") {
        candidates.push(format!("{charset}_0900_{}", if has("bin") { "bin" } else { "ai_ci" }));
        candidates.push(name.replace("_nopad", ""));
    }
    candidates.iter().find_map(|candidate| Collation::from_name(candidate).ok())
}

/// Returns the collation that stands for one of MariaDB, given by its id, as in a binlog event.
pub fn collation_by_id(id: u16) -> Option<Collation> {
    let number = usize::from(id);
    let name = match id {
        576..768 => {
            let charset = ["utf8mb3", "utf8mb4", "ucs2", "utf16", "utf16le", "utf32"][(number - 576) / 32];
            let rules = ["croatian_ci", "myanmar_ci", "thai_520_w2", "general1400_as_ci"];
            format!("{charset}_{}", rules.get(number % 32)?)
        }
        1024..2048 => format!("{}_nopad", Collation::from_id(id - 1024)?.name()),
        2048..3328 => {
            let charset = ["utf8mb3", "utf8mb4", "ucs2", "utf16", "utf32"][(number - 2048) / 256];
            let (language, _) = LANGUAGES.get(number % 256 / 8)?;
            format!("{charset}_uca1400_{language}_{}", ["ai_ci", "ai_cs", "as_ci", "as_cs"][number % 4])
        }
        _ => return Collation::from_id(id),
    };
    collation(&name)
}

/// Translates the `COLLATE` clauses of a statement, and the collation variables of a `SET` statement.
pub(super) fn translate(sql: &mut Rewrite<'_>) {
    for at in 0..sql.end() {
        let is_clause = sql.is(at, "COLLATE");
        let value = sql.value_of(at);
        let is_variable = sql.is(0, "SET") && value == at + 2 && sql.word(at).starts_with("collation_");
        if !is_clause && !is_variable {
            continue;
        }
        let Some(mut name) = sql.name(value).map(|name| name.to_ascii_lowercase()) else { continue };
        if name == "default" || Collation::from_name(&name).is_ok() {
            continue;
        }
        if name.starts_with("uca1400") {
            let named = sql.name(at.saturating_sub(1)).and_then(|charset| Charset::from_name(&charset).ok());
            name = format!("{}_{name}", named.or(sql.charset).map_or("utf8mb4", Charset::name));
        }
        let Some(new) = collation(&name) else {
            if sql.is_mariadb() {
                sql.refuse(&format!("the collation {name} is not supported"));
            }
            continue;
        };
        sql.replace(value..value + 1, new.name());
        let change = format!("collation {name} becomes {}", new.name());
        match effects(&name, new).join(", and ").as_str() {
            "" => sql.note(None, &change),
            effects => {
                sql.warn(None, &format!("{change}, which changes comparisons and uniqueness: {effects}"))
            }
        }
    }
}

/// Describes how `new` compares differently from the collation that it replaces.
fn effects(old: &str, new: Collation) -> Vec<&'static str> {
    let mut effects = Vec::new();
    match (old.contains("_nopad"), new.pads_space()) {
        (true, true) => effects.push("trailing spaces are now ignored"),
        (false, false) => effects.push("trailing spaces now count"),
        _ => {}
    }
    let has_same_weights =
        old.ends_with("_bin") || old.replace("_nopad", "").replace("_mysql561", "") == new.name();
    if !has_same_weights {
        effects.push(match (new.has_binary_order(), old.ends_with("_ai_cs")) {
            (true, _) => "text now compares by code point, so case and accents count",
            (false, true) => "accents now count",
            (false, false) => "some characters compare differently",
        });
    }
    effects
}
