//! JSON functions that read documents or make them. Those that change one are in [`self::modify`].

pub(crate) mod modify;
pub(crate) mod schema;
pub mod value;

use std::borrow::Cow;

use arrow::array::{Array, AsArray};

use super::registry::{Arg, Entry, MANY, Typing, ret};
use super::string::like::Pattern;
use super::string::text;
use crate::array::ColumnBuilder;
use crate::context::EvalContext;
use crate::error::{Error, Result};
use crate::expr::eval::Value;
use crate::expr::{Expr, Function, Scope};
use crate::types::field_type::{Family, LENGTH_UNSPECIFIED};
use crate::types::json;
use crate::types::json::{Json, Leg, Path, View, bad_text};
use crate::types::{Collation, Datum, FieldType, MysqlType};

pub(super) fn ret_json(_: &Typing<'_>) -> FieldType {
    FieldType::new(MysqlType::Json)
}

fn ret_text(_: &Typing<'_>) -> FieldType {
    FieldType::varchar(LENGTH_UNSPECIFIED, Collation::Utf8mb4Bin)
}

const fn reads(name: &'static str, scalar: crate::expr::ScalarFn) -> Function {
    Function::strict(name, scalar)
}

pub(super) const ENTRIES: &[Entry] = &[
    Entry::fixed(reads("json_valid", valid), 1, 1, &[Arg::Any], ret::int),
    Entry::fixed(
        Function::with_nulls("json_extract", extract).vectorized(extract_vector),
        2,
        MANY,
        &[Arg::Any],
        ret_json,
    ),
    Entry::fixed(reads("json_table", table_document), 1, 1, &[Arg::Any], ret_json),
    Entry::fixed(reads("json_unquote", unquote), 1, 1, &[Arg::Any], ret_text),
    Entry::fixed(reads("json_quote", quote), 1, 1, &[Arg::Any], ret_text),
    Entry::fixed(reads("json_type", type_name), 1, 1, &[Arg::Any], ret_text),
    Entry::fixed(Function::with_nulls("json_array", array), 0, MANY, &[Arg::Any], ret_json),
    Entry::fixed(Function::with_nulls("json_object", object), 0, MANY, &[Arg::Any], ret_json),
    Entry::fixed(Function::with_nulls("json_contains", contains), 2, 3, &[Arg::Any], ret::int),
    Entry::fixed(Function::with_nulls("json_contains_path", contains_path), 3, MANY, &[Arg::Any], ret::int),
    Entry::fixed(reads("json_overlaps", overlaps), 2, 2, &[Arg::Any], ret::int),
    Entry::fixed(reads("member_of", member_of), 2, 2, &[Arg::Any], ret::int),
    Entry::fixed(Function::with_nulls("json_keys", keys), 1, 2, &[Arg::Any], ret_json),
    Entry::custom(reads("json_length", length), 1, 2, resolve_length),
    Entry::fixed(reads("json_depth", depth), 1, 1, &[Arg::Any], ret::int),
    Entry::fixed(Function::with_nulls("json_search", search), 3, MANY, &[Arg::Any], ret_json),
    Entry::fixed(reads("json_pretty", pretty), 1, 1, &[Arg::Any], ret_text),
    Entry::fixed(reads("json_storage_size", storage_size), 1, 1, &[Arg::Any], ret::int),
    Entry::fixed(reads("json_storage_free", storage_free), 1, 1, &[Arg::Any], ret::int),
    Entry::fixed(reads("json_key", sort_key), 1, 1, &[Arg::Any], ret_key),
    Entry::fixed(reads("to_json", to_json), 1, 1, &[Arg::Any], ret_json),
];

fn ret_key(_: &Typing<'_>) -> FieldType {
    FieldType::varchar(LENGTH_UNSPECIFIED, Collation::Binary)
}

