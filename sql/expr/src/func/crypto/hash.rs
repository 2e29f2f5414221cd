//! Digests, checksums, UUIDs and network addresses.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::str::FromStr;
use std::time::Duration;

use md5::{Digest, Md5};
use rutile_error::{Error, Result};
use rutile_types::Datum;
use sha1::Sha1;
use sha2::{Sha224, Sha256, Sha384, Sha512};

use crate::expr::{CallContext, ScalarFunction, Volatility};
use crate::func::registry::{Arg, FunctionEntry, ret};
use crate::func::string::{bytes, int, text};

pub(crate) const ENTRIES: &[FunctionEntry] = &[
    FunctionEntry::fixed(ScalarFunction::strict("md5", md5_hex), 1, 1, &[Arg::Str], ret::text),
    FunctionEntry::fixed(ScalarFunction::strict("sha1", sha1_hex), 1, 1, &[Arg::Str], ret::text),
    FunctionEntry::fixed(
        ScalarFunction::with_nulls("sha2", sha2_hex),
        2,
        2,
        &[Arg::Str, Arg::Int],
        ret::text,
    ),
    FunctionEntry::fixed(ScalarFunction::strict("crc32", crc32), 1, 1, &[Arg::Str], ret::uint),
    FunctionEntry::fixed(
        ScalarFunction::strict("random_bytes", random_bytes).volatility(Volatility::Volatile),
        1,
        1,
        &[Arg::Int],
        ret::binary,
    ),
    FunctionEntry::fixed(
        ScalarFunction::strict("uuid", uuid_text).volatility(Volatility::Volatile),
        0,
        0,
        &[],
        ret::system_text,
    ),
    FunctionEntry::fixed(
        ScalarFunction::strict("uuid_short", uuid_short).volatility(Volatility::Volatile),
        0,
        0,
        &[],
        ret::uint,
    ),
    FunctionEntry::fixed(ScalarFunction::strict("is_uuid", is_uuid), 1, 1, &[Arg::Str], ret::boolean),
    FunctionEntry::fixed(
        ScalarFunction::strict("uuid_to_bin", uuid_to_bin),
        1,
        2,
        &[Arg::Str, Arg::Int],
        ret::binary,
    ),
    FunctionEntry::fixed(
        ScalarFunction::strict("bin_to_uuid", bin_to_uuid),
        1,
        2,
        &[Arg::Str, Arg::Int],
        ret::text,
    ),
    FunctionEntry::fixed(ScalarFunction::strict("inet_aton", inet_aton), 1, 1, &[Arg::Str], ret::uint),
    FunctionEntry::fixed(ScalarFunction::strict("inet_ntoa", inet_ntoa), 1, 1, &[Arg::Int], ret::text),
    FunctionEntry::fixed(ScalarFunction::strict("inet6_aton", inet6_aton), 1, 1, &[Arg::Str], ret::binary),
    FunctionEntry::fixed(ScalarFunction::strict("inet6_ntoa", inet6_ntoa), 1, 1, &[Arg::Str], ret::text),
    FunctionEntry::fixed(ScalarFunction::strict("is_ipv4", is_ipv4), 1, 1, &[Arg::Str], ret::boolean),
    FunctionEntry::fixed(ScalarFunction::strict("is_ipv6", is_ipv6), 1, 1, &[Arg::Str], ret::boolean),
    FunctionEntry::fixed(
        ScalarFunction::with_nulls("is_ipv4_compat", is_ipv4_compat),
        1,
        1,
        &[Arg::Any],
        ret::boolean,
    ),
    FunctionEntry::fixed(
        ScalarFunction::with_nulls("is_ipv4_mapped", is_ipv4_mapped),
        1,
        1,
        &[Arg::Any],
        ret::boolean,
    ),
];

/// Returns the first argument encoded in its own character set.
fn encoded_input(scope: &CallContext<'_>, args: &[Datum]) -> Vec<u8> {
    match &args[0] {
        Datum::String(s) => scope.arg_type(0).collation.charset().encode(s).into_owned(),
        other => bytes(other).to_vec(),
    }
}

fn md5_hex(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::String(hex::encode(Md5::digest(encoded_input(scope, args)))))
}

fn sha1_hex(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::String(hex::encode(Sha1::digest(encoded_input(scope, args)))))
}

fn sha2_hex(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    if args[1].is_null() || ![0, 224, 256, 384, 512].contains(&int(&args[1])) {
        scope.ctx.warn(&Error::WrongParametersToNative { function: "sha2".to_owned() });
        return Ok(Datum::Null);
    }
    if args[0].is_null() {
        return Ok(Datum::Null);
    }
    let input = encoded_input(scope, args);
    Ok(Datum::String(match int(&args[1]) {
        224 => hex::encode(Sha224::digest(input)),
        384 => hex::encode(Sha384::digest(input)),
        512 => hex::encode(Sha512::digest(input)),
        _ => hex::encode(Sha256::digest(input)),
    }))
}

