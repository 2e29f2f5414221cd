//! Encryption of RocksDB's files, through the environment in `encrypted_env.cc`.
//!
//! A file starts with a prefix: a magic string, the id of the directory's key, and three copies of the salt
//! from which the file's key is derived. The rest is AES-256-CTR, at the offsets of the whole file. Links and
//! renames therefore need no registry. Reading uses only the majority of the salts, so a flipped bit in the
//! prefix loses nothing, and RocksDB's checksums find all other damage.
#![allow(unsafe_code)]

use std::ffi::c_void;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use librocksdb_sys as ffi;
use rocksdb::{Env, InfoLogger, LogLevel, Options};
use rutile_encryption::{DataKey, Salt, StreamCipher, new_salt};

const MAGIC: &[u8; 8] = b"RUTILE\0\x01";
const SALT_BYTES: usize = size_of::<Salt>();
/// The magic string and the key's id precede the salts.
const SALTS_OFFSET: usize = MAGIC.len() + 16;
pub(super) const PREFIX_BYTES: usize = SALTS_OFFSET + 3 * SALT_BYTES;

type Prefix = [u8; PREFIX_BYTES];

fn new_prefix(key: &DataKey) -> Prefix {
    let prefix = [&MAGIC[..], key.id().as_bytes(), &new_salt().repeat(3)[..]].concat();
    prefix.try_into().expect("an id has 16 characters")
}

fn cipher(key: &DataKey, prefix: &Prefix) -> StreamCipher {
    key.file_cipher(&std::array::from_fn(|i| {
        let [a, b, c] = [0_usize, 1, 2].map(|copy| prefix[SALTS_OFFSET + copy * SALT_BYTES + i]);
        (a & b) | (c & (a | b))
    }))
}

fn read_prefix(path: &Path) -> io::Result<Prefix> {
    let mut prefix = [0; PREFIX_BYTES];
    File::open(path)?.read_exact(&mut prefix).map(|()| prefix)
}

/// Returns the id of the key that encrypts a file, or `None` if it is unencrypted.
///
/// # Errors
///
/// Fails if the file cannot be read.
pub fn file_key_id(path: &Path) -> io::Result<Option<String>> {
    match read_prefix(path) {
        Ok(prefix) => {
            Ok(prefix[..SALTS_OFFSET].strip_prefix(MAGIC).map(|id| String::from_utf8_lossy(id).into_owned()))
        }
        Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        Err(e) => Err(e),
    }
}

/// Durably writes `contents` to a new file, in the form in which RocksDB reads it with `key`.
///
/// # Errors
///
/// Fails if the contents cannot be read or the file cannot be written.
pub fn write_file(path: &Path, key: Option<&DataKey>, mut contents: impl Read) -> io::Result<()> {
    const CHUNK_BYTES: u64 = 1 << 20;

    let mut file = File::create(path)?;
    let Some(key) = key else { return io::copy(&mut contents, &mut file).and_then(|_| file.sync_all()) };
    let prefix = new_prefix(key);
    file.write_all(&prefix)?;
    let cipher = cipher(key, &prefix);
    let mut offset = PREFIX_BYTES as u64;
    let mut chunk = Vec::new();
    while contents.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk)? > 0 {
        cipher.apply(offset, &mut chunk);
        file.write_all(&chunk)?;
        offset += chunk.len() as u64;
        chunk.clear();
    }
    file.sync_all()
}

/// Returns the contents of a small file of RocksDB.
pub(super) fn read_file(path: &Path, key: Option<&DataKey>) -> io::Result<Vec<u8>> {
    let mut bytes = std::fs::read(path)?;
    let Some(key) = key else { return Ok(bytes) };
    let (prefix, contents) =
        bytes.split_first_chunk_mut::<PREFIX_BYTES>().ok_or(io::ErrorKind::UnexpectedEof)?;
    cipher(key, prefix).apply(PREFIX_BYTES as u64, contents);
    Ok(contents.to_vec())
}

