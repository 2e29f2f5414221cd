//! Protobuf serialization of expressions, types, values and evaluation contexts.

use ethnum::I256;
use rutile_error::{Error, Result};
use rutile_expr::context::{EvalContext, OnBadValue};
use rutile_expr::expr::Expr;
use rutile_expr::func::registry;
use rutile_proto::copr;
use rutile_proto::copr::datum::Value as WireValue;
use rutile_proto::copr::node::Node;
use rutile_spatial::GeometryType;
use rutile_types::sql_mode::SqlMode;
use rutile_types::{Collation, Datum, Decimal, Duration, FieldType, MysqlType, SystemZone, Time, TimeZone};

use super::DEPTH_MAX;

const UNSIGNED: u32 = 1;
const NOT_NULL: u32 = 2;
const ZEROFILL: u32 = 4;
const BOOLEAN: u32 = 8;
/// The flags from this bit on hold the WKB type code of a geometry subtype.
const GEOMETRY_SHIFT: u32 = 16;

pub(super) fn malformed(reason: impl std::fmt::Display) -> Error {
    Error::internal(format!("malformed plan: {reason}"))
}

/// Types indexed by their wire number. New types must be appended.
const TYPES: [MysqlType; 26] = [
    MysqlType::Null,
    MysqlType::Tiny,
    MysqlType::Short,
    MysqlType::Int24,
    MysqlType::Long,
    MysqlType::LongLong,
    MysqlType::Float,
    MysqlType::Double,
    MysqlType::Decimal,
    MysqlType::Year,
    MysqlType::Bit,
    MysqlType::Date,
    MysqlType::DateTime,
    MysqlType::Timestamp,
    MysqlType::Time,
    MysqlType::Char,
    MysqlType::Varchar,
    MysqlType::TinyBlob,
    MysqlType::Blob,
    MysqlType::MediumBlob,
    MysqlType::LongBlob,
    MysqlType::Enum,
    MysqlType::Set,
    MysqlType::Json,
    MysqlType::Geometry,
    MysqlType::Vector,
];

/// Replaces TIMESTAMP by DATETIME. Plans contain their time zone conversions as function calls, so a store
/// must not add any.
fn without_time_zone(tp: MysqlType) -> MysqlType {
    if tp == MysqlType::Timestamp { MysqlType::DateTime } else { tp }
}

/// Serializes a field type. TIMESTAMP is sent as DATETIME.
pub fn encode_type(ty: &FieldType) -> copr::FieldType {
    let flag = |on: bool, bit: u32| if on { bit } else { 0 };
    copr::FieldType {
        tp: TYPES.iter().position(|tp| *tp == without_time_zone(ty.tp)).unwrap_or(0) as u32,
        flags: flag(ty.unsigned, UNSIGNED)
            | flag(ty.not_null, NOT_NULL)
            | flag(ty.zerofill, ZEROFILL)
            | flag(ty.boolean, BOOLEAN)
            | ty.geometry.map_or(0, |subtype| (subtype as u32) << GEOMETRY_SHIFT),
        flen: ty.flen,
        decimals: u32::from(ty.decimals),
        collation: u32::from(ty.collation.id()),
        elems: ty.elems.iter().flat_map(|elems| elems.iter().cloned()).collect(),
        has_elems: ty.elems.is_some(),
    }
}

/// Deserializes a field type.
///
/// # Errors
///
/// Returns `Internal` if the type is missing or has invalid attributes.
pub fn decode_type(ty: Option<copr::FieldType>) -> Result<FieldType> {
    let ty = ty.ok_or_else(|| malformed("missing type"))?;
    let tp = TYPES.get(ty.tp as usize).ok_or_else(|| malformed(format!("type number {}", ty.tp)))?;
    let field_type = FieldType {
        tp: without_time_zone(*tp),
        unsigned: ty.flags & UNSIGNED != 0,
        not_null: ty.flags & NOT_NULL != 0,
        zerofill: ty.flags & ZEROFILL != 0,
        flen: ty.flen,
        decimals: u8::try_from(ty.decimals).map_err(malformed)?,
        collation: decode_collation(ty.collation)?,
        elems: ty.has_elems.then(|| ty.elems.into()),
        boolean: ty.flags & BOOLEAN != 0,
        geometry: GeometryType::from_wkb_code(ty.flags >> GEOMETRY_SHIFT),
    };
    let is_decimal = field_type.tp == MysqlType::Decimal;
    if is_decimal
        && (!(1..=76).contains(&field_type.flen) || u32::from(field_type.decimals) > field_type.flen)
    {
        return Err(malformed(format!("DECIMAL({}, {})", field_type.flen, field_type.decimals)));
    }
    Ok(field_type)
}

