//! JSON functions that modify documents. Paths are applied from left to right, each to the result of the
//! previous one.

use rutile_base::checkpoint::checkpoint;
use rutile_error::{Error, Result};
use rutile_types::Datum;
use rutile_types::json::{Index, Json, Leg, name_order};

use super::{arg_to_json, document_tree, ret_json, single_value_path, to_datum, validate_then_null};
use crate::expr::{CallContext, ScalarFn, ScalarFunction};
use crate::func::registry::{Arg, FunctionEntry, VARIADIC};

const fn modifier(name: &'static str, scalar: ScalarFn) -> ScalarFunction {
    ScalarFunction::with_nulls(name, scalar)
}

pub(crate) const ENTRIES: &[FunctionEntry] = &[
    FunctionEntry::fixed(modifier("json_set", set), 3, VARIADIC, &[Arg::Any], ret_json),
    FunctionEntry::fixed(modifier("json_insert", insert), 3, VARIADIC, &[Arg::Any], ret_json),
    FunctionEntry::fixed(modifier("json_replace", replace), 3, VARIADIC, &[Arg::Any], ret_json),
    FunctionEntry::fixed(modifier("json_remove", remove), 2, VARIADIC, &[Arg::Any], ret_json),
    FunctionEntry::fixed(modifier("json_array_append", append), 3, VARIADIC, &[Arg::Any], ret_json),
    FunctionEntry::fixed(modifier("json_array_insert", insert_cell), 3, VARIADIC, &[Arg::Any], ret_json),
    FunctionEntry::fixed(modifier("json_merge_preserve", merge_preserve), 2, VARIADIC, &[Arg::Any], ret_json),
    FunctionEntry::fixed(modifier("json_merge_patch", merge_patch), 2, VARIADIC, &[Arg::Any], ret_json),
];

/// Returns the value at a path without wildcards. A non-array is autowrapped as a one-element array.
fn find<'j>(value: &'j mut Json, legs: &[Leg]) -> Option<&'j mut Json> {
    let Some((leg, rest)) = legs.split_first() else { return Some(value) };
    let next = match (leg, value) {
        (Leg::Member(name), Json::Object(members)) => {
            members.iter_mut().find(|(key, _)| key == name).map(|(_, value)| value)
        }
        (Leg::Cell(index), Json::Array(elements)) => {
            let position = index.resolve(elements.len())?;
            elements.get_mut(position)
        }
        (Leg::Cell(index), scalar) => (index.resolve(1) == Some(0)).then_some(scalar),
        _ => None,
    };
    find(next?, rest)
}

fn set_member(members: &mut Vec<(String, Json)>, name: &str, value: Json) {
    match members.binary_search_by(|(key, _)| name_order(key, name)) {
        Ok(position) => members[position].1 = value,
        Err(position) => members.insert(position, (name.to_owned(), value)),
    }
}

/// Adds a value at a path whose parent exists but does not have that member or element.
fn add(document: &mut Json, legs: &[Leg], value: Json) {
    let Some((last, parents)) = legs.split_last() else { return };
    let Some(parent) = find(document, parents) else { return };
    match (last, parent) {
        (Leg::Member(name), Json::Object(members)) => set_member(members, name, value),
        (Leg::Cell(index), Json::Array(elements)) => match index {
            Index::FromStart(_) => elements.push(value),
            Index::FromEnd(_) => elements.insert(0, value),
        },
        (Leg::Cell(index), scalar) => {
            let old = std::mem::replace(scalar, Json::Null);
            *scalar = Json::Array(match index {
                Index::FromStart(_) => vec![old, value],
                Index::FromEnd(_) => vec![value, old],
            });
        }
        _ => {}
    }
}

/// Applies `change` to the document for each path-value pair.
fn apply_pairs(
    scope: &CallContext<'_>,
    args: &[Datum],
    mut change: impl FnMut(&mut Json, &[Leg], Json) -> Result<()>,
) -> Result<Datum> {
    if args.len().is_multiple_of(2) {
        return Err(Error::WrongParamCount { function: scope.call.func.name.to_owned() });
    }
    if args[0].is_null() || args.iter().skip(1).step_by(2).any(Datum::is_null) {
        return validate_then_null(scope, args, 1);
    }
    let mut document = document_tree(scope, args, 0)?;
    for index in (1..args.len()).step_by(2) {
        change(&mut document, &single_value_path(&args[index])?.0, arg_to_json(scope, args, index + 1))?;
    }
    to_datum(&document)
}