/// Durably appends to a file of RocksDB what `bytes` returns for the present size of its contents.
pub(super) fn append_to_file(
    path: &Path,
    key: Option<&DataKey>,
    bytes: impl FnOnce(usize) -> Vec<u8>,
) -> io::Result<()> {
    let mut file = File::options().append(true).open(path)?;
    let cipher = key.map(|key| read_prefix(path).map(|prefix| cipher(key, &prefix))).transpose()?;
    let end = file.metadata()?.len();
    let mut bytes = bytes(end as usize - cipher.as_ref().map_or(0, |_| PREFIX_BYTES));
    if let Some(cipher) = cipher {
        cipher.apply(end, &mut bytes);
    }
    file.write_all(&bytes)?;
    file.sync_all()
}

/// Makes RocksDB encrypt with `key`, if there is one. It then writes no `LOG`, which bypasses the environment
/// and shows keys.
pub(super) fn configure(options: &mut Options, key: Option<&DataKey>) {
    let Some(key) = key else { return };
    let callbacks = Callbacks {
        prefix_bytes: PREFIX_BYTES,
        fill_prefix,
        new_cipher,
        apply,
        drop_cipher: drop_box::<StreamCipher>,
        drop_key: drop_box::<DataKey>,
    };
    let key = Box::into_raw(Box::new(key.clone())).cast();
    // SAFETY: the function copies the callbacks, takes ownership of the key, and returns a new environment.
    options.set_env(&unsafe { Env::from_raw(rutile_encrypted_env(&raw const callbacks, key)) });
    options.set_info_logger(InfoLogger::new_callback_logger(LogLevel::Header, |_, _| {}));
}

/// Mirrors `RutileCallbacks` in `encrypted_env.cc`. A key is a boxed [`DataKey`], and a cipher a boxed
/// [`StreamCipher`]. Several threads may use either at once. A panic in a callback aborts the process.
#[repr(C)]
struct Callbacks {
    prefix_bytes: usize,
    fill_prefix: unsafe extern "C" fn(*const c_void, *mut u8),
    new_cipher: unsafe extern "C" fn(*const c_void, *const u8) -> *mut c_void,
    apply: unsafe extern "C" fn(*const c_void, u64, *mut u8, usize),
    drop_cipher: unsafe extern "C" fn(*mut c_void),
    drop_key: unsafe extern "C" fn(*mut c_void),
}

unsafe extern "C" {
    fn rutile_encrypted_env(callbacks: *const Callbacks, key: *mut c_void) -> *mut ffi::rocksdb_env_t;
}

unsafe extern "C" fn fill_prefix(key: *const c_void, prefix: *mut u8) {
    // SAFETY: the caller owns the key, and has checked the length of the prefix.
    unsafe { prefix.cast::<Prefix>().write(new_prefix(&*key.cast::<DataKey>())) }
}

unsafe extern "C" fn new_cipher(key: *const c_void, prefix: *const u8) -> *mut c_void {
    // SAFETY: as above.
    let (key, prefix) = unsafe { (&*key.cast::<DataKey>(), &*prefix.cast::<Prefix>()) };
    Box::into_raw(Box::new(cipher(key, prefix))).cast()
}

unsafe extern "C" fn apply(cipher: *const c_void, offset: u64, data: *mut u8, size: usize) {
    // SAFETY: the caller owns the cipher, and passes a buffer that is not empty and that nothing else uses.
    unsafe { (*cipher.cast::<StreamCipher>()).apply(offset, std::slice::from_raw_parts_mut(data, size)) }
}

unsafe extern "C" fn drop_box<T>(boxed: *mut c_void) {
    // SAFETY: the caller gives up a pointer that `Box::<T>::into_raw` has returned.
    drop(unsafe { Box::from_raw(boxed.cast::<T>()) });
}
