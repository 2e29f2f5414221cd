//! Finds the function at an address of this process, in the ELF symbol tables of its executable and
//! libraries.
//!
//! Debug information is not used. The release build has none, and that of a distributed executable names a
//! function without its module, for example `{async_fn#0}`.

use std::collections::HashMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The executable that is running, even if an upgrade has replaced its file.
const EXECUTABLE: &str = "/proc/self/exe";
/// Longer names are cut off before they are demangled.
const NAME_BYTES_MAX: usize = 4096;

// From the System V ABI, for 64-bit little-endian files.
const ELF_MAGIC: &[u8] = b"\x7fELF\x02\x01";
const FILE_HEADER_BYTES: u64 = 64;
const PROGRAM_HEADER_BYTES: usize = 56;
const SECTION_HEADER_BYTES: usize = 64;
const SYMBOL_BYTES: usize = 24;
const PT_LOAD: u64 = 1;
const SHT_SYMTAB: u64 = 2;
const SHT_DYNSYM: u64 = 11;
const STT_FUNC: u8 = 2;

/// The function names of this process. Dropping it frees all that it has loaded.
pub(crate) struct Symbols {
    mappings: Vec<Mapping>,
    /// The files that have been read. An unreadable file is `None`.
    tables: HashMap<PathBuf, Option<SymbolTable>>,
    /// The addresses that have been looked up.
    names: HashMap<usize, Arc<str>>,
}

/// A range of executable memory.
struct Mapping {
    addresses: Range<u64>,
    file_offset: u64,
    /// A file, or a name such as `[vdso]`. It is empty for generated code.
    path: PathBuf,
}

impl Mapping {
    /// Parses a line of `/proc/self/maps`. Returns `None` unless the memory is executable.
    fn parse(line: &str) -> Option<Mapping> {
        let [addresses, permissions, offset, _device, _inode, path] =
            line.splitn(6, ' ').collect::<Vec<_>>()[..]
        else {
            return None;
        };
        let (start, end) = addresses.split_once('-').filter(|_| permissions.contains('x'))?;
        let hex = |text| u64::from_str_radix(text, 16).ok();
        Some(Mapping {
            addresses: hex(start)?..hex(end)?,
            file_offset: hex(offset)?,
            path: path.trim().into(),
        })
    }
}

impl Symbols {
    /// Reads the memory map. The symbol table of a file is read when it is first needed.
    pub(crate) fn of_process() -> std::io::Result<Symbols> {
        let maps = std::fs::read("/proc/self/maps")?;
        let mappings = String::from_utf8_lossy(&maps).lines().filter_map(Mapping::parse).collect();
        let executable = (std::fs::read_link(EXECUTABLE)?, SymbolTable::read(Path::new(EXECUTABLE)));
        Ok(Symbols { mappings, tables: HashMap::from([executable]), names: HashMap::new() })
    }

    /// Returns the name of the function at an address, or else that of its file, such as `[libc.so.6]`.
    pub(crate) fn name(&mut self, address: usize) -> Arc<str> {
        if let Some(name) = self.names.get(&address) {
            return Arc::clone(name);
        }
        let name = self.look_up(address as u64).map_or_else(|| Arc::from("[unknown]"), Arc::from);
        self.names.insert(address, Arc::clone(&name));
        name
    }

    fn look_up(&mut self, address: u64) -> Option<String> {
        let mapping = self.mappings.iter().find(|mapping| mapping.addresses.contains(&address))?;
        let table =
            self.tables.entry(mapping.path.clone()).or_insert_with(|| SymbolTable::read(&mapping.path));
        let file_offset = address - mapping.addresses.start + mapping.file_offset;
        table.as_ref().and_then(|table| table.name(file_offset)).or_else(|| {
            Some(format!("[{}]", mapping.path.file_name()?.to_string_lossy().trim_matches(['[', ']'])))
        })
    }
}

/// The functions of one ELF file.
struct SymbolTable {
    file: File,
    /// Sorted by position.
    functions: Vec<Function>,
}

struct Function {
    /// The position of the code in the file.
    code: Range<u64>,
    /// The position of the mangled name in the file.
    name_offset: u64,
}

