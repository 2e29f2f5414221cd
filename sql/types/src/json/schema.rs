//! JSON Schema (draft 4) validation as implemented by MySQL. [`JsonSchema::new`] compiles a schema, and
//! [`JsonSchema::validate`] validates documents.
//!
//! Keywords with values of the wrong type are ignored, as are invalid regular expressions. References must be
//! local and acyclic, which bounds the recursion depth of validation.

use rutile_base::checkpoint::checkpoint;
use std::collections::{HashMap, HashSet};

use pcre2::bytes::Regex;

use super::{Json, sort_key};

/// Maximum depth of a schema, including referenced subschemas.
const DEPTH_MAX: usize = 500;

/// The reason that a schema is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JsonSchemaError {
    /// The schema references an external document.
    RemoteReference,
    /// The schema is recursive or nested too deeply.
    TooDeep,
}

/// The first schema requirement that a document violates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SchemaViolation {
    pub keyword: &'static str,
    /// Location in the schema, as a URI fragment such as `#/properties/a`. `document` has the same form.
    pub schema: String,
    pub document: String,
}

/// A compiled JSON Schema.
#[derive(Debug)]
pub struct JsonSchema {
    document: Json,
    patterns: HashMap<String, Regex>,
}

type Members = [(String, Json)];

/// Returns the first member with this name. A schema may contain duplicate names.
fn get<'j>(members: &'j Members, name: &str) -> Option<&'j Json> {
    members.iter().find(|(member_name, _)| member_name == name).map(|(_, value)| value)
}

fn array<'j>(members: &'j Members, name: &str) -> &'j [Json] {
    match get(members, name) {
        Some(Json::Array(elements)) => elements,
        _ => &[],
    }
}

fn object<'j>(members: &'j Members, name: &str) -> &'j Members {
    match get(members, name) {
        Some(Json::Object(members)) => members,
        _ => &[],
    }
}

fn is_true(members: &Members, name: &str) -> bool {
    get(members, name) == Some(&Json::Bool(true))
}

/// Returns the value of a keyword that is a length or a count.
fn count(members: &Members, name: &str) -> Option<u64> {
    match get(members, name)? {
        Json::Int(value) => u64::try_from(*value).ok(),
        Json::UInt(value) => Some(*value),
        _ => None,
    }
}

/// Returns the target of `$ref`, if present.
fn reference(members: &Members) -> Option<&str> {
    match get(members, "$ref")? {
        Json::String(text) if !text.is_empty() => Some(text),
        _ => None,
    }
}

/// Parses a JSON Pointer in URI fragment form. Returns `None` if it is malformed.
fn parse_pointer(pointer: &str) -> Option<Vec<String>> {
    let mut bytes = Vec::with_capacity(pointer.len());
    let mut rest = pointer.strip_prefix('#')?.as_bytes();
    while let [first, after @ ..] = rest {
        rest = after;
        match (first, after) {
            (b'%', [high, low, after @ ..]) => {
                bytes.extend(hex::decode([*high, *low]).ok()?);
                rest = after;
            }
            _ => bytes.push(*first),
        }
    }
    let text = String::from_utf8(bytes).ok()?;
    let mut steps = text.split('/');
    let before = steps.next()?;
    before.is_empty().then(|| steps.map(|step| step.replace("~1", "/").replace("~0", "~")).collect())
}

/// A location in the schema or the document. It is formatted only when validation fails.
#[derive(Clone, Copy)]
enum Location<'a> {
    Root,
    Steps(&'a [String]),
    Member(&'a Location<'a>, &'a str),
    Element(&'a Location<'a>, usize),
}

impl std::fmt::Display for Location<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let step = |f: &mut std::fmt::Formatter<'_>, name: &str| {
            f.write_str("/")?;
            for byte in name.replace('~', "~0").replace('/', "~1").bytes() {
                match byte {
                    b'0'..=b'9' | b'A'..=b'Z' | b'a'..=b'z' | b'-' | b'.' | b'_' | b'~' => {
                        write!(f, "{}", char::from(byte))?;
                    }
                    other => write!(f, "%{other:02X}")?,
                }
            }
            Ok(())
        };
        match self {
            Location::Root => f.write_str("#"),
            Location::Steps(steps) => {
                f.write_str("#")?;
                steps.iter().try_for_each(|name| step(f, name))
            }
            Location::Member(parent, name) => {
                write!(f, "{parent}")?;
                step(f, name)
            }
            Location::Element(parent, index) => write!(f, "{parent}/{index}"),
        }
    }
}

