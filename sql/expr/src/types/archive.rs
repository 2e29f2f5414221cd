//! Small tables in one file: a list of `length of the name | name | length of the table (4 bytes, little-endian) | table`.

use super::collation::uca::varint;

/// Reads a table from its beginning.
pub struct Reader {
    data: &'static [u8],
    at: usize,
}

impl Reader {
    /// A table that must be there.
    pub fn find(archive: &'static [u8], name: &str) -> Reader {
        let mut reader = Reader { data: archive, at: 0 };
        loop {
            let length = usize::from(reader.data[reader.at]);
            let found = &reader.data[reader.at + 1..][..length];
            reader.at += 1 + length;
            let size = u32::from(reader.u16()) | u32::from(reader.u16()) << 16;
            if found == name.as_bytes() {
                return reader;
            }
            reader.at += size as usize;
        }
    }

    pub fn varint(&mut self) -> u32 {
        varint(self.data, &mut self.at)
    }

    /// Two bytes, little-endian.
    pub fn u16(&mut self) -> u16 {
        self.at += 2;
        u16::from_le_bytes([self.data[self.at - 2], self.data[self.at - 1]])
    }
}
