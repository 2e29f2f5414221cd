//! JSON functions that create and search documents. Functions that modify documents are in `modify`.

pub(crate) mod modify;
pub mod schema;
pub mod value;

use std::borrow::Cow;

use arrow::array::{Array, AsArray};
use rutile_base::checkpoint::checkpoint;
use rutile_error::{Error, Result};
use rutile_types::array::ColumnBuilder;
use rutile_types::field_type::{Family, LENGTH_UNSPECIFIED};
use rutile_types::json::{self, Json, JsonPath, JsonView, Leg, invalid_json_error};
use rutile_types::{Collation, Datum, FieldType, MysqlType};

use super::registry::{Arg, FunctionEntry, TypeContext, VARIADIC, ret};
use super::string::like::Pattern;
use super::string::text;
use crate::context::EvalContext;
use crate::expr::eval::EvalValue;
use crate::expr::{CallContext, Expr, ScalarFunction};

pub(super) fn ret_json(_: &TypeContext<'_>) -> FieldType {
    FieldType::new(MysqlType::Json)
}

fn ret_text(_: &TypeContext<'_>) -> FieldType {
    FieldType::varchar(LENGTH_UNSPECIFIED, Collation::Utf8mb4Bin)
}

const fn strict(name: &'static str, scalar: crate::expr::ScalarFn) -> ScalarFunction {
    ScalarFunction::strict(name, scalar)
}

pub(super) const ENTRIES: &[FunctionEntry] = &[
    FunctionEntry::fixed(strict("json_valid", valid), 1, 1, &[Arg::Any], ret::int),
    FunctionEntry::fixed(
        ScalarFunction::with_nulls("json_extract", extract).vectorized(extract_vector),
        2,
        VARIADIC,
        &[Arg::Any],
        ret_json,
    ),
    FunctionEntry::fixed(strict("json_table", table_document), 1, 1, &[Arg::Any], ret_json),
    FunctionEntry::fixed(strict("json_unquote", unquote), 1, 1, &[Arg::Any], ret_text),
    FunctionEntry::fixed(strict("json_quote", quote), 1, 1, &[Arg::Any], ret_text),
    FunctionEntry::fixed(strict("json_type", type_name), 1, 1, &[Arg::Any], ret_text),
    FunctionEntry::fixed(ScalarFunction::with_nulls("json_array", array), 0, VARIADIC, &[Arg::Any], ret_json),
    FunctionEntry::fixed(
        ScalarFunction::with_nulls("json_object", object),
        0,
        VARIADIC,
        &[Arg::Any],
        ret_json,
    ),
    FunctionEntry::fixed(ScalarFunction::with_nulls("json_contains", contains), 2, 3, &[Arg::Any], ret::int),
    FunctionEntry::fixed(
        ScalarFunction::with_nulls("json_contains_path", contains_path),
        3,
        VARIADIC,
        &[Arg::Any],
        ret::int,
    ),
    FunctionEntry::fixed(strict("json_overlaps", overlaps), 2, 2, &[Arg::Any], ret::int),
    FunctionEntry::fixed(strict("member_of", member_of), 2, 2, &[Arg::Any], ret::int),
    FunctionEntry::fixed(ScalarFunction::with_nulls("json_keys", keys), 1, 2, &[Arg::Any], ret_json),
    FunctionEntry::custom(strict("json_length", length), 1, 2, resolve_length),
    FunctionEntry::fixed(strict("json_depth", depth), 1, 1, &[Arg::Any], ret::int),
    FunctionEntry::fixed(
        ScalarFunction::with_nulls("json_search", search),
        3,
        VARIADIC,
        &[Arg::Any],
        ret_json,
    ),
    FunctionEntry::fixed(strict("json_pretty", pretty), 1, 1, &[Arg::Any], ret_text),
    FunctionEntry::fixed(strict("json_storage_size", storage_size), 1, 1, &[Arg::Any], ret::int),
    FunctionEntry::fixed(strict("json_storage_free", storage_free), 1, 1, &[Arg::Any], ret::int),
    FunctionEntry::fixed(strict("rutile_to_typed_json", to_typed), 1, 1, &[Arg::Any], ret_text),
    FunctionEntry::fixed(strict("rutile_from_typed_json", from_typed), 1, 1, &[Arg::Any], ret_json),
    FunctionEntry::fixed(strict("json_key", sort_key), 1, 1, &[Arg::Any], ret_key),
    FunctionEntry::fixed(strict("to_json", to_json), 1, 1, &[Arg::Any], ret_json),
];