fn decode_collation(id: u32) -> Result<Collation> {
    let collation = u16::try_from(id).ok().and_then(Collation::from_id);
    collation.ok_or_else(|| malformed(format!("collation number {id}")))
}

/// Serializes a datum.
pub fn encode_datum(value: &Datum) -> copr::Datum {
    let value = match value {
        Datum::Null => None,
        Datum::Int(v) => Some(WireValue::Int(*v)),
        Datum::UInt(v) => Some(WireValue::Uint(*v)),
        Datum::Double(v) => Some(WireValue::Double(*v)),
        Datum::Decimal(v) => Some(WireValue::Decimal(copr::Decimal {
            unscaled: v.unscaled().to_le_bytes().to_vec().into(),
            scale: u32::from(v.scale()),
        })),
        Datum::String(v) => Some(WireValue::Text(v.clone())),
        Datum::Bytes(v) => Some(WireValue::Bytes(v.clone().into())),
        Datum::Time(v) => Some(WireValue::Time(v.0)),
        Datum::Duration(v) => Some(WireValue::Duration(v.0)),
    };
    copr::Datum { value }
}

/// Deserializes a datum. A missing value is NULL.
///
/// # Errors
///
/// Returns `Internal` for a malformed decimal.
pub fn decode_datum(datum: Option<copr::Datum>) -> Result<Datum> {
    Ok(match datum.and_then(|datum| datum.value) {
        None => Datum::Null,
        Some(WireValue::Int(v)) => Datum::Int(v),
        Some(WireValue::Uint(v)) => Datum::UInt(v),
        Some(WireValue::Double(v)) => Datum::Double(v),
        Some(WireValue::Decimal(v)) => {
            let bytes = <[u8; 32]>::try_from(&v.unscaled[..]).map_err(malformed)?;
            let scale = u8::try_from(v.scale).ok().filter(|scale| *scale <= 76);
            let scale = scale.ok_or_else(|| malformed("invalid decimal scale"))?;
            Datum::Decimal(Decimal::new(I256::from_le_bytes(bytes), scale))
        }
        Some(WireValue::Text(v)) => Datum::String(v),
        Some(WireValue::Bytes(v)) => Datum::Bytes(v.into()),
        Some(WireValue::Time(v)) => Datum::Time(Time(v)),
        Some(WireValue::Duration(v)) => Datum::Duration(Duration(v)),
    })
}

/// Serializes an expression in postfix order.
pub fn encode_expr(expr: &Expr) -> copr::Expr {
    let mut nodes = Vec::new();
    push_postfix(expr, &mut nodes);
    copr::Expr { nodes }
}

