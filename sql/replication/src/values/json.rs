//! Reads JSON documents with the types of their values, as [typed JSON](typed).
//!
//! MySQL sends a document only as text, in which a date looks like a string and a decimal like a double. A
//! query therefore also asks for the types. It names each value by its ordinal among the matches of one of
//! two paths: `$**.*` for the members of objects, and `$**[*]` for the elements of arrays. Both visit the
//! containers in the order of the text, and all children of a container before the next container.
//!
//! A binary log has the types.

use std::collections::HashMap;
use std::io;

use mysql_async::Value;
use mysql_async::binlog::jsonb;
use rutile_types::json::{Json, typed};
use rutile_types::{Decimal, Duration, Time};

use crate::source::{Flavor, Source};

/// The paths that match all members and all elements.
const PATHS: [&str; 2] = ["$**.*", "$**[*]"];
/// The results of JSON_TYPE() that the text of a value implies.
const PLAIN_TYPES: &str = "'OBJECT', 'ARRAY', 'STRING', 'INTEGER', 'DOUBLE', 'BOOLEAN', 'NULL'";

/// The way in which a server reveals the types in a document.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JsonReading {
    /// Rutile returns typed JSON.
    Typed,
    /// JSON_TABLE() lists the values whose text does not imply their type.
    Table,
    /// MySQL 5.7 has no JSON_TABLE(). JSON_SEARCH() lists the strings, so other quoted values are recognized
    /// by their format. The types of numbers are guessed; see [`HIDDEN_TYPES`].
    Search,
}

/// The message that names the types which [`JsonReading::Search`] cannot determine.
pub const HIDDEN_TYPES: &str = "this version of the source does not reveal whether a number inside a JSON \
    document is a decimal, a double or unsigned, nor whether a date and time is a TIMESTAMP";

impl JsonReading {
    pub fn of(source: &Source) -> JsonReading {
        match source.flavor {
            // Release 0.5 has neither this variable nor typed JSON.
            Flavor::Rutile if source.variables.contains_key("rutile_definitions_max_bytes") => {
                JsonReading::Typed
            }
            // JSON_TABLE() is unreliable in a subquery before this version.
            Flavor::Mysql if source.version < (8, 0, 14) => JsonReading::Search,
            _ => JsonReading::Table,
        }
    }

    /// Returns the expression for the text of a quoted column.
    pub fn text_expression(self, column: &str) -> String {
        if self == JsonReading::Typed { format!("RUTILE_TO_TYPED_JSON({column})") } else { column.to_owned() }
    }

    /// Returns the expressions that reveal the types in a quoted column: that of the whole document, and a
    /// list for each of `PATHS`, which is NULL for plain JSON.
    pub fn type_expressions(self, column: &str) -> Vec<String> {
        let list = |path: &str| match self {
            JsonReading::Typed | JsonReading::Table => format!(
                "(SELECT JSON_OBJECTAGG(`json ordinal`, JSON_TYPE(`json value`)) FROM JSON_TABLE({column}, '{path}' \
                 COLUMNS (`json ordinal` FOR ORDINALITY, `json value` JSON PATH '$')) AS `json values` \
                 WHERE JSON_TYPE(`json value`) NOT IN ({PLAIN_TYPES}))"
            ),
            JsonReading::Search => format!(
                "IF(IF(JSON_VALID(CAST({column} AS CHAR)), {column} = CAST(CAST({column} AS CHAR) AS JSON), 0), NULL, \
                 IFNULL(JSON_SEARCH(JSON_EXTRACT({column}, '{path}'), 'all', '%'), '[]'))"
            ),
        };
        if self == JsonReading::Typed {
            return Vec::new();
        }
        vec![format!("JSON_TYPE({column})"), list(PATHS[0]), list(PATHS[1])]
    }

