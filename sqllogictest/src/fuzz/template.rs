//! Statement templates with placeholders of the form `$name`.

/// Replaces each placeholder for which `value` has a text. The others remain, for a later expansion.
pub fn expand(template: &str, mut value: impl FnMut(&str) -> Option<String>) -> String {
    let mut parts = template.split('$');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|c: char| c.is_ascii_lowercase() || c == '_');
        let name = &part[..part.len() - rest.len()];
        text += &value(name).unwrap_or_else(|| format!("${name}"));
        text += rest;
    }
    text
}