fn crc32(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::UInt(u64::from(crc32fast::hash(&encoded_input(scope, args)))))
}

fn random_bytes(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let len = int(&args[0]);
    if !(1..=1024).contains(&len) {
        return Err(Error::RandomBytesLength);
    }
    Ok(Datum::Bytes((0..len).map(|_| rand::random()).collect()))
}

/// Returns a version 1 UUID with the cluster's time and a random node ID.
fn uuid_text(_: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    static SEQUENCE: uuid::ContextV1 = uuid::ContextV1::new(0);
    let now = Duration::from_micros(rutile_base::clock::now_us() as u64);
    let timestamp = uuid::Timestamp::from_unix(&SEQUENCE, now.as_secs(), now.subsec_nanos());
    let node: [u8; 6] = rand::random();
    Ok(Datum::String(uuid::Uuid::new_v1(timestamp, &node).to_string()))
}

fn uuid_short(scope: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    let unknown = || Error::DoesNotExist { kind: "FUNCTION", name: "UUID_SHORT".to_owned() };
    Ok(Datum::UInt(scope.ctx.short_uuids.as_deref().ok_or_else(unknown)?.next()?))
}

/// Parses 32 hexadecimal digits, either without dashes or with dashes after the 8th, 12th, 16th and 20th and
/// optional braces.
fn parse_uuid(text: &str) -> Option<uuid::Uuid> {
    let bare = text.strip_prefix('{').map_or(Some(text), |rest| rest.strip_suffix('}'))?;
    if bare.len() == 36 || (bare.len() == 32 && !text.starts_with('{')) {
        uuid::Uuid::parse_str(bare).ok()
    } else {
        None
    }
}

fn is_uuid(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::Int(i64::from(parse_uuid(text(&args[0])).is_some())))
}

/// Moves the high parts of the timestamp first, so that version 1 UUIDs sort by time.
fn swap_time_fields(b: [u8; 16]) -> [u8; 16] {
    [b[6], b[7], b[4], b[5], b[0], b[1], b[2], b[3], b[8], b[9], b[10], b[11], b[12], b[13], b[14], b[15]]
}

fn unswap_time_fields(b: [u8; 16]) -> [u8; 16] {
    [b[4], b[5], b[6], b[7], b[2], b[3], b[0], b[1], b[8], b[9], b[10], b[11], b[12], b[13], b[14], b[15]]
}

fn has_swap_flag(args: &[Datum]) -> bool {
    args.get(1).is_some_and(|a| int(a) != 0)
}

fn uuid_to_bin(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let value = text(&args[0]);
    let Some(parsed) = parse_uuid(value) else {
        return Err(Error::WrongValueForFunction {
            kind: "string",
            value: value.to_string(),
            function: "uuid_to_bin".to_owned(),
        });
    };
    let raw = parsed.into_bytes();
    Ok(Datum::Bytes(if has_swap_flag(args) { swap_time_fields(raw) } else { raw }.to_vec()))
}

fn bin_to_uuid(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let Ok(raw) = <[u8; 16]>::try_from(bytes(&args[0])) else {
        return Err(Error::WrongValueForFunction {
            kind: "string",
            value: String::from_utf8_lossy(bytes(&args[0])).into_owned(),
            function: "bin_to_uuid".to_owned(),
        });
    };
    let raw = if has_swap_flag(args) { unswap_time_fields(raw) } else { raw };
    Ok(Datum::String(uuid::Uuid::from_bytes(raw).to_string()))
}

/// Returns NULL for an invalid argument, with a warning that shows the argument expression.
pub(crate) fn bad_argument(scope: &CallContext<'_>, kind: &'static str) -> Result<Datum> {
    let arg = &scope.call.args[0];
    let original = if arg.function_name() == Some("cast") { &arg.args()[0] } else { arg };
    let function = scope.call.func.name;
    scope.ctx.bad_value(Error::WrongValueForFunction {
        kind,
        value: original.to_string(),
        function: function.to_owned(),
    })?;
    Ok(Datum::Null)
}

/// Parses `a.b.c.d`, or a short form whose last part is the low-order byte.
fn inet_aton(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let parts: Option<Vec<u64>> = text(&args[0])
        .split('.')
        .map(|p| p.parse().ok().filter(|v| *v <= 255 && !p.starts_with('+')))
        .collect();
    Ok(match parts.as_deref() {
        Some([a]) => Datum::UInt(*a),
        Some([head @ .., last]) if head.len() <= 3 => {
            let high = head.iter().enumerate().map(|(i, v)| v << (24 - 8 * i)).sum::<u64>();
            Datum::UInt(high + last)
        }
        _ => bad_argument(scope, "string")?,
    })
}