    /// Combines the results of [`Self::text_expression`] and [`Self::type_expressions`] into typed JSON.
    /// Returns `None` if the text is typed JSON as it is.
    ///
    /// Fails if the types do not fit the text, or if Rutile has no such value.
    pub fn add_types(self, text: &str, types: &[Value]) -> Result<Option<String>, String> {
        // MySQL 5.7 does not escape the line breaks of Base64.
        if self == JsonReading::Search && text.contains('\n') {
            return self.add_types(&text.replace('\n', ""), types);
        }
        let part = |index: usize| match types.get(index) {
            Some(Value::Bytes(bytes)) => std::str::from_utf8(bytes).ok(),
            _ => None,
        };
        let root_tag = part(0).and_then(typed::tag);
        let lists = [part(1), part(2)];
        if self != JsonReading::Search && root_tag.is_none() && lists == [None, None] {
            return Ok(None);
        }
        let mut tags = Vec::new();
        match root_tag {
            Some(tag) => tags.push((0, tag)),
            None if text.starts_with(['[', '{']) => {
                for (scalars, list) in find_children(text).iter().zip(lists) {
                    let found = match self {
                        JsonReading::Search => guessed_tags(scalars, list),
                        _ => listed_tags(scalars, list),
                    };
                    tags.extend(found.ok_or("the source's list of its types does not fit it")?);
                }
            }
            None => {}
        }
        if tags.is_empty() {
            return Ok(None);
        }
        tags.sort_unstable();
        let mut typed_text = String::with_capacity(text.len() + 12 * tags.len());
        let mut copied = 0;
        for (offset, tag) in tags {
            typed_text.extend([&text[copied..offset], tag, " "]);
            copied = offset;
        }
        typed_text += &text[copied..];
        match typed::parse(&typed_text) {
            Ok(_) => Ok(Some(typed_text)),
            Err(_) => Err(UNSUPPORTED_VALUE.to_owned()),
        }
    }
}

const UNSUPPORTED_VALUE: &str = "it holds a decimal of more than 76 digits, a malformed date or time, or the raw \
    bytes of a ucs2, utf16 or utf32 column. Correct it on the source";

/// A member or an element in the text of a document.
struct Child<'a> {
    /// The offset of its container.
    parent: usize,
    offset: usize,
    /// The text of a scalar, or the first character of a container.
    token: &'a str,
}

/// Returns the matches of each of [`PATHS`], in the server's order.
fn find_children(text: &str) -> [Vec<Child<'_>>; 2] {
    let bytes = text.as_bytes();
    let mut children = [Vec::new(), Vec::new()];
    let mut containers: Vec<usize> = Vec::new();
    let mut offset = 0;
    while let Some(&first) = bytes.get(offset) {
        let mut end = offset + 1;
        match first {
            b'"' => {
                while bytes.get(end).is_some_and(|byte| *byte != b'"') {
                    end += if bytes[end] == b'\\' { 2 } else { 1 };
                }
                end = bytes.len().min(end + 1);
            }
            b'[' | b'{' | b']' | b'}' | b' ' | b',' | b':' => {}
            _ => end += bytes[end..].iter().take_while(|byte| !b" ,]}".contains(byte)).count(),
        }
        let is_name = first == b'"' && bytes.get(end) == Some(&b':');
        let is_value = !is_name && !b"]} ,:".contains(&first);
        if is_value && let Some(&parent) = containers.last() {
            let child = Child { parent, offset, token: &text[offset..end] };
            children[usize::from(bytes[parent] == b'[')].push(child);
        }
        match first {
            b'[' | b'{' => containers.push(offset),
            b']' | b'}' => drop(containers.pop()),
            _ => {}
        }
        offset = end;
    }
    for list in &mut children {
        list.sort_by_key(|child| child.parent);
    }
    children
}