fn ret_key(_: &TypeContext<'_>) -> FieldType {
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

/// Returns a document argument in the binary JSON format, parsing it if it is a string.
pub(super) fn document<'a>(
    scope: &CallContext<'_>,
    args: &'a [Datum],
    index: usize,
) -> Result<Cow<'a, [u8]>> {
    let function = match scope.call.func.name {
        "member_of" => "member of",
        name => name,
    };
    let ty = scope.arg_type(index);
    match &args[index] {
        Datum::Bytes(stored) if ty.family() == Family::Json => Ok(Cow::Borrowed(stored)),
        Datum::String(text) => {
            let parsed = json::parse(text).map_err(|error| invalid_json_error(error, index + 1, function))?;
            Ok(Cow::Owned(parsed.to_bytes()))
        }
        Datum::Bytes(_) if !ty.is_geometry() => Err(Error::BinaryJsonString),
        _ => Err(Error::InvalidJsonType { argument: index + 1, function }),
    }
}

pub(super) fn document_tree(scope: &CallContext<'_>, args: &[Datum], index: usize) -> Result<Json> {
    Ok(JsonView::new(&document(scope, args, index)?).to_tree())
}

pub(super) fn path(value: &Datum) -> Result<JsonPath> {
    JsonPath::parse(text(value)).map_err(json::invalid_path_error)
}

/// Parses a path that may not contain wildcards or ranges.
pub(super) fn single_value_path(value: &Datum) -> Result<JsonPath> {
    let path = path(value)?;
    if path.has_wildcard() { Err(Error::JsonPathWildcard) } else { Ok(path) }
}

/// Converts an argument to a JSON value without parsing it.
pub(super) fn arg_to_json(scope: &CallContext<'_>, args: &[Datum], index: usize) -> Json {
    Json::from_datum(&args[index], scope.arg_type(index))
}

pub(super) fn to_datum(value: &Json) -> Result<Datum> {
    value.to_bytes_checked().map(Datum::Bytes)
}

fn valid(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::bool(match &args[0] {
        Datum::String(text) => match json::parse(text) {
            Err(json::JsonParseError::TooDeep) => {
                return Err(Error::JsonTooDeep);
            }
            parsed => parsed.is_ok(),
        },
        _ => scope.arg_type(0).family() == Family::Json,
    }))
}

/// Returns NULL for a call with a NULL argument, after validating the document arguments that precede it.
pub(super) fn validate_then_null(scope: &CallContext<'_>, args: &[Datum], documents: usize) -> Result<Datum> {
    for index in 0..documents {
        if args[index].is_null() {
            break;
        }
        document(scope, args, index)?;
    }
    Ok(Datum::Null)
}

fn extract(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    if args.iter().any(Datum::is_null) {
        return validate_then_null(scope, args, 1);
    }
    let document = document(scope, args, 0)?;
    let paths = args[1..].iter().map(path).collect::<Result<Vec<JsonPath>>>()?;
    extract_paths(&document, &paths)
}

/// Returns the values matched by `paths` as an array, or the value itself for a single path without
/// wildcards.
fn extract_paths(document: &[u8], paths: &[JsonPath]) -> Result<Datum> {
    let view = JsonView::new(document);
    let matches: Vec<JsonView<'_>> = paths.iter().flat_map(|path| path.find(view)).collect();
    match &matches[..] {
        [] => Ok(Datum::Null),
        [single] if paths.len() == 1 && !paths[0].has_wildcard() => Ok(Datum::Bytes(single.bytes().to_vec())),
        values => to_datum(&Json::Array(values.iter().map(|value| value.to_tree()).collect())),
    }
}