/// Returns an expression for the binary key by which documents are sorted, grouped and joined.
pub fn key(document: Expr) -> Expr {
    call("json_key", document, FieldType::varchar(LENGTH_UNSPECIFIED, Collation::Binary))
}

/// Converts an expression to JSON. A string becomes a JSON string and is not parsed.
pub fn as_json(value: Expr) -> Expr {
    match value.field_type().family() {
        Family::Json => value,
        _ => call("to_json", value, FieldType::new(MysqlType::Json)),
    }
}

fn call(name: &str, arg: Expr, ty: FieldType) -> Expr {
    match super::registry::lookup(name) {
        Some(entry) => entry.call(vec![arg], ty, Collation::Binary),
        None => arg,
    }
}

pub(super) fn json_error(code: u16, message: impl Into<String>) -> Error {
    Error::Json { code, message: message.into() }
}

/// Returns a document argument in the binary JSON format, parsing it if it is a string.
pub(super) fn document<'a>(scope: &Scope<'_>, args: &'a [Datum], at: usize) -> Result<Cow<'a, [u8]>> {
    let function = match scope.call.func.name {
        "member_of" => "member of",
        name => name,
    };
    let ty = scope.arg_type(at);
    match &args[at] {
        Datum::Bytes(stored) if ty.family() == Family::Json => Ok(Cow::Borrowed(stored)),
        Datum::String(text) => {
            let parsed = json::parse(text).map_err(|bad| bad_text(bad, at + 1, function))?;
            Ok(Cow::Owned(parsed.to_bytes()))
        }
        Datum::Bytes(_) => {
            Err(json_error(3144, "Cannot create a JSON value from a string with CHARACTER SET 'binary'."))
        }
        _ => Err(json_error(
            3146,
            format!(
                "Invalid data type for JSON data in argument {} to function {function}; a JSON string or JSON type is required.",
                at + 1
            ),
        )),
    }
}

pub(super) fn tree(scope: &Scope<'_>, args: &[Datum], at: usize) -> Result<Json> {
    Ok(View::new(&document(scope, args, at)?).to_tree())
}

pub(super) fn path(value: &Datum) -> Result<Path> {
    Path::parse(text(value)).map_err(json::bad_path)
}

/// Parses a path that may not contain wildcards or ranges.
pub(super) fn plain_path(value: &Datum) -> Result<Path> {
    let path = path(value)?;
    match path.is_wild() {
        true => Err(json_error(
            3149,
            "In this situation, path expressions may not contain the * and ** tokens or an array range.",
        )),
        false => Ok(path),
    }
}

/// Converts an argument to a JSON value without parsing it.
pub(super) fn part(scope: &Scope<'_>, args: &[Datum], at: usize) -> Json {
    Json::of(&args[at], scope.arg_type(at))
}

pub(super) fn stored(value: &Json) -> Datum {
    Datum::Bytes(value.to_bytes())
}

fn valid(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::bool(match &args[0] {
        Datum::String(text) => match json::parse(text) {
            Err(json::BadText::TooDeep) => {
                return Err(json_error(3157, "The JSON document exceeds the maximum depth."));
            }
            parsed => parsed.is_ok(),
        },
        _ => scope.arg_type(0).family() == Family::Json,
    }))
}

/// Returns NULL for a call with a NULL argument, after validating the document arguments that precede it.
pub(super) fn null_after(scope: &Scope<'_>, args: &[Datum], documents: usize) -> Result<Datum> {
    for at in 0..documents {
        if args[at].is_null() {
            break;
        }
        document(scope, args, at)?;
    }
    Ok(Datum::Null)
}

fn extract(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    if args.iter().any(Datum::is_null) {
        return null_after(scope, args, 1);
    }
    let document = document(scope, args, 0)?;
    let paths = args[1..].iter().map(path).collect::<Result<Vec<Path>>>()?;
    Ok(parts_at(&document, &paths))
}

