//! AES_ENCRYPT and AES_DECRYPT: `(text, key [, iv [, kdf [, salt [, info or iterations]]]])`.

use rutile_base::checkpoint::checkpoint;
use rutile_error::{Error, Result};
use rutile_types::cipher::{self, BLOCK_BYTES, Chaining, CipherMode};
use rutile_types::field_type::LENGTH_UNSPECIFIED;
use rutile_types::{Collation, Datum, FieldType};

use crate::expr::{CallContext, ScalarFunction, Volatility};
use crate::func::registry::{Arg, FunctionEntry, TypeContext};
use crate::func::string::{bytes, text};

const ARGS: &[Arg] = &[Arg::Str];
/// Maximum size of a key derivation function (KDF) option.
const OPTION_BYTES_MAX: usize = 255;
const ITERATIONS_DEFAULT: u32 = 1000;

/// Defines a cipher function. It depends on the session's `block_encryption_mode`, so it cannot be pushed
/// down.
const fn cipher(name: &'static str, scalar: crate::expr::ScalarFn) -> ScalarFunction {
    ScalarFunction::with_nulls(name, scalar).volatility(Volatility::Stable)
}

pub(crate) const ENTRIES: &[FunctionEntry] = &[
    FunctionEntry::fixed(cipher("aes_encrypt", encrypt), 2, 6, ARGS, ret_encrypted),
    FunctionEntry::fixed(cipher("aes_decrypt", decrypt), 2, 6, ARGS, ret_decrypted),
];

fn byte_length(t: &TypeContext<'_>) -> u32 {
    let ty = t.args[0].field_type();
    ty.flen.saturating_mul(ty.collation.charset().char_bytes_max())
}

fn ret_encrypted(t: &TypeContext<'_>) -> FieldType {
    let block = BLOCK_BYTES as u32;
    let length = match byte_length(t) {
        LENGTH_UNSPECIFIED => LENGTH_UNSPECIFIED,
        length if t.ctx.cipher_mode.pads() => (length / block + 1).saturating_mul(block),
        length => length,
    };
    FieldType::varchar(length, Collation::Binary)
}

fn ret_decrypted(t: &TypeContext<'_>) -> FieldType {
    FieldType::varchar(byte_length(t), Collation::Binary)
}

/// Returns an argument encoded in its own character set.
pub(crate) fn encoded_arg(scope: &CallContext<'_>, args: &[Datum], index: usize) -> Vec<u8> {
    match &args[index] {
        Datum::String(text) => scope.arg_type(index).collation.charset().encode(text).into_owned(),
        other => bytes(other).to_vec(),
    }
}

fn kdf_option(scope: &CallContext<'_>, args: &[Datum], index: usize) -> Result<Vec<u8>> {
    let Some(value) = args.get(index) else { return Ok(Vec::new()) };
    let option = encoded_arg(scope, args, index);
    if value.is_null() || option.len() > OPTION_BYTES_MAX {
        return Err(Error::InvalidKdfOptionSize);
    }
    Ok(option)
}

/// Derives the encryption key from the key and KDF arguments.
fn derive_key(scope: &CallContext<'_>, args: &[Datum], length: usize) -> Result<Vec<u8>> {
    let key = encoded_arg(scope, args, 1);
    if args.len() < 4 {
        if key.len() > length {
            scope.ctx.warn(&Error::AesKeyTooLong { length });
        }
        return Ok(cipher::folded_key(&key, length));
    }
    let method = kdf_option(scope, args, 3)?;
    let salt = kdf_option(scope, args, 4)?;
    let extra = kdf_option(scope, args, 5)?;
    match &method[..] {
        b"hkdf" => Ok(cipher::hkdf(&key, &salt, &extra, length)),
        b"pbkdf2_hmac" => {
            let iterations = match args.get(5) {
                None => Some(ITERATIONS_DEFAULT),
                Some(value) => text(value).trim().parse().ok().filter(|count| (1000..=65535).contains(count)),
            };
            let Some(iterations) = iterations else {
                return Err(Error::InvalidKdfIterations);
            };
            checkpoint(iterations as usize);
            Ok(cipher::pbkdf2(&key, &salt, iterations, length))
        }
        _ => Err(Error::InvalidKdfName),
    }
}

/// Returns the initialization vector, which ECB ignores.
fn init_vector(scope: &CallContext<'_>, args: &[Datum], mode: CipherMode) -> Result<[u8; BLOCK_BYTES]> {
    let function = scope.call.func.name;
    if mode.chaining == Chaining::Ecb {
        if args.len() == 3 {
            scope.ctx.warn(&Error::InitVectorIgnored);
        }
        return Ok([0; BLOCK_BYTES]);
    }
    if args.len() < 3 {
        return Err(Error::WrongParamCount { function: function.to_owned() });
    }
    let iv_arg = encoded_arg(scope, args, 2);
    let iv = iv_arg.get(..BLOCK_BYTES).and_then(|vector| vector.try_into().ok());
    iv.ok_or(Error::InitVectorTooShort { function, bytes_min: BLOCK_BYTES })
}

fn encrypt(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let mode = scope.ctx.cipher_mode;
    let iv = init_vector(scope, args, mode)?;
    if args[..2].iter().any(Datum::is_null) {
        return Ok(Datum::Null);
    }
    let key = derive_key(scope, args, mode.key_bytes)?;
    Ok(Datum::Bytes(cipher::encrypt(mode, &key, iv, &encoded_arg(scope, args, 0))))
}

fn decrypt(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let mode = scope.ctx.cipher_mode;
    let iv = init_vector(scope, args, mode)?;
    if args[..2].iter().any(Datum::is_null) {
        return Ok(Datum::Null);
    }
    let key = derive_key(scope, args, mode.key_bytes)?;
    Ok(cipher::decrypt(mode, &key, iv, &encoded_arg(scope, args, 0)).into())
}