/// Vectorized JSON_EXTRACT over binary documents. Only the matched values are copied.
fn extract_vector(scope: &CallContext<'_>, args: &[EvalValue], rows: usize) -> Option<Result<EvalValue>> {
    let EvalValue::Array(documents) = &args[0] else { return None };
    let documents =
        documents.as_binary_opt::<i32>().filter(|_| scope.arg_type(0).family() == Family::Json)?;
    // An invalid path falls back to row-by-row evaluation, which reports the error.
    let constant =
        |arg: &EvalValue| arg.as_scalar().filter(|path| !path.is_null()).and_then(|value| path(value).ok());
    let paths = args[1..].iter().map(constant).collect::<Option<Vec<JsonPath>>>()?;
    let mut builder = ColumnBuilder::new(scope.return_type(), rows);
    for row in 0..rows {
        let part = if documents.is_null(row) {
            Ok(Datum::Null)
        } else {
            extract_paths(documents.value(row), &paths)
        };
        checkpoint(1);
        if let Err(error) = part.and_then(|part| builder.push(&part)) {
            return Some(Err(error));
        }
    }
    Some(Ok(EvalValue::Array(builder.finish())))
}

/// Returns the input document of JSON_TABLE.
fn table_document(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::Bytes(document(scope, args, 0)?.into_owned()))
}

fn unquote(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    if scope.arg_type(0).family() == Family::Json {
        return Ok(Datum::String(
            JsonView::new(args[0].as_bytes().unwrap_or_default()).to_tree().to_unquoted(),
        ));
    }
    if scope.arg_type(0).is_binary_string() && !scope.arg_type(0).is_geometry() {
        return Err(Error::BinaryJsonString);
    }
    let Datum::String(quoted) = &args[0] else {
        return Err(Error::JsonStringRequired { function: "json_unquote" });
    };
    if quoted.len() < 2 || !quoted.starts_with('"') || !quoted.ends_with('"') {
        return Ok(Datum::String(quoted.clone()));
    }
    let string = json::parse(quoted).map_err(|error| invalid_json_error(error, 1, "json_unquote"))?;
    Ok(Datum::String(string.to_unquoted()))
}

fn quote(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let ty = scope.arg_type(0);
    if !ty.has_charset() {
        return Err(Error::JsonStringRequired { function: "json_quote" });
    }
    if ty.is_binary_string() {
        return document(scope, args, 0).map(|_| Datum::Null);
    }
    Ok(Datum::String(json::quoted(text(&args[0]))))
}

fn to_typed(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::String(json::typed::to_text(&document_tree(scope, args, 0)?)))
}

fn from_typed(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    match &args[0] {
        Datum::String(text) => to_datum(&json::typed::from_text(text)?),
        _ => Err(Error::InvalidJsonType { argument: 1, function: scope.call.func.name }),
    }
}

fn type_name(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::from(document_tree(scope, args, 0)?.type_name()))
}

fn array(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    to_datum(&Json::Array((0..args.len()).map(|at| arg_to_json(scope, args, at)).collect()))
}

fn object(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    if args.len() % 2 == 1 {
        return Err(Error::WrongParamCount { function: "JSON_OBJECT".to_owned() });
    }
    let mut members = Vec::with_capacity(args.len() / 2);
    for index in (0..args.len()).step_by(2) {
        members
            .push((member_name(&args[index], scope.arg_type(index))?, arg_to_json(scope, args, index + 1)));
    }
    to_datum(&Json::object(members))
}

