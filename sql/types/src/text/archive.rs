//! Reader for embedded archives of small tables. Each entry is `name length | name | table length (4 bytes,
//! little-endian) | table`.

use super::collation::uca::varint;

/// A sequential reader of one table.
pub struct ArchiveReader {
    data: &'static [u8],
    pos: usize,
}

impl ArchiveReader {
    /// Returns a reader positioned at the named table. Panics if the table does not exist.
    pub fn find(archive: &'static [u8], name: &str) -> ArchiveReader {
        let mut reader = ArchiveReader { data: archive, pos: 0 };
        loop {
            let length = usize::from(reader.data[reader.pos]);
            let entry_name = &reader.data[reader.pos + 1..][..length];
            reader.pos += 1 + length;
            let size = u32::from(reader.u16()) | u32::from(reader.u16()) << 16;
            if entry_name == name.as_bytes() {
                return reader;
            }
            reader.pos += size as usize;
        }
    }

    /// Reads a varint.
    pub fn varint(&mut self) -> u32 {
        varint(self.data, &mut self.pos)
    }

    /// Reads a little-endian `u16`.
    pub fn u16(&mut self) -> u16 {
        self.pos += 2;
        u16::from_le_bytes([self.data[self.pos - 2], self.data[self.pos - 1]])
    }
}
