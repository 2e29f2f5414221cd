//! JSON_SCHEMA_VALID and JSON_SCHEMA_VALIDATION_REPORT.

use std::cell::RefCell;
use std::sync::Arc;

use rutile_error::{Error, Result};
use rutile_types::Datum;
use rutile_types::json::schema::{JsonSchema, JsonSchemaError, SchemaViolation};
use rutile_types::json::{Json, JsonView, invalid_json_error, parse_preserving_order};

use super::{document, ret_json, to_datum};
use crate::context::EvalContext;
use crate::expr::{CallContext, Expr, ScalarFunction};
use crate::func::registry::{Arg, FunctionEntry, ret};

pub(crate) const ENTRIES: &[FunctionEntry] = &[
    FunctionEntry::fixed(ScalarFunction::strict("json_schema_valid", valid), 2, 2, &[Arg::Any], ret::boolean),
    FunctionEntry::fixed(
        ScalarFunction::strict("json_schema_validation_report", report),
        2,
        2,
        &[Arg::Any],
        ret_json,
    ),
];

thread_local! {
    /// The most recently compiled schema. Usually all rows use the same one.
    static CACHED_SCHEMA: RefCell<Option<(Datum, Arc<JsonSchema>)>> = const { RefCell::new(None) };
}

/// Parses an argument, preserving the order of object members.
fn parse_arg(scope: &CallContext<'_>, args: &[Datum], index: usize) -> Result<Json> {
    match &args[index] {
        Datum::String(text) => parse_preserving_order(text)
            .map_err(|error| invalid_json_error(error, index + 1, scope.call.func.name)),
        _ => Ok(JsonView::new(&document(scope, args, index)?).to_tree()),
    }
}

fn schema(scope: &CallContext<'_>, args: &[Datum]) -> Result<Arc<JsonSchema>> {
    CACHED_SCHEMA.with_borrow_mut(|last| {
        if let Some((source, schema)) = last
            && *source == args[0]
        {
            return Ok(schema.clone());
        }
        let document = parse_arg(scope, args, 0)?;
        if !matches!(document, Json::Object(_)) {
            let function = scope.call.func.name;
            return Err(Error::JsonObjectRequired { function });
        }
        let schema = Arc::new(JsonSchema::new(document).map_err(|error| match error {
            JsonSchemaError::RemoteReference => Error::not_supported("references in JSON Schema"),
            JsonSchemaError::TooDeep => Error::JsonTooDeep,
        })?);
        *last = Some((args[0].clone(), schema.clone()));
        Ok(schema)
    })
}

fn find_violation(scope: &CallContext<'_>, args: &[Datum]) -> Result<Option<SchemaViolation>> {
    let schema = schema(scope, args)?;
    Ok(schema.validate(&parse_arg(scope, args, 1)?).err())
}

fn valid(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::bool(find_violation(scope, args)?.is_none()))
}

/// Returns the reason why a row violates a CHECK constraint, if its condition is a call of JSON_SCHEMA_VALID.
#[must_use]
pub fn explain_violation(ctx: &EvalContext, condition: &Expr, row: &[Datum]) -> Option<Error> {
    let call = match condition {
        Expr::Call(call) if call.func.name == "json_schema_valid" => call,
        _ => return None,
    };
    // The arguments have raised their warnings already.
    let ctx = &ctx.for_folding();
    let args = call.args.iter().map(|arg| arg.eval_row(ctx, row).ok()).collect::<Option<Vec<Datum>>>()?;
    let violation = find_violation(&CallContext { ctx, call }, &args).ok()??;
    Some(Error::JsonSchemaViolated { reason: reason(&violation) })
}

fn reason(SchemaViolation { keyword, schema, document }: &SchemaViolation) -> String {
    format!(
        "The JSON document location '{document}' failed requirement '{keyword}' at JSON Schema location '{schema}'"
    )
}

fn report(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let failure = find_violation(scope, args)?;
    let mut members = vec![("valid".to_owned(), Json::Bool(failure.is_none()))];
    if let Some(violation) = failure {
        let texts = [
            ("reason", reason(&violation)),
            ("schema-location", violation.schema),
            ("document-location", violation.document),
            ("schema-failed-keyword", violation.keyword.to_owned()),
        ];
        members.extend(texts.map(|(name, text)| (name.to_owned(), Json::String(text))));
    }
    to_datum(&Json::object(members))
}