/// Returns the values matched by `paths` as an array, or the value itself for a single path without
/// wildcards.
fn parts_at(document: &[u8], paths: &[Path]) -> Datum {
    let view = View::new(document);
    let found: Vec<View<'_>> = paths.iter().flat_map(|path| path.find(view)).collect();
    match &found[..] {
        [] => Datum::Null,
        [one] if paths.len() == 1 && !paths[0].is_wild() => Datum::Bytes(one.bytes().to_vec()),
        all => stored(&Json::Array(all.iter().map(|value| value.to_tree()).collect())),
    }
}

/// Vectorized JSON_EXTRACT over binary documents. Only the matched values are copied.
fn extract_vector(scope: &Scope<'_>, args: &[Value], rows: usize) -> Option<Result<Value>> {
    let Value::Array(documents) = &args[0] else { return None };
    let documents =
        documents.as_binary_opt::<i32>().filter(|_| scope.arg_type(0).family() == Family::Json)?;
    // An invalid path falls back to row-by-row evaluation, which reports the error.
    let constant = |arg: &Value| arg.as_scalar().filter(|path| !path.is_null()).and_then(|it| path(it).ok());
    let paths = args[1..].iter().map(constant).collect::<Option<Vec<Path>>>()?;
    let mut found = ColumnBuilder::new(scope.ret(), rows);
    for row in 0..rows {
        let part = if documents.is_null(row) { Datum::Null } else { parts_at(documents.value(row), &paths) };
        if let Err(error) = found.push(&part) {
            return Some(Err(error));
        }
    }
    Some(Ok(Value::Array(found.finish())))
}

/// Returns the input document of JSON_TABLE.
fn table_document(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::Bytes(document(scope, args, 0)?.into_owned()))
}

fn unquote(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    if scope.arg_type(0).family() == Family::Json {
        return Ok(Datum::String(View::new(args[0].as_bytes().unwrap_or_default()).to_tree().to_unquoted()));
    }
    let Datum::String(quoted) = &args[0] else {
        return Err(json_error(3064, "Incorrect type for argument 1 in function json_unquote."));
    };
    if quoted.len() < 2 || !quoted.starts_with('"') || !quoted.ends_with('"') {
        return Ok(Datum::String(quoted.clone()));
    }
    match json::parse(quoted) {
        Ok(string) => Ok(Datum::String(string.to_unquoted())),
        Err(bad) => Err(bad_text(bad, 1, "json_unquote")),
    }
}

fn quote(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    let ty = scope.arg_type(0);
    if !ty.has_charset() {
        return Err(json_error(3064, "Incorrect type for argument 1 in function json_quote."));
    }
    if ty.is_binary_string() {
        return document(scope, args, 0).map(|_| Datum::Null);
    }
    Ok(Datum::String(json::quoted(text(&args[0]))))
}

fn type_name(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::from(tree(scope, args, 0)?.type_name()))
}

fn array(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(stored(&Json::Array((0..args.len()).map(|at| part(scope, args, at)).collect())))
}

fn object(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    if args.len() % 2 == 1 {
        return Err(Error::WrongParamCount { function: "JSON_OBJECT".to_owned() });
    }
    let mut members = Vec::with_capacity(args.len() / 2);
    for at in (0..args.len()).step_by(2) {
        members.push((member_name(&args[at], scope.arg_type(at))?, part(scope, args, at + 1)));
    }
    Ok(stored(&Json::object(members)))
}

/// Converts a value to an object member name.
///
/// # Errors
///
/// Returns error 3158 for NULL and error 3144 for a binary string.
pub fn member_name(value: &Datum, ty: &FieldType) -> Result<String> {
    match value.is_null() {
        true => Err(json_error(3158, "JSON documents may not contain NULL member names.")),
        false if ty.is_binary_string() => {
            Err(json_error(3144, "Cannot create a JSON value from a string with CHARACTER SET 'binary'."))
        }
        false => Ok(crate::types::format::to_text(value, ty)),
    }
}

