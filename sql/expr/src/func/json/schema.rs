//! JSON_SCHEMA_VALID and JSON_SCHEMA_VALIDATION_REPORT.

use std::cell::RefCell;
use std::sync::Arc;

use super::{document, json_error, ret_json, stored};
use crate::error::{Error, Result};
use crate::expr::{Function, Scope};
use crate::func::registry::{Arg, Entry, ret};
use crate::types::Datum;
use crate::types::json::schema::{BadSchema, Failure, Schema};
use crate::types::json::{Json, View, bad_text, parse_as_written};

pub(crate) const ENTRIES: &[Entry] = &[
    Entry::fixed(Function::strict("json_schema_valid", valid), 2, 2, &[Arg::Any], ret::boolean),
    Entry::fixed(Function::strict("json_schema_validation_report", report), 2, 2, &[Arg::Any], ret_json),
];

thread_local! {
    /// The most recently compiled schema. Usually all rows use the same one.
    static LAST: RefCell<Option<(Datum, Arc<Schema>)>> = const { RefCell::new(None) };
}

/// Parses an argument, preserving the order of object members.
fn written(scope: &Scope<'_>, args: &[Datum], at: usize) -> Result<Json> {
    match &args[at] {
        Datum::String(text) => {
            parse_as_written(text).map_err(|bad| bad_text(bad, at + 1, scope.call.func.name))
        }
        _ => Ok(View::new(&document(scope, args, at)?).to_tree()),
    }
}

fn schema(scope: &Scope<'_>, args: &[Datum]) -> Result<Arc<Schema>> {
    LAST.with_borrow_mut(|last| {
        if let Some((source, schema)) = last
            && *source == args[0]
        {
            return Ok(schema.clone());
        }
        let document = written(scope, args, 0)?;
        if !matches!(document, Json::Object(_)) {
            let function = scope.call.func.name;
            let message =
                format!("Invalid JSON type in argument 1 to function {function}; an object is required.");
            return Err(json_error(3853, message));
        }
        let schema = Arc::new(Schema::new(document).map_err(|bad| match bad {
            BadSchema::Reference => Error::NotSupported { what: "references in JSON Schema".to_owned() },
            BadSchema::TooDeep => json_error(3157, "The JSON document exceeds the maximum depth."),
        })?);
        *last = Some((args[0].clone(), schema.clone()));
        Ok(schema)
    })
}

fn failure(scope: &Scope<'_>, args: &[Datum]) -> Result<Option<Failure>> {
    let schema = schema(scope, args)?;
    Ok(schema.check(&written(scope, args, 1)?).err())
}

fn valid(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::bool(failure(scope, args)?.is_none()))
}

fn report(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    let failure = failure(scope, args)?;
    let mut members = vec![("valid".to_owned(), Json::Bool(failure.is_none()))];
    if let Some(Failure { keyword, schema, document }) = failure {
        let reason = format!(
            "The JSON document location '{document}' failed requirement '{keyword}' at JSON Schema location '{schema}'"
        );
        let texts = [
            ("reason", reason),
            ("schema-location", schema),
            ("document-location", document),
            ("schema-failed-keyword", keyword.to_owned()),
        ];
        members.extend(texts.map(|(name, text)| (name.to_owned(), Json::String(text))));
    }
    Ok(stored(&Json::object(members)))
}