impl JsonSchema {
    /// Compiles a schema. `document` must have its members in source order.
    ///
    /// # Errors
    ///
    /// Fails if the schema has a remote reference, is recursive or is nested too deeply.
    pub fn new(document: Json) -> Result<JsonSchema, JsonSchemaError> {
        let mut schema = JsonSchema { document, patterns: HashMap::new() };
        let mut patterns = HashMap::new();
        schema.depth(&schema.document, 0, &mut HashMap::new(), &mut patterns)?;
        schema.patterns = patterns;
        Ok(schema)
    }

    /// Returns the depth of a subschema that is `level` levels deep, and compiles its patterns. `ref_depths`
    /// caches the depth of each reference target, with `None` for targets being visited.
    fn depth<'s>(
        &'s self,
        part: &'s Json,
        level: usize,
        ref_depths: &mut HashMap<Vec<String>, Option<usize>>,
        patterns: &mut HashMap<String, Regex>,
    ) -> Result<usize, JsonSchemaError> {
        if level > DEPTH_MAX {
            return Err(JsonSchemaError::TooDeep);
        }
        checkpoint(1);
        let mut max_depth = 0;
        match part {
            Json::Array(elements) => {
                for element in elements {
                    max_depth = max_depth.max(self.depth(element, level + 1, ref_depths, patterns)?);
                }
            }
            Json::Object(members) => {
                let property_patterns =
                    object(members, "patternProperties").iter().map(|(pattern, _)| pattern);
                let string_pattern = match get(members, "pattern") {
                    Some(Json::String(pattern)) => Some(pattern),
                    _ => None,
                };
                for pattern in property_patterns.chain(string_pattern) {
                    if let Ok(regex) = Regex::new(pattern) {
                        patterns.insert(pattern.clone(), regex);
                    }
                }
                for (_, value) in members {
                    max_depth = max_depth.max(self.depth(value, level + 1, ref_depths, patterns)?);
                }
                if let Some(pointer) = reference(members) {
                    max_depth =
                        max_depth.max(self.reference_depth(pointer, level + 1, ref_depths, patterns)?);
                }
            }
            _ => {}
        }
        if max_depth < DEPTH_MAX { Ok(max_depth + 1) } else { Err(JsonSchemaError::TooDeep) }
    }

    fn reference_depth(
        &self,
        pointer: &str,
        level: usize,
        ref_depths: &mut HashMap<Vec<String>, Option<usize>>,
        patterns: &mut HashMap<String, Regex>,
    ) -> Result<usize, JsonSchemaError> {
        if !pointer.starts_with('#') {
            return Err(JsonSchemaError::RemoteReference);
        }
        let Some(steps) = parse_pointer(pointer) else { return Ok(0) };
        let Some(target) = self.subschema(&steps) else { return Ok(0) };
        match ref_depths.get(&steps) {
            Some(Some(levels)) => return Ok(*levels),
            Some(None) => return Err(JsonSchemaError::TooDeep),
            None => {}
        }
        ref_depths.insert(steps.clone(), None);
        let levels = self.depth(target, level, ref_depths, patterns)?;
        ref_depths.insert(steps, Some(levels));
        Ok(levels)
    }

    fn subschema(&self, steps: &[String]) -> Option<&Json> {
        steps.iter().try_fold(&self.document, |part, step| match part {
            Json::Object(members) => get(members, step),
            Json::Array(elements) => elements.get(step.parse::<usize>().ok()?),
            _ => None,
        })
    }

    /// Validates a document, visiting its members in order.
    ///
    /// # Errors
    ///
    /// Returns the first violated requirement.
    pub fn validate(&self, document: &Json) -> Result<(), SchemaViolation> {
        self.validate_against(&self.document, Location::Root, document, Location::Root)
    }

    fn validate_against(
        &self,
        part: &Json,
        schema_path: Location<'_>,
        value: &Json,
        document_path: Location<'_>,
    ) -> Result<(), SchemaViolation> {
        let Json::Object(schema) = part else { return Ok(()) };
        checkpoint(schema.len() + value.length());
        if let Some(pointer) = reference(schema) {
            let steps = parse_pointer(pointer).unwrap_or_default();
            return match self.subschema(&steps) {
                Some(target) => self.validate_against(target, Location::Steps(&steps), value, document_path),
                None => Ok(()),
            };
        }
        let fail = |keyword| {
            Err(SchemaViolation {
                keyword,
                schema: schema_path.to_string(),
                document: document_path.to_string(),
            })
        };
        if !has_type(schema, value) {
            return fail("type");
        }
        let violated = match value {
            Json::Object(members) => {
                self.check_members(schema, schema_path, members, document_path)?;
                self.object_violation(schema, schema_path, value, members, document_path)
            }
            Json::Array(elements) => {
                self.check_elements(schema, schema_path, elements, document_path)?;
                let size_violation = |size: u64| bounds_violation(schema, "minItems", "maxItems", size);
                size_violation(elements.len() as u64)
            }
            Json::Null | Json::Bool(_) => None,
            Json::Int(_) | Json::UInt(_) | Json::Double(_) | Json::Decimal(_) => {
                number_violation(schema, value)
            }
            // All remaining types are represented as JSON strings.
            other => {
                let text = other.to_unquoted();
                let length_violation =
                    bounds_violation(schema, "minLength", "maxLength", text.chars().count() as u64);
                length_violation.or_else(|| match get(schema, "pattern") {
                    Some(Json::String(pattern)) if !self.matches(pattern, &text).unwrap_or(true) => {
                        Some("pattern")
                    }
                    _ => None,
                })
            }
        };
        match violated.or_else(|| self.generic_violation(schema, schema_path, value, document_path)) {
            Some(keyword) => fail(keyword),
            None => Ok(()),
        }
    }

    /// Returns whether `text` matches, or `None` if the pattern is not a valid regular expression.
    fn matches(&self, pattern: &str, text: &str) -> Option<bool> {
        self.patterns.get(pattern)?.is_match(text.as_bytes()).ok()
    }

    /// Checks the keywords that apply to values of any type and returns the first one violated.
    fn generic_violation(
        &self,
        schema: &Members,
        schema_path: Location<'_>,
        value: &Json,
        document_path: Location<'_>,
    ) -> Option<&'static str> {
        let members = array(schema, "enum");
        checkpoint(members.len());
        let key = (!members.is_empty()).then(|| key(value));
        if key.is_some_and(|value_key| members.iter().all(|member| self::key(member) != value_key)) {
            return Some("enum");
        }
        let accepts = |part: &Json| self.validate_against(part, schema_path, value, document_path).is_ok();
        let all_of = array(schema, "allOf");
        let any_of = array(schema, "anyOf");
        let one_of = array(schema, "oneOf");
        if !all_of.iter().all(accepts) {
            return Some("allOf");
        }
        if !any_of.is_empty() && !any_of.iter().any(accepts) {
            return Some("anyOf");
        }
        if !one_of.is_empty() && one_of.iter().filter(|part| accepts(part)).count() != 1 {
            return Some("oneOf");
        }
        get(schema, "not").filter(|part| matches!(part, Json::Object(_)) && accepts(part)).map(|_| "not")
    }

    fn check_members(
        &self,
        schema: &Members,
        schema_path: Location<'_>,
        members: &Members,
        document_path: Location<'_>,
    ) -> Result<(), SchemaViolation> {
        let properties = object(schema, "properties");
        let patterns = object(schema, "patternProperties");
        let is_mentioned = |name: &String| {
            array(schema, "required").iter().any(|required| *required == Json::String(name.clone()))
                || get(object(schema, "dependencies"), name).is_some()
        };
        let properties_path = Location::Member(&schema_path, "properties");
        for (name, value) in members {
            let member_path = Location::Member(&document_path, name);
            let mut by_pattern =
                patterns.iter().filter(|(pattern, _)| self.matches(pattern, name) == Some(true)).peekable();
            let named = get(properties, name).map(|part| (part, Location::Member(&properties_path, name)));
            let is_named = named.is_some() || is_mentioned(name);
            let other = match get(schema, "additionalProperties") {
                _ if is_named => named,
                Some(part @ Json::Object(_)) => {
                    Some((part, Location::Member(&schema_path, "additionalProperties")))
                }
                Some(Json::Bool(false)) if by_pattern.peek().is_none() => {
                    let schema = schema_path.to_string();
                    let document = member_path.to_string();
                    return Err(SchemaViolation { keyword: "additionalProperties", schema, document });
                }
                _ => None,
            };
            if by_pattern.peek().is_none() {
                if let Some((part, subschema_path)) = other {
                    self.validate_against(part, subschema_path, value, member_path)?;
                }
                continue;
            }
            let by_pattern = by_pattern
                .all(|(_, part)| self.validate_against(part, Location::Root, value, member_path).is_ok());
            let by_other = other.map(|(part, subschema_path)| {
                self.validate_against(part, subschema_path, value, member_path).is_ok()
            });
            // Matching `additionalProperties` is an alternative to matching the patterns.
            let is_valid = match by_other {
                Some(by_other) if !is_named => by_pattern || by_other,
                by_other => by_pattern && by_other.unwrap_or(true),
            };
            if !is_valid {
                let schema = Location::Root.to_string();
                let document = member_path.to_string();
                return Err(SchemaViolation { keyword: "patternProperties", schema, document });
            }
        }
        Ok(())
    }

    fn object_violation(
        &self,
        schema: &Members,
        schema_path: Location<'_>,
        value: &Json,
        members: &Members,
        document_path: Location<'_>,
    ) -> Option<&'static str> {
        let has = |name: &Json| matches!(name, Json::String(name) if get(members, name).is_some());
        let has_default = |name: &Json| match name {
            Json::String(name) => match get(object(schema, "properties"), name) {
                Some(Json::Object(part)) => {
                    matches!(get(part, "default"), Some(Json::String(text)) if !text.is_empty())
                }
                _ => false,
            },
            _ => true,
        };
        if !array(schema, "required").iter().all(|name| has(name) || has_default(name)) {
            return Some("required");
        }
        let size = bounds_violation(schema, "minProperties", "maxProperties", members.len() as u64);
        size.or_else(|| {
            let met = |(name, dependency): &(String, Json)| match dependency {
                _ if get(members, name).is_none() => true,
                Json::Array(names) => names.iter().all(has),
                part => self.validate_against(part, schema_path, value, document_path).is_ok(),
            };
            (!object(schema, "dependencies").iter().all(met)).then_some("dependencies")
        })
    }

    fn check_elements(
        &self,
        schema: &Members,
        schema_path: Location<'_>,
        elements: &[Json],
        document_path: Location<'_>,
    ) -> Result<(), SchemaViolation> {
        let items_path = Location::Member(&schema_path, "items");
        let additional_path = Location::Member(&schema_path, "additionalItems");
        let mut seen = is_true(schema, "uniqueItems").then(HashSet::new);
        for (index, value) in elements.iter().enumerate() {
            let element_path = Location::Element(&document_path, index);
            let fail = |keyword| {
                Err(SchemaViolation {
                    keyword,
                    schema: schema_path.to_string(),
                    document: element_path.to_string(),
                })
            };
            match get(schema, "items") {
                Some(part @ Json::Object(_)) => {
                    self.validate_against(part, items_path, value, element_path)?
                }
                Some(Json::Array(parts)) => match (parts.get(index), get(schema, "additionalItems")) {
                    (Some(part), _) => self.validate_against(
                        part,
                        Location::Element(&items_path, index),
                        value,
                        element_path,
                    )?,
                    (None, Some(Json::Bool(false))) => return fail("additionalItems"),
                    (None, Some(part)) => {
                        self.validate_against(part, additional_path, value, element_path)?
                    }
                    (None, None) => {}
                },
                _ => {}
            }
            if seen.as_mut().is_some_and(|keys| !keys.insert(key(value))) {
                return fail("uniqueItems");
            }
        }
        Ok(())
    }
}