fn equal(a: &Json, b: &Json) -> bool {
    let key = |value| {
        let mut key = Vec::new();
        json::sort_key(value, &mut key);
        key
    };
    key(a) == key(b)
}

fn holds(target: &Json, wanted: &Json) -> bool {
    match (target, wanted) {
        (Json::Object(target), Json::Object(wanted)) => wanted
            .iter()
            .all(|(name, wanted)| target.iter().any(|(known, value)| known == name && holds(value, wanted))),
        (Json::Array(elements), Json::Array(wanted)) => wanted.iter().all(|wanted| match wanted {
            Json::Array(_) => elements.iter().any(|e| matches!(e, Json::Array(_)) && holds(e, wanted)),
            _ => holds(target, wanted),
        }),
        (Json::Array(elements), wanted) => elements.iter().any(|element| holds(element, wanted)),
        (target, wanted) => equal(target, wanted),
    }
}

fn contains(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    if args.iter().any(Datum::is_null) {
        return null_after(scope, args, 2);
    }
    let target = document(scope, args, 0)?;
    let wanted = tree(scope, args, 1)?;
    let mut view = View::new(&target);
    if let Some(path) = args.get(2) {
        match plain_path(path)?.find(view).first() {
            Some(found) => view = *found,
            None => return Ok(Datum::Null),
        }
    }
    Ok(Datum::bool(holds(&view.to_tree(), &wanted)))
}

/// Parses the `one_or_all` argument. Returns true for `one`.
fn one_or_all(value: &Datum, function: &str) -> Result<bool> {
    match text(value) {
        word if word.eq_ignore_ascii_case("one") => Ok(true),
        word if word.eq_ignore_ascii_case("all") => Ok(false),
        _ => Err(json_error(
            3154,
            format!("The oneOrAll argument to {function} may take these values: 'one' or 'all'."),
        )),
    }
}

fn contains_path(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    if args[..2].iter().any(Datum::is_null) {
        return null_after(scope, args, 1);
    }
    let document = document(scope, args, 0)?;
    let one = one_or_all(&args[1], "json_contains_path")?;
    for value in &args[2..] {
        if value.is_null() {
            return Ok(Datum::Null);
        }
        // Stop at the first match for `one`, or at the first miss for `all`.
        if path(value)?.find(View::new(&document)).is_empty() != one {
            return Ok(Datum::bool(one));
        }
    }
    Ok(Datum::bool(!one))
}

fn overlaps(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::bool(match (tree(scope, args, 0)?, tree(scope, args, 1)?) {
        (Json::Object(a), Json::Object(b)) => {
            a.iter().any(|(name, x)| b.iter().any(|(other, y)| name == other && equal(x, y)))
        }
        (Json::Array(a), Json::Array(b)) => a.iter().any(|x| b.iter().any(|y| equal(x, y))),
        (Json::Array(elements), one) | (one, Json::Array(elements)) => {
            elements.iter().any(|x| equal(x, &one))
        }
        (a, b) => equal(&a, &b),
    }))
}

fn member_of(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    let wanted = part(scope, args, 0);
    Ok(Datum::bool(match tree(scope, args, 1)? {
        Json::Array(elements) => elements.iter().any(|element| equal(element, &wanted)),
        one => equal(&one, &wanted),
    }))
}

fn keys(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    if args.iter().any(Datum::is_null) {
        return null_after(scope, args, 1);
    }
    let document = document(scope, args, 0)?;
    let mut found = Some(View::new(&document));
    if let Some(value) = args.get(1) {
        for leg in plain_path(value)?.0 {
            // Unlike in other functions, an object is not autowrapped in an array here.
            let is_cell = matches!(leg, Leg::Cell(_));
            let inner = found.filter(|view| !is_cell || view.is_array());
            found = inner.and_then(|view| Path(vec![leg]).find(view).first().copied());
        }
    }
    let Some(view) = found.filter(|view| view.is_object()) else { return Ok(Datum::Null) };
    let names = (0..view.count()).map(|place| Json::String(view.member_at(place).0.to_owned()));
    Ok(stored(&Json::Array(names.collect())))
}