/// Returns the offsets and tags of the values in a list such as `{"2": "DATE"}`, whose ordinals begin at 1.
fn listed_tags(children: &[Child<'_>], list: Option<&str>) -> Option<Vec<(usize, &'static str)>> {
    let types: HashMap<usize, &str> = serde_json::from_str(list.unwrap_or("{}")).ok()?;
    let mut tags = Vec::new();
    for (ordinal, json_type) in types {
        tags.push((children.get(ordinal.checked_sub(1)?)?.offset, typed::tag(json_type)?));
    }
    Some(tags)
}

/// Returns the offsets and tags that follow from the values' text, and from a list of the strings among them
/// such as `["$[0]", "$[2]"]`. Without a list, all quoted values are strings.
fn guessed_tags(children: &[Child<'_>], list: Option<&str>) -> Option<Vec<(usize, &'static str)>> {
    let mut is_string = vec![list.is_none(); children.len()];
    let paths = match serde_json::from_str(list.unwrap_or("[]")).ok()? {
        serde_json::Value::Array(paths) => paths,
        path => vec![path],
    };
    for path in &paths {
        // A longer path leads to a string that is also listed by itself.
        let index = path.as_str()?.strip_prefix("$[")?.strip_suffix(']');
        if let Some(index) = index.and_then(|index| index.parse::<usize>().ok()) {
            *is_string.get_mut(index)? = true;
        }
    }
    let mut tags = Vec::new();
    for (child, is_string) in children.iter().zip(is_string) {
        match child.token.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
            Some(_) if is_string => {}
            Some(text) if text.starts_with("base64:") => tags.push((child.offset, "OPAQUE")),
            Some(text) => {
                let fits = |tag: &&str| typed::tagged_value(tag, text).is_some();
                tags.push((child.offset, ["DATE", "DATETIME", "TIME"].into_iter().find(fits)?));
            }
            None if must_be_decimal(child.token) => tags.push((child.offset, "DECIMAL")),
            None => {}
        }
    }
    Some(tags)
}

/// Returns whether a token is a number that is the text of no integer and no double, such as `19.90`.
fn must_be_decimal(token: &str) -> bool {
    let is_integer = token.parse::<i64>().is_ok() || token.parse::<u64>().is_ok();
    let Ok(number) = token.parse::<f64>() else { return false };
    if is_integer || token.contains('e') {
        return false;
    }
    let shortest = Json::Double(number).to_string();
    // Of two shortest texts that are equally near, MySQL prints the even one.
    let decimals = shortest.split_once('.').map_or(0, |(_, fraction)| fraction.len());
    token != shortest && (shortest.contains('e') || token != format!("{number:.decimals$}"))
}

/// Removes the distinctions of [`HIDDEN_TYPES`] from a document.
pub fn hide_types(value: &mut Json) {
    /// MySQL 5.7 prints the whole doubles below this number like integers.
    const WHOLE_DOUBLE_MAX: f64 = 1e15;
    match value {
        Json::Array(elements) => elements.iter_mut().for_each(hide_types),
        Json::Object(members) => members.iter_mut().for_each(|(_, member)| hide_types(member)),
        Json::Timestamp(time) => *value = Json::DateTime(*time),
        Json::Double(number) if number.fract() == 0.0 && number.abs() < WHOLE_DOUBLE_MAX => {
            *value = Json::Int(*number as i64);
        }
        Json::UInt(number) => *value = i64::try_from(*number).map_or(Json::UInt(*number), Json::Int),
        Json::Decimal(number) => {
            let text = number.to_string();
            if !must_be_decimal(&text)
                && let Ok(plain) = typed::parse(&text)
            {
                *value = plain;
                hide_types(value);
            }
        }
        _ => {}
    }
}

/// Converts a document of a binary log. `read_text` converts each string and each name.
pub fn from_binlog(value: &jsonb::Value<'_>, read_text: &mut dyn FnMut(&[u8]) -> String) -> io::Result<Json> {
    use jsonb::Value as V;
    Ok(match value {
        V::Null => Json::Null,
        V::Bool(value) => Json::Bool(*value),
        V::I16(number) => Json::Int((*number).into()),
        V::I32(number) => Json::Int((*number).into()),
        V::I64(number) => Json::Int(*number),
        V::U16(number) => Json::UInt((*number).into()),
        V::U32(number) => Json::UInt((*number).into()),
        V::U64(number) => Json::UInt(*number),
        V::F64(number) => Json::Double(*number),
        V::String(text) => Json::String(read_text(text.str_raw())),
        V::SmallArray(array) => array_from_binlog(array.iter(), read_text)?,
        V::LargeArray(array) => array_from_binlog(array.iter(), read_text)?,
        V::SmallObject(object) => object_from_binlog(object.iter(), read_text)?,
        V::LargeObject(object) => object_from_binlog(object.iter(), read_text)?,
        V::Opaque(opaque) => opaque_from_binlog(opaque).ok_or_else(|| io::Error::other(UNSUPPORTED_VALUE))?,
    })
}

fn array_from_binlog<'a>(
    elements: impl Iterator<Item = io::Result<jsonb::Value<'a>>>,
    read_text: &mut dyn FnMut(&[u8]) -> String,
) -> io::Result<Json> {
    elements.map(|element| from_binlog(&element?, read_text)).collect::<io::Result<_>>().map(Json::Array)
}