fn has_type(schema: &Members, value: &Json) -> bool {
    let type_names: &[&str] = match value {
        Json::Null => &["null"],
        Json::Bool(_) => &["boolean"],
        Json::Int(_) | Json::UInt(_) => &["integer", "number"],
        Json::Double(_) | Json::Decimal(_) => &["number"],
        Json::Array(_) => &["array"],
        Json::Object(_) => &["object"],
        _ => &["string"],
    };
    let matches_type =
        |name: &Json| matches!(name, Json::String(name) if type_names.contains(&name.as_str()));
    match get(schema, "type") {
        None => true,
        Some(Json::Array(names)) => names.iter().any(matches_type),
        Some(name) => matches_type(name),
    }
}

/// Returns the keyword whose bound `size` violates, if any.
fn bounds_violation(
    schema: &Members,
    min: &'static str,
    max: &'static str,
    size: u64,
) -> Option<&'static str> {
    if count(schema, min).is_some_and(|min| size < min) {
        return Some(min);
    }
    count(schema, max).filter(|limit| size > *limit).map(|_| max)
}

fn as_integer(value: &Json) -> Option<i128> {
    match value {
        Json::Int(value) => Some((*value).into()),
        Json::UInt(value) => Some((*value).into()),
        _ => None,
    }
}