/// Converts a value to an object member name.
///
/// # Errors
///
/// Returns error 3158 for NULL and error 3144 for a binary string.
pub fn member_name(value: &Datum, ty: &FieldType) -> Result<String> {
    if value.is_null() {
        Err(Error::NullJsonMemberName)
    } else if ty.is_binary_string() {
        Err(Error::BinaryJsonString)
    } else {
        Ok(rutile_types::format::to_text(value, ty))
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

fn json_contains(target: &Json, candidate: &Json) -> bool {
    checkpoint(1);
    match (target, candidate) {
        (Json::Object(target), Json::Object(candidate)) => candidate.iter().all(|(name, candidate)| {
            checkpoint(target.len());
            target.iter().any(|(key, value)| key == name && json_contains(value, candidate))
        }),
        (Json::Array(elements), Json::Array(candidate_elements)) => {
            candidate_elements.iter().all(|item| match item {
                Json::Array(_) => {
                    elements.iter().any(|e| matches!(e, Json::Array(_)) && json_contains(e, item))
                }
                _ => json_contains(target, item),
            })
        }
        (Json::Array(elements), candidate) => {
            elements.iter().any(|element| json_contains(element, candidate))
        }
        (target, candidate) => equal(target, candidate),
    }
}

fn contains(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    if args.iter().any(Datum::is_null) {
        return validate_then_null(scope, args, 2);
    }
    let target = document(scope, args, 0)?;
    let candidate = document_tree(scope, args, 1)?;
    let mut view = JsonView::new(&target);
    if let Some(path) = args.get(2) {
        match single_value_path(path)?.find(view).first() {
            Some(matched) => view = *matched,
            None => return Ok(Datum::Null),
        }
    }
    Ok(Datum::bool(json_contains(&view.to_tree(), &candidate)))
}

/// Parses the `one_or_all` argument. Returns true for `one`.
fn one_or_all(value: &Datum, function: &str) -> Result<bool> {
    match text(value) {
        word if word.eq_ignore_ascii_case("one") => Ok(true),
        word if word.eq_ignore_ascii_case("all") => Ok(false),
        _ => Err(Error::JsonOneOrAll { function: function.to_owned() }),
    }
}

fn contains_path(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    if args[..2].iter().any(Datum::is_null) {
        return validate_then_null(scope, args, 1);
    }
    let document = document(scope, args, 0)?;
    let is_one_mode = one_or_all(&args[1], "json_contains_path")?;
    for value in &args[2..] {
        if value.is_null() {
            return Ok(Datum::Null);
        }
        // Stop at the first match for `one`, or at the first miss for `all`.
        if path(value)?.find(JsonView::new(&document)).is_empty() != is_one_mode {
            return Ok(Datum::bool(is_one_mode));
        }
    }
    Ok(Datum::bool(!is_one_mode))
}

fn overlaps(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::bool(match (document_tree(scope, args, 0)?, document_tree(scope, args, 1)?) {
        (Json::Object(a), Json::Object(b)) => {
            let mut members = a.iter().inspect(|_| checkpoint(b.len()));
            members.any(|(name, x)| b.iter().any(|(other, y)| name == other && equal(x, y)))
        }
        (Json::Array(a), Json::Array(b)) => {
            a.iter().inspect(|_| checkpoint(b.len())).any(|x| b.iter().any(|y| equal(x, y)))
        }
        (Json::Array(elements), other) | (other, Json::Array(elements)) => {
            elements.iter().any(|x| equal(x, &other))
        }
        (a, b) => equal(&a, &b),
    }))
}

fn member_of(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let candidate = arg_to_json(scope, args, 0);
    Ok(Datum::bool(match document_tree(scope, args, 1)? {
        Json::Array(elements) => elements.iter().any(|element| equal(element, &candidate)),
        other => equal(&other, &candidate),
    }))
}

fn keys(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    if args.iter().any(Datum::is_null) {
        return validate_then_null(scope, args, 1);
    }
    let document = document(scope, args, 0)?;
    let mut current = Some(JsonView::new(&document));
    if let Some(value) = args.get(1) {
        for leg in single_value_path(value)?.0 {
            // Unlike in other functions, an object is not autowrapped in an array here.
            let is_cell = matches!(leg, Leg::Cell(_));
            let inner = current.filter(|view| !is_cell || view.is_array());
            current = inner.and_then(|view| JsonPath(vec![leg]).find(view).first().copied());
        }
    }
    let Some(view) = current.filter(|view| view.is_object()) else { return Ok(Datum::Null) };
    let names = (0..view.count()).map(|index| Json::String(view.member_at(index).0.to_owned()));
    to_datum(&Json::Array(names.collect()))
}

/// Resolves JSON_LENGTH. With a path, it is the length of the JSON_EXTRACT() result.
fn resolve_length(ctx: &EvalContext, entry: &'static FunctionEntry, mut args: Vec<Expr>) -> Result<Expr> {
    if args.len() == 2 {
        args = vec![super::registry::resolve(ctx, "json_extract", args)?];
    }
    Ok(entry.call(args, FieldType::bigint(), Collation::Binary))
}

fn length(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let document = document(scope, args, 0)?;
    let view = JsonView::new(&document);
    let is_scalar = !view.is_array() && !view.is_object();
    Ok(Datum::Int(if is_scalar { 1 } else { view.count() as i64 }))
}

fn depth(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::Int(document_tree(scope, args, 0)?.depth() as i64))
}