fn set(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    apply_pairs(scope, args, |document, legs, value| {
        match find(document, legs) {
            Some(target) => *target = value,
            None => add(document, legs, value),
        }
        Ok(())
    })
}

fn insert(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    apply_pairs(scope, args, |document, legs, value| {
        if find(document, legs).is_none() {
            add(document, legs, value);
        }
        Ok(())
    })
}

fn replace(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    apply_pairs(scope, args, |document, legs, value| {
        if let Some(target) = find(document, legs) {
            *target = value;
        }
        Ok(())
    })
}

fn append(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    apply_pairs(scope, args, |document, legs, value| {
        match find(document, legs) {
            Some(Json::Array(elements)) => elements.push(value),
            Some(other) => {
                let old = std::mem::replace(other, Json::Null);
                *other = Json::Array(vec![old, value]);
            }
            None => {}
        }
        Ok(())
    })
}

/// JSON_ARRAY_INSERT(): shifts the following elements to the right.
fn insert_cell(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    apply_pairs(scope, args, |document, legs, value| {
        let Some((Leg::Cell(index), parents)) = legs.split_last() else {
            return Err(Error::JsonPathNotArrayCell);
        };
        if let Some(Json::Array(elements)) = find(document, parents) {
            let position = index.resolve(elements.len()).unwrap_or(0).min(elements.len());
            elements.insert(position, value);
        }
        Ok(())
    })
}

fn remove(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    if args.iter().any(Datum::is_null) {
        return validate_then_null(scope, args, 1);
    }
    let mut document = document_tree(scope, args, 0)?;
    for value in &args[1..] {
        let path = single_value_path(value)?;
        let Some((last, parents)) = path.0.split_last() else {
            return Err(Error::JsonPathIsRoot);
        };
        match (last, find(&mut document, parents)) {
            (Leg::Member(name), Some(Json::Object(members))) => members.retain(|(key, _)| key != name),
            (Leg::Cell(index), Some(Json::Array(elements))) => {
                if let Some(place) =
                    index.resolve(elements.len()).filter(|position| *position < elements.len())
                {
                    elements.remove(place);
                }
            }
            _ => {}
        }
    }
    to_datum(&document)
}

fn merge_documents(scope: &CallContext<'_>, args: &[Datum], merge: fn(Json, Json) -> Json) -> Result<Datum> {
    if args.iter().any(Datum::is_null) {
        return Ok(Datum::Null);
    }
    let mut document = document_tree(scope, args, 0)?;
    for index in 1..args.len() {
        document = merge(document, document_tree(scope, args, index)?);
    }
    to_datum(&document)
}

fn merge_preserve(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    merge_documents(scope, args, preserve)
}

fn merge_patch(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    merge_documents(scope, args, patch)
}

/// JSON_MERGE_PRESERVE: merges objects member by member and concatenates everything else as arrays.
fn preserve(a: Json, b: Json) -> Json {
    match (a, b) {
        (Json::Object(mut members), Json::Object(other_members)) => {
            for (name, value) in other_members {
                checkpoint(members.len());
                match members.iter_mut().find(|(key, _)| *key == name) {
                    Some((_, old)) => *old = preserve(std::mem::replace(old, Json::Null), value),
                    None => set_member(&mut members, &name, value),
                }
            }
            Json::Object(members)
        }
        (a, b) => {
            let elements = |value| match value {
                Json::Array(elements) => elements,
                other => vec![other],
            };
            let mut merged = elements(a);
            merged.extend(elements(b));
            Json::Array(merged)
        }
    }
}

/// JSON_MERGE_PATCH (RFC 7396): a null value removes the member.
fn patch(target: Json, patch_document: Json) -> Json {
    let Json::Object(changes) = patch_document else { return patch_document };
    let mut members = match target {
        Json::Object(members) => members,
        _ => Vec::new(),
    };
    for (name, value) in changes {
        checkpoint(members.len());
        let old = members.iter().position(|(key, _)| *key == name).map(|position| members.remove(position).1);
        if value != Json::Null {
            set_member(&mut members, &name, patch(old.unwrap_or(Json::Null), value));
        }
    }
    Json::Object(members)
}