fn number(value: &Json) -> Option<f64> {
    match value {
        Json::Int(value) => Some(*value as f64),
        Json::UInt(value) => Some(*value as f64),
        Json::Double(value) => Some(*value),
        Json::Decimal(value) => Some(value.to_f64()),
        _ => None,
    }
}

fn number_violation(schema: &Members, value: &Json) -> Option<&'static str> {
    let compare = |name| {
        let bound = get(schema, name)?;
        match (as_integer(value), as_integer(bound)) {
            (Some(value), Some(bound)) => Some(value.cmp(&bound)),
            _ => number(value)?.partial_cmp(&number(bound)?),
        }
    };
    let exceeds = |name, excluded, side| match compare(name) {
        Some(std::cmp::Ordering::Equal) => is_true(schema, excluded),
        order => order == Some(side),
    };
    if exceeds("minimum", "exclusiveMinimum", std::cmp::Ordering::Less) {
        return Some("minimum");
    }
    if exceeds("maximum", "exclusiveMaximum", std::cmp::Ordering::Greater) {
        return Some("maximum");
    }
    let factor =
        get(schema, "multipleOf").filter(|factor| number(factor).is_some_and(|factor| factor > 0.0))?;
    let is_multiple = match (as_integer(value), as_integer(factor)) {
        (Some(value), Some(factor)) => value % factor == 0,
        _ => {
            let times = (number(value)? / number(factor)?).abs();
            let nearest = (times + 0.5).floor();
            (nearest - times).abs() <= (times + nearest) * f64::EPSILON
        }
    };
    (!is_multiple).then_some("multipleOf")
}