fn object_from_binlog<'a>(
    members: impl Iterator<Item = io::Result<(jsonb::ObjectKey<'a>, jsonb::Value<'a>)>>,
    read_text: &mut dyn FnMut(&[u8]) -> String,
) -> io::Result<Json> {
    let mut converted = Vec::new();
    for member in members {
        let (name, value) = member?;
        converted.push((read_text(name.value_raw()), from_binlog(&value, read_text)?));
    }
    Ok(Json::object(converted))
}

fn opaque_from_binlog(opaque: &jsonb::OpaqueValue<'_>) -> Option<Json> {
    use mysql_async::consts::ColumnType as T;
    let data = opaque.data_raw();
    let packed = || data.try_into().ok().map(u64::from_le_bytes);
    Some(match opaque.value_type() {
        T::MYSQL_TYPE_NEWDECIMAL => {
            let number = mysql_common::binlog::decimal::Decimal::read_packed(data, false).ok()?;
            Json::Decimal(Decimal::parse_exact(&number.to_string())?)
        }
        T::MYSQL_TYPE_DATE => Json::Date(Time(packed()?)),
        T::MYSQL_TYPE_DATETIME => Json::DateTime(Time(packed()?)),
        T::MYSQL_TYPE_TIMESTAMP => Json::Timestamp(Time(packed()?)),
        T::MYSQL_TYPE_TIME => {
            let signed = packed()? as i64;
            let part = |shift: u32, bits: u32| (signed.unsigned_abs() >> shift) as u32 % (1 << bits);
            let hours = part(36, 10).into();
            Json::Time(Duration::from_parts(signed < 0, hours, part(30, 6), part(24, 6), part(0, 24))?)
        }
        other => Json::Opaque(other as u8, data.to_vec()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = r#"{"a": [1.50, {"b\":": "2020-01-02"}, "2020-01-02"], "c": "2020-01-02", "d": 7}"#;

    fn add_types(reading: JsonReading, text: &str, types: [&str; 3]) -> Result<Option<String>, String> {
        reading.add_types(text, &types.map(|list| if list.is_empty() { Value::NULL } else { list.into() }))
    }

    #[test]
    fn listed_types_precede_their_values() {
        let types = ["OBJECT", r#"{"3": "UNSIGNED INTEGER", "4": "DATE"}"#, r#"{"1": "DECIMAL"}"#];
        let expected = r#"{"a": [DECIMAL 1.50, {"b\":": DATE "2020-01-02"}, "2020-01-02"], "c": "2020-01-02", "d": UNSIGNED 7}"#;
        assert_eq!(add_types(JsonReading::Table, TEXT, types).unwrap().unwrap(), expected);
        assert_eq!(add_types(JsonReading::Table, TEXT, ["OBJECT", "", ""]), Ok(None));
        assert_eq!(add_types(JsonReading::Table, "5", ["DECIMAL", "", ""]).unwrap().unwrap(), "DECIMAL 5");
        for wrong in [r#"{"5": "DATE"}"#, r#"{"3": "DATE"}"#] {
            assert!(add_types(JsonReading::Table, TEXT, ["OBJECT", wrong, ""]).is_err());
        }
    }

    #[test]
    fn quoted_values_that_are_no_strings_are_recognized() {
        let types = ["OBJECT", r#"["$[0][2]", "$[1]"]"#, r#""$[2]""#];
        let expected =
            r#"{"a": [DECIMAL 1.50, {"b\":": DATE "2020-01-02"}, "2020-01-02"], "c": "2020-01-02", "d": 7}"#;
        assert_eq!(add_types(JsonReading::Search, TEXT, types).unwrap().unwrap(), expected);
    }

    #[test]
    fn hiding_types_keeps_what_the_text_shows() {
        let mut document = typed::parse("[DECIMAL 1.5, DECIMAL 1.50, DECIMAL 2.0, UNSIGNED 3, 0.1]").unwrap();
        hide_types(&mut document);
        assert_eq!(typed::to_text(&document), "[1.5, DECIMAL 1.50, 2, 3, 0.1]");
        assert!(!must_be_decimal("130.14285278320312") && must_be_decimal("130.14285278320311"));
    }
}