fn inet_ntoa(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    match u32::try_from(int(&args[0])) {
        Ok(address) => Ok(Datum::String(Ipv4Addr::from(address).to_string())),
        Err(_) => bad_argument(scope, "integer"),
    }
}

/// Parses `a.b.c.d` with up to three digits per part. Leading zeros are allowed.
fn parse_ipv4(text: &str) -> Option<[u8; 4]> {
    let byte = |part: &str| {
        let plain = (1..=3).contains(&part.len()) && part.bytes().all(|b| b.is_ascii_digit());
        part.parse::<u8>().ok().filter(|_| plain)
    };
    let bytes: Vec<u8> = text.split('.').map(byte).collect::<Option<_>>()?;
    bytes.try_into().ok()
}

fn inet6_aton(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let value = text(&args[0]);
    if let Some(v4) = parse_ipv4(value) {
        return Ok(Datum::Bytes(v4.to_vec()));
    }
    parse_ipv6(value)
        .map_or_else(|| bad_argument(scope, "string"), |v6| Ok(Datum::Bytes(v6.octets().to_vec())))
}

fn parse_ipv6(value: &str) -> Option<Ipv6Addr> {
    // The last two groups may be written as an IPv4 address.
    let groups = value.rsplit_once(':').and_then(|(head, last)| {
        let [a, b, c, d] = parse_ipv4(last)?;
        Some(format!("{head}:{:x}:{:x}", u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d])))
    });
    Ipv6Addr::from_str(groups.as_deref().unwrap_or(value)).ok()
}

fn inet6_ntoa(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let raw = bytes(&args[0]);
    if !scope.arg_type(0).is_binary_string() {
        return bad_argument(scope, "string");
    }
    if let Ok(v4) = <[u8; 4]>::try_from(raw) {
        return Ok(Datum::String(Ipv4Addr::from(v4).to_string()));
    }
    let Ok(v6) = <[u8; 16]>::try_from(raw) else { return bad_argument(scope, "string") };
    Ok(Datum::String(ipv6_text(Ipv6Addr::from(v6))))
}

/// Formats an IPv6 address. The longest run of zero groups, even of length one, becomes `::`. An embedded
/// IPv4 address is written in dotted form.
fn ipv6_text(address: Ipv6Addr) -> String {
    let groups = address.segments();
    let mut best = 0..0;
    let mut run = 0..0;
    for (index, group) in groups.iter().enumerate() {
        run = if *group != 0 { index + 1..index + 1 } else { run.start..index + 1 };
        if run.len() > best.len() {
            best = run.clone();
        }
    }
    let embeds_v4 = best.start == 0 && (best.len() == 6 || (best.len() == 5 && groups[5] == 0xFFFF));
    let write = |groups: &[u16]| groups.iter().map(|g| format!("{g:x}")).collect::<Vec<_>>().join(":");
    if embeds_v4 {
        let [.., a, b, c, d] = address.octets();
        let prefix = if best.len() == 5 { "::ffff:" } else { "::" };
        return format!("{prefix}{}", Ipv4Addr::new(a, b, c, d));
    }
    if best.is_empty() {
        return write(&groups);
    }
    format!("{}::{}", write(&groups[..best.start]), write(&groups[best.end..]))
}

fn is_ipv4(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::Int(i64::from(parse_ipv4(text(&args[0])).is_some())))
}

fn is_ipv6(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::Int(i64::from(parse_ipv6(text(&args[0])).is_some())))
}

/// Tests whether an IPv6 address consists of `prefix` followed by an IPv4 address.
fn embeds_ipv4(scope: &CallContext<'_>, args: &[Datum], prefix: [u8; 12]) -> Result<Datum> {
    if args[0].is_null() {
        return Ok(Datum::Null);
    }
    let address = bytes(&args[0]);
    let is_address = scope.arg_type(0).is_binary_string() && address.len() == 16;
    Ok(Datum::bool(is_address && address.starts_with(&prefix)))
}

fn is_ipv4_compat(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    // `::` and `::1` are not IPv4-compatible addresses.
    let is_reserved = bytes(&args[0]).get(12..).is_some_and(|last| last[..3] == [0; 3] && last[3] < 2);
    Ok(match embeds_ipv4(scope, args, [0; 12])? {
        Datum::Int(1) if is_reserved => Datum::Int(0),
        other => other,
    })
}

fn is_ipv4_mapped(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    embeds_ipv4(scope, args, [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xFF, 0xFF])
}