/// Returns an equality key that ignores member order and the types of numbers.
fn key(value: &Json) -> Vec<u8> {
    fn ordered(value: &Json) -> Json {
        match value {
            Json::Array(elements) => Json::Array(elements.iter().map(ordered).collect()),
            Json::Object(members) => {
                Json::object(members.iter().map(|(name, value)| (name.clone(), ordered(value))).collect())
            }
            scalar => scalar.clone(),
        }
    }
    let mut key = Vec::new();
    sort_key(&ordered(value), &mut key);
    key
}

#[cfg(test)]
mod tests {
    use super::super::parse_preserving_order;
    use super::*;

    fn failure(schema: &str, document: &str) -> String {
        let schema = JsonSchema::new(parse_preserving_order(schema).unwrap()).unwrap();
        match schema.validate(&parse_preserving_order(document).unwrap()) {
            Ok(()) => String::new(),
            Err(failure) => format!("{} {} {}", failure.keyword, failure.schema, failure.document),
        }
    }

    #[test]
    fn violations_report_their_locations() {
        let schema = r##"{"properties": {"a": {"items": {"$ref": "#/definitions/%C3%A4"}}}, "definitions": {"ä": {"type": "integer"}}}"##;
        assert_eq!(failure(schema, r#"{"a": [1, "x"]}"#), "type #/definitions/%C3%A4 #/a/1");
        assert_eq!(
            failure(r#"{"properties": {"b~/c": {"type": "null"}}}"#, r#"{"b~/c": 1}"#),
            "type #/properties/b~0~1c #/b~0~1c"
        );
        assert_eq!(failure(r#"{"items": {"enum": [3]}, "minItems": 3}"#, "[1]"), "enum #/items #/0");
        assert_eq!(
            failure(r#"{"uniqueItems": true}"#, r#"[{"a": 1, "b": 2}, {"b": 2.0, "a": 1}]"#),
            "uniqueItems # #/1"
        );
    }

    #[test]
    fn recursive_and_remote_references_are_rejected() {
        let compile_error = |schema| JsonSchema::new(parse_preserving_order(schema).unwrap()).err();
        assert_eq!(
            compile_error(r##"{"properties": {"a": {"$ref": "#"}}}"##),
            Some(JsonSchemaError::TooDeep)
        );
        assert_eq!(
            compile_error(r##"{"a": {"$ref": "#/b"}, "b": {"not": {"$ref": "#/a"}}}"##),
            Some(JsonSchemaError::TooDeep)
        );
        assert_eq!(
            compile_error(r##"{"x": {"$ref": "http://example.org/"}}"##),
            Some(JsonSchemaError::RemoteReference)
        );
        assert_eq!(compile_error(r##"{"a": {"$ref": "#/b"}, "b": {}, "c": {"$ref": "#/b"}}"##), None);
    }
}