/// JSON_SEARCH(document, one or all, pattern [, escape [, path …]]).
fn search(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    if args[..3].iter().chain(args.iter().skip(4)).any(Datum::is_null) {
        return Ok(Datum::Null);
    }
    let document = document(scope, args, 0)?;
    let is_one_mode = one_or_all(&args[1], "json_search")?;
    let escape = match args.get(3) {
        None | Some(Datum::Null) => Some('\\'),
        Some(escape) => text(escape).chars().next(),
    };
    let pattern = Pattern::new(text(&args[2]).as_bytes(), escape, Collation::Utf8mb4Bin);
    let paths = args.iter().skip(4).map(path).collect::<Result<Vec<JsonPath>>>()?;
    let view = JsonView::new(&document);
    let roots: Option<Vec<JsonView<'_>>> =
        (!paths.is_empty()).then(|| paths.iter().flat_map(|path| path.find(view)).collect());
    let mut matched_paths = Vec::new();
    let mut legs = Vec::new();
    walk(view, &mut legs, roots.is_none(), roots.as_deref().unwrap_or_default(), &mut |legs, value| {
        if let Json::String(text) = value.to_tree()
            && pattern.matches(text.as_bytes())
            && (!is_one_mode || matched_paths.is_empty())
        {
            matched_paths.push(Json::String(JsonPath(legs.to_vec()).to_string()));
        }
    });
    Ok(match matched_paths.len() {
        0 => Datum::Null,
        1 => to_datum(&matched_paths[0])?,
        _ => to_datum(&Json::Array(matched_paths))?,
    })
}

/// Visits every scalar under the `roots`, with its path.
fn walk<'a>(
    value: JsonView<'a>,
    legs: &mut Vec<Leg>,
    is_under_root: bool,
    roots: &[JsonView<'a>],
    visit: &mut dyn FnMut(&[Leg], JsonView<'a>),
) {
    checkpoint(roots.len() + 1);
    let is_under_root = is_under_root || roots.iter().any(|root| root.as_ptr() == value.as_ptr());
    if value.is_array() {
        for (index, element) in value.children().enumerate() {
            legs.push(Leg::Cell(json::Index::FromStart(index)));
            walk(element, legs, is_under_root, roots, visit);
            legs.pop();
        }
    } else if value.is_object() {
        for index in 0..value.count() {
            let (name, member) = value.member_at(index);
            legs.push(Leg::Member(name.to_owned()));
            walk(member, legs, is_under_root, roots, visit);
            legs.pop();
        }
    } else if is_under_root {
        visit(legs, value);
    }
}

fn pretty(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::String(json::pretty(&document_tree(scope, args, 0)?)))
}

/// Returns the size that the document would have in MySQL's binary format.
fn storage_size(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::Int(json::size::storage_size(&document_tree(scope, args, 0)?) as i64))
}

/// Always 0, because documents are never updated in place.
fn storage_free(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    document(scope, args, 0).map(|_| Datum::Int(0))
}

fn sort_key(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let mut key = Vec::new();
    json::sort_key(&arg_to_json(scope, args, 0), &mut key);
    Ok(Datum::Bytes(key))
}

fn to_json(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    to_datum(&arg_to_json(scope, args, 0))
}