fn push_postfix(expr: &Expr, nodes: &mut Vec<copr::Node>) {
    expr.args().iter().for_each(|arg| push_postfix(arg, nodes));
    let node = match expr {
        Expr::Column { index, name, field_type, .. } => Node::Column(copr::Column {
            index: *index as u32,
            name: name.to_string(),
            r#type: Some(encode_type(field_type)),
        }),
        Expr::Literal { value, field_type } => Node::Literal(copr::Literal {
            value: Some(encode_datum(value)),
            r#type: Some(encode_type(field_type)),
        }),
        Expr::Param { index, field_type, .. } => {
            Node::Param(copr::Param { index: *index as u32, r#type: Some(encode_type(field_type)) })
        }
        Expr::Call(call) => Node::Call(copr::Call {
            function: call.func.name.to_owned(),
            args: call.args.len() as u32,
            r#type: Some(encode_type(&call.field_type)),
            collation: u32::from(call.collation.id()),
        }),
    };
    nodes.push(copr::Node { node: Some(node) });
}

/// Deserializes an expression over an input with the given column types.
///
/// # Errors
///
/// Returns `Internal` if the expression is malformed, is too deep or does not match the input.
pub fn decode_expr(expr: copr::Expr, input: &[FieldType]) -> Result<Expr> {
    // Operand stack of subtrees with their depths.
    let mut stack: Vec<(Expr, usize)> = Vec::new();
    for node in expr.nodes {
        let tree = match node.node.ok_or_else(|| malformed("unknown expression kind"))? {
            Node::Call(call) => {
                let first = stack.len().checked_sub(call.args as usize);
                let args = stack.split_off(first.ok_or_else(|| malformed("call has too few arguments"))?);
                let depth = 1 + args.iter().map(|(_, depth)| *depth).max().unwrap_or(0);
                if depth > DEPTH_MAX {
                    return Err(malformed("expression is nested too deeply"));
                }
                (decode_call(call, args.into_iter().map(|(arg, _)| arg).collect())?, depth)
            }
            leaf => (decode_leaf(leaf, input)?, 1),
        };
        stack.push(tree);
    }
    match (stack.pop(), stack.is_empty()) {
        (Some((tree, _)), true) => Ok(tree),
        _ => Err(malformed("expression is not a single tree")),
    }
}

fn decode_call(call: copr::Call, args: Vec<Expr>) -> Result<Expr> {
    let func = registry::function(&call.function);
    let func = func.ok_or_else(|| malformed(format!("unknown function {}", call.function)))?;
    let field_type = decode_type(call.r#type)?;
    let collation = decode_collation(call.collation)?;
    Ok(Expr::call(func, args, field_type, collation))
}

fn decode_leaf(leaf: Node, input: &[FieldType]) -> Result<Expr> {
    match leaf {
        Node::Column(column) => {
            let index = column.index as usize;
            let field_type = decode_type(column.r#type)?;
            let input_type =
                input.get(index).ok_or_else(|| malformed(format!("there is no column {index}")))?;
            if input_type.arrow() != field_type.arrow() {
                return Err(malformed(format!("column {index} has a mismatched type")));
            }
            Ok(Expr::column(index, &column.name, field_type))
        }
        Node::Literal(literal) => {
            let value = decode_datum(literal.value)?;
            let field_type = decode_type(literal.r#type)?;
            // Check that the value matches the type.
            rutile_types::array::repeat(&field_type, &value, 1)?;
            Ok(Expr::Literal { value, field_type })
        }
        Node::Param(param) => Ok(Expr::param(param.index as usize, decode_type(param.r#type)?)),
        Node::Call(_) => Err(malformed("expected a leaf, found a call")),
    }
}

/// Serializes the parts of the context that pushed-down expressions may read.
pub fn encode_context(ctx: &EvalContext) -> copr::Context {
    copr::Context {
        sql_mode: ctx.sql_mode.0,
        time_zone: ctx.time_zone.portable_name(),
        system_time_zone: ctx.system_zone.to_string(),
        now_micros: ctx.now_micros,
        fail_on_bad_value: ctx.on_bad_value == OnBadValue::Fail,
        connection_collation: u32::from(ctx.connection_collation.id()),
        div_precision_increment: u32::from(ctx.div_precision_increment),
        group_concat_max_len: ctx.group_concat_max_len,
        max_allowed_packet: ctx.max_allowed_packet,
        default_week_format: u32::from(ctx.default_week_format),
        params: ctx.params.iter().map(encode_datum).collect(),
    }
}

/// Deserializes an evaluation context. Fields that are not sent get their defaults.
///
/// # Errors
///
/// Fails if the time zone, the collation or a parameter is invalid.
pub fn decode_context(ctx: copr::Context) -> Result<EvalContext> {
    let params = ctx.params.into_iter().map(|datum| decode_datum(Some(datum)));
    let system_zone = match ctx.system_time_zone.as_str() {
        "" => SystemZone::of_process(),
        name => SystemZone::parse(name)?,
    };
    Ok(EvalContext {
        sql_mode: SqlMode(ctx.sql_mode),
        time_zone: TimeZone::resolve(&ctx.time_zone, &system_zone)?,
        system_zone,
        now_micros: ctx.now_micros,
        on_bad_value: if ctx.fail_on_bad_value { OnBadValue::Fail } else { OnBadValue::Warn },
        connection_collation: decode_collation(ctx.connection_collation)?,
        div_precision_increment: u8::try_from(ctx.div_precision_increment).map_err(malformed)?,
        group_concat_max_len: ctx.group_concat_max_len,
        max_allowed_packet: ctx.max_allowed_packet,
        default_week_format: u8::try_from(ctx.default_week_format).map_err(malformed)?,
        params: params.collect::<Result<_>>()?,
        ..EvalContext::default()
    })
}