/// Resolves JSON_LENGTH. With a path, it is the length of the JSON_EXTRACT() result.
fn resolve_length(ctx: &EvalContext, entry: &'static Entry, mut args: Vec<Expr>) -> Result<Expr> {
    if args.len() == 2 {
        args = vec![super::registry::resolve(ctx, "json_extract", args)?];
    }
    Ok(entry.call(args, FieldType::bigint(), Collation::Binary))
}

fn length(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    let document = document(scope, args, 0)?;
    let view = View::new(&document);
    let is_scalar = !view.is_array() && !view.is_object();
    Ok(Datum::Int(if is_scalar { 1 } else { view.count() as i64 }))
}

fn depth(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::Int(tree(scope, args, 0)?.depth() as i64))
}

/// JSON_SEARCH(document, one or all, pattern [, escape [, path …]]).
fn search(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    if args[..3].iter().chain(args.iter().skip(4)).any(Datum::is_null) {
        return Ok(Datum::Null);
    }
    let document = document(scope, args, 0)?;
    let one = one_or_all(&args[1], "json_search")?;
    let escape = match args.get(3) {
        None | Some(Datum::Null) => Some('\\'),
        Some(escape) => text(escape).chars().next(),
    };
    let pattern = Pattern::new(text(&args[2]).as_bytes(), escape, Collation::Utf8mb4Bin);
    let paths = args.iter().skip(4).map(path).collect::<Result<Vec<Path>>>()?;
    let view = View::new(&document);
    let wanted: Option<Vec<View<'_>>> =
        (!paths.is_empty()).then(|| paths.iter().flat_map(|path| path.find(view)).collect());
    let mut found = Vec::new();
    let mut legs = Vec::new();
    walk(view, &mut legs, wanted.is_none(), wanted.as_deref().unwrap_or_default(), &mut |legs, value| {
        if let Json::String(text) = value.to_tree()
            && pattern.matches(text.as_bytes())
            && (!one || found.is_empty())
        {
            found.push(Json::String(Path(legs.to_vec()).to_string()));
        }
    });
    Ok(match found.len() {
        0 => Datum::Null,
        1 => stored(&found[0]),
        _ => stored(&Json::Array(found)),
    })
}

/// Visits every scalar under the `roots`, with its path.
fn walk<'a>(
    value: View<'a>,
    legs: &mut Vec<Leg>,
    within: bool,
    wanted: &[View<'a>],
    each: &mut dyn FnMut(&[Leg], View<'a>),
) {
    let within = within || wanted.iter().any(|wanted| wanted.place() == value.place());
    if value.is_array() {
        for (place, element) in value.children().enumerate() {
            legs.push(Leg::Cell(json::Index::FromStart(place)));
            walk(element, legs, within, wanted, each);
            legs.pop();
        }
    } else if value.is_object() {
        for place in 0..value.count() {
            let (name, member) = value.member_at(place);
            legs.push(Leg::Member(name.to_owned()));
            walk(member, legs, within, wanted, each);
            legs.pop();
        }
    } else if within {
        each(legs, value);
    }
}

fn pretty(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::String(json::pretty(&tree(scope, args, 0)?)))
}

/// Returns the size that the document would have in MySQL's binary format.
fn storage_size(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::Int(json::size::stored(&tree(scope, args, 0)?) as i64))
}

/// Always 0, because documents are never updated in place.
fn storage_free(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    document(scope, args, 0).map(|_| Datum::Int(0))
}

fn sort_key(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    let mut key = Vec::new();
    json::sort_key(&part(scope, args, 0), &mut key);
    Ok(Datum::Bytes(key))
}

fn to_json(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(stored(&part(scope, args, 0)))
}