/// Returns a little-endian field of an ELF structure.
fn field(structure: &[u8], bytes: Range<usize>) -> u64 {
    structure[bytes].iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

impl SymbolTable {
    /// Reads the full symbol table, or the exported symbols of a stripped file.
    fn read(path: &Path) -> Option<SymbolTable> {
        let file = File::open(path).ok()?;
        let file_bytes = file.metadata().ok()?.len();
        let read = |offset: u64, size_bytes: u64| {
            let mut bytes = (size_bytes <= file_bytes).then(|| vec![0; size_bytes as usize])?;
            file.read_exact_at(&mut bytes, offset).ok().map(|()| bytes)
        };
        let header = read(0, FILE_HEADER_BYTES).filter(|header| header.starts_with(ELF_MAGIC))?;
        let (e_phoff, e_phnum) = (field(&header, 32..40), field(&header, 56..58));
        let (e_shoff, e_shnum) = (field(&header, 40..48), field(&header, 60..62));
        let segments = read(e_phoff, e_phnum * PROGRAM_HEADER_BYTES as u64)?;
        let sections = read(e_shoff, e_shnum * SECTION_HEADER_BYTES as u64)?;
        let (segments, _) = segments.as_chunks::<PROGRAM_HEADER_BYTES>();
        let (sections, _) = sections.as_chunks::<SECTION_HEADER_BYTES>();

        let file_offset = |address: u64| {
            segments.iter().filter(|segment| field(*segment, 0..4) == PT_LOAD).find_map(|segment| {
                let p_offset = field(segment, 8..16);
                let p_vaddr = field(segment, 16..24);
                let p_filesz = field(segment, 32..40);
                address.checked_sub(p_vaddr).filter(|distance| *distance < p_filesz)?.checked_add(p_offset)
            })
        };
        let section_of_type = |sh_type| sections.iter().find(|section| field(*section, 4..8) == sh_type);
        let table = section_of_type(SHT_SYMTAB).or_else(|| section_of_type(SHT_DYNSYM))?;
        let sh_offset = field(table, 24..32);
        let sh_size = field(table, 32..40);
        let sh_link = field(table, 40..44);
        let names_offset = field(sections.get(sh_link as usize)?, 24..32);

        let mut functions = Vec::new();
        for symbol in read(sh_offset, sh_size)?.as_chunks::<SYMBOL_BYTES>().0 {
            let st_name = field(symbol, 0..4);
            let st_type = symbol[4] & 0xf;
            let st_value = field(symbol, 8..16);
            let st_size = field(symbol, 16..24);
            if st_type == STT_FUNC
                && st_size > 0
                && let Some(start) = file_offset(st_value)
            {
                let code = start..start.checked_add(st_size)?;
                functions.push(Function { code, name_offset: names_offset.checked_add(st_name)? });
            }
        }
        functions.sort_by_key(|function| function.code.start);
        Some(SymbolTable { file, functions })
    }

    /// Returns the name of the function whose code is at a position in the file.
    fn name(&self, file_offset: u64) -> Option<String> {
        let following = self.functions.partition_point(|function| function.code.start <= file_offset);
        let function = self.functions[..following].last().filter(|last| last.code.contains(&file_offset))?;
        let mut bytes = [0; NAME_BYTES_MAX];
        self.file.read_at(&mut bytes, function.name_offset).ok()?;
        bytes.split(|byte| *byte == 0).next().map(demangle)
    }
}

/// Demangles the name of a Rust or C++ function.
fn demangle(name: &[u8]) -> String {
    pprof::Symbol { name: Some(name.to_vec()), addr: None, lineno: None, filename: None }.name()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn functions_of_the_executable_and_of_libraries_are_named() {
        let mut symbols = Symbols::of_process().unwrap();
        let address = (demangle as *const ()).addr();
        assert_eq!(&*symbols.name(address + 1), "rutile_profile::symbols::demangle");
        assert_eq!(&*symbols.name(1), "[unknown]");

        let libc = symbols.mappings.iter().find(|mapping| mapping.path.ends_with("libc.so.6")).unwrap();
        let names: Vec<_> = libc.addresses.clone().step_by(64).map(|at| symbols.name(at as usize)).collect();
        assert!(names.iter().any(|name| name.contains("getaddrinfo")));
        assert!(names.iter().any(|name| &**name == "[libc.so.6]"));
    }

    #[test]
    fn cpp_names_are_demangled() {
        assert_eq!(demangle(b"_ZN7rocksdb6DBImpl5CloseEv"), "rocksdb::DBImpl::Close()");
    }
}
