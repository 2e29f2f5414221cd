//! Character sets: their repertoires and encodings.

pub(crate) mod codec;

use std::borrow::Cow;

use rutile_error::{Error, Result};
use smallvec::SmallVec;

use super::collation::Collation;

macro_rules! charsets {
    ($($variant:ident = $name:literal, $description:literal, $char_bytes_max:literal, $default:ident, $bin:ident;)*) => {
        /// A character set. Text in every set except `Binary` is held as UTF-8; the set determines the
        /// allowed characters and the external encoding.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub enum Charset { $(#[doc = $description] $variant,)* }

        impl Charset {
            /// Every character set.
            pub const ALL: &'static [Charset] = &[$(Charset::$variant,)*];
        }

        static INFO: &[CharsetInfo] = &[$(CharsetInfo {
            name: $name,
            description: $description,
            char_bytes_max: $char_bytes_max,
            default_collation: Collation::$default,
            bin_collation: Collation::$bin,
        },)*];
    };
}

struct CharsetInfo {
    name: &'static str,
    description: &'static str,
    char_bytes_max: u8,
    default_collation: Collation,
    bin_collation: Collation,
}

charsets! {
    Utf8mb4 = "utf8mb4", "UTF-8 Unicode", 4, Utf8mb4_0900AiCi, Utf8mb4Bin;
    Utf8mb3 = "utf8mb3", "UTF-8 Unicode", 3, Utf8mb3GeneralCi, Utf8mb3Bin;
    Latin1 = "latin1", "cp1252 West European", 1, Latin1SwedishCi, Latin1Bin;
    Ascii = "ascii", "US ASCII", 1, AsciiGeneralCi, AsciiBin;
    Binary = "binary", "Binary pseudo charset", 1, Binary, Binary;
    Armscii8 = "armscii8", "ARMSCII-8 Armenian", 1, Armscii8GeneralCi, Armscii8Bin;
    Big5 = "big5", "Big5 Traditional Chinese", 2, Big5ChineseCi, Big5Bin;
    Cp1250 = "cp1250", "Windows Central European", 1, Cp1250GeneralCi, Cp1250Bin;
    Cp1251 = "cp1251", "Windows Cyrillic", 1, Cp1251GeneralCi, Cp1251Bin;
    Cp1256 = "cp1256", "Windows Arabic", 1, Cp1256GeneralCi, Cp1256Bin;
    Cp1257 = "cp1257", "Windows Baltic", 1, Cp1257GeneralCi, Cp1257Bin;
    Cp850 = "cp850", "DOS West European", 1, Cp850GeneralCi, Cp850Bin;
    Cp852 = "cp852", "DOS Central European", 1, Cp852GeneralCi, Cp852Bin;
    Cp866 = "cp866", "DOS Russian", 1, Cp866GeneralCi, Cp866Bin;
    Cp932 = "cp932", "SJIS for Windows Japanese", 2, Cp932JapaneseCi, Cp932Bin;
    Dec8 = "dec8", "DEC West European", 1, Dec8SwedishCi, Dec8Bin;
    Eucjpms = "eucjpms", "UJIS for Windows Japanese", 3, EucjpmsJapaneseCi, EucjpmsBin;
    Euckr = "euckr", "EUC-KR Korean", 2, EuckrKoreanCi, EuckrBin;
    Gb18030 = "gb18030", "China National Standard GB18030", 4, Gb18030ChineseCi, Gb18030Bin;
    Gb2312 = "gb2312", "GB2312 Simplified Chinese", 2, Gb2312ChineseCi, Gb2312Bin;
    Gbk = "gbk", "GBK Simplified Chinese", 2, GbkChineseCi, GbkBin;
    Geostd8 = "geostd8", "GEOSTD8 Georgian", 1, Geostd8GeneralCi, Geostd8Bin;
    Greek = "greek", "ISO 8859-7 Greek", 1, GreekGeneralCi, GreekBin;
    Hebrew = "hebrew", "ISO 8859-8 Hebrew", 1, HebrewGeneralCi, HebrewBin;
    Hp8 = "hp8", "HP West European", 1, Hp8EnglishCi, Hp8Bin;
    Keybcs2 = "keybcs2", "DOS Kamenicky Czech-Slovak", 1, Keybcs2GeneralCi, Keybcs2Bin;
    Koi8r = "koi8r", "KOI8-R Relcom Russian", 1, Koi8rGeneralCi, Koi8rBin;
    Koi8u = "koi8u", "KOI8-U Ukrainian", 1, Koi8uGeneralCi, Koi8uBin;
    Latin2 = "latin2", "ISO 8859-2 Central European", 1, Latin2GeneralCi, Latin2Bin;
    Latin5 = "latin5", "ISO 8859-9 Turkish", 1, Latin5TurkishCi, Latin5Bin;
    Latin7 = "latin7", "ISO 8859-13 Baltic", 1, Latin7GeneralCi, Latin7Bin;
    Macce = "macce", "Mac Central European", 1, MacceGeneralCi, MacceBin;
    Macroman = "macroman", "Mac West European", 1, MacromanGeneralCi, MacromanBin;
    Sjis = "sjis", "Shift-JIS Japanese", 2, SjisJapaneseCi, SjisBin;
    Swe7 = "swe7", "7bit Swedish", 1, Swe7SwedishCi, Swe7Bin;
    Tis620 = "tis620", "TIS620 Thai", 1, Tis620ThaiCi, Tis620Bin;
    Ucs2 = "ucs2", "UCS-2 Unicode", 2, Ucs2GeneralCi, Ucs2Bin;
    Ujis = "ujis", "EUC-JP Japanese", 3, UjisJapaneseCi, UjisBin;
    Utf16 = "utf16", "UTF-16 Unicode", 4, Utf16GeneralCi, Utf16Bin;
    Utf16le = "utf16le", "UTF-16LE Unicode", 4, Utf16leGeneralCi, Utf16leBin;
    Utf32 = "utf32", "UTF-32 Unicode", 4, Utf32GeneralCi, Utf32Bin;
}

impl Charset {
    #[inline]
    fn info(self) -> &'static CharsetInfo {
        &INFO[self as usize]
    }

    /// Finds a character set by name, case-insensitively.
    ///
    /// # Errors
    ///
    /// Returns `UnknownCharset` if there is none.
    pub fn from_name(name: &str) -> Result<Charset> {
        if name.eq_ignore_ascii_case("utf8") {
            return Ok(Charset::Utf8mb3);
        }
        let charset = Charset::ALL.iter().copied().find(|c| c.name().eq_ignore_ascii_case(name));
        charset.ok_or_else(|| Error::UnknownCharset { charset: name.to_string() })
    }

    #[must_use]
    pub fn name(self) -> &'static str {
        self.info().name
    }

    /// Returns the description shown by SHOW CHARACTER SET.
    #[must_use]
    pub fn description(self) -> &'static str {
        self.info().description
    }

    #[must_use]
    pub fn default_collation(self) -> Collation {
        self.info().default_collation
    }

    /// Returns the default collation where `default_collation_for_utf8mb4` applies and has the value
    /// `utf8mb4`.
    #[must_use]
    pub fn default_collation_with(self, utf8mb4: Collation) -> Collation {
        if self == Charset::Utf8mb4 { utf8mb4 } else { self.default_collation() }
    }

    /// Returns the `_bin` collation.
    #[must_use]
    pub fn bin_collation(self) -> Collation {
        self.info().bin_collation
    }

    /// Returns the maximum number of bytes per character.
    #[inline]
    #[must_use]
    pub fn char_bytes_max(self) -> u32 {
        u32::from(self.info().char_bytes_max)
    }

    /// Returns the minimum number of bytes per character.
    #[must_use]
    pub fn char_bytes_min(self) -> usize {
        match self {
            Charset::Ucs2 | Charset::Utf16 | Charset::Utf16le => 2,
            Charset::Utf32 => 4,
            _ => 1,
        }
    }

    /// Returns how many leading bytes a scanner must consume as a unit, because one of them could be mistaken
    /// for an ASCII character. Otherwise bytes can be scanned individually.
    #[must_use]
    pub fn scan_unit_len(self, bytes: &[u8]) -> usize {
        let min_len = self.char_bytes_min();
        let hides_ascii = min_len == 1 && self.char_bytes_max() > 1 && !self.is_utf8();
        match bytes {
            [first, second, ..]
                if hides_ascii
                    && !first.is_ascii()
                    && self.decode(&[*first]).is_none()
                    && self.decode(&[*first, *second]).is_some() =>
            {
                2
            }
            _ => min_len.min(bytes.len()),
        }
    }

    /// Returns true if the external encoding equals the internal UTF-8 representation.
    #[inline]
    #[must_use]
    pub fn is_utf8(self) -> bool {
        matches!(self, Charset::Utf8mb4 | Charset::Utf8mb3 | Charset::Binary)
    }

    /// Returns true for the Unicode encodings.
    #[inline]
    #[must_use]
    pub fn is_unicode(self) -> bool {
        use Charset as C;
        matches!(self, C::Utf8mb4 | C::Utf8mb3 | C::Ucs2 | C::Utf16 | C::Utf16le | C::Utf32)
    }

    /// Returns true if ASCII characters are encoded as the same single bytes.
    #[inline]
    #[must_use]
    pub fn is_ascii_compatible(self) -> bool {
        // Shift-JIS has a yen sign in place of the backslash.
        self.char_bytes_min() == 1 && !matches!(self, Charset::Swe7 | Charset::Sjis)
    }

    /// Returns true if the character set can represent `c`.
    #[inline]
    #[must_use]
    pub fn can_encode(self, c: char) -> bool {
        match self {
            Charset::Utf8mb4 | Charset::Binary | Charset::Utf16 | Charset::Utf16le | Charset::Utf32 => true,
            Charset::Utf8mb3 | Charset::Ucs2 => (c as u32) < 0x10000,
            Charset::Latin1 => latin1_byte(c).is_some(),
            Charset::Ascii => c.is_ascii(),
            _ => (c.is_ascii() && self.is_ascii_compatible()) || codec::for_charset(self).encode(c).is_some(),
        }
    }

    /// Returns the byte offset of the first character of `text` that the character set cannot represent.
    #[inline]
    #[must_use]
    pub fn find_unencodable(self, text: &str) -> Option<usize> {
        if text.is_ascii() && self.is_ascii_compatible() {
            return None;
        }
        text.find(|c| !self.can_encode(c))
    }

    /// Returns the bytes that a client with this character set has sent for a string of a statement. A string
    /// that is invalid in it has been kept as UTF-8.
    #[must_use]
    pub fn sent_bytes(self, text: &str) -> Cow<'_, [u8]> {
        if text.chars().all(|c| self.can_encode(c)) {
            self.encode(text)
        } else {
            Cow::Borrowed(text.as_bytes())
        }
    }

    /// Encodes `text` in this character set. Unrepresentable characters become `?`.
    #[must_use]
    pub fn encode(self, text: &str) -> Cow<'_, [u8]> {
        match self {
            Charset::Utf8mb4 | Charset::Binary => Cow::Borrowed(text.as_bytes()),
            _ if text.is_ascii() && self.is_ascii_compatible() => Cow::Borrowed(text.as_bytes()),
            _ => {
                let mut out = Vec::with_capacity(text.len() * self.char_bytes_min());
                text.chars().for_each(|c| self.encode_char(c, &mut out));
                Cow::Owned(out)
            }
        }
    }

    /// Appends the encoding of one character.
    pub fn encode_char(self, c: char, out: &mut impl Extend<u8>) {
        let code = c as u32;
        let utf8 = |c: char| c.encode_utf8(&mut [0; 4]).bytes().collect::<SmallVec<u8, 4>>();
        match self {
            _ if c.is_ascii() && self.is_ascii_compatible() => out.extend([c as u8]),
            Charset::Utf8mb4 | Charset::Binary => out.extend(utf8(c)),
            Charset::Utf8mb3 if code < 0x10000 => out.extend(utf8(c)),
            Charset::Latin1 => out.extend([latin1_byte(c).unwrap_or(b'?')]),
            Charset::Utf8mb3 | Charset::Ascii => out.extend(*b"?"),
            Charset::Ucs2 => out.extend(u16::try_from(code).unwrap_or(u16::from(b'?')).to_be_bytes()),
            Charset::Utf16 => {
                c.encode_utf16(&mut [0; 2]).iter().for_each(|unit| out.extend(unit.to_be_bytes()))
            }
            Charset::Utf16le => {
                c.encode_utf16(&mut [0; 2]).iter().for_each(|unit| out.extend(unit.to_le_bytes()))
            }
            Charset::Utf32 => out.extend(code.to_be_bytes()),
            _ => match codec::for_charset(self).encode(c) {
                Some(bytes) => out.extend(bytes),
                None => out.extend(*b"?"),
            },
        }
    }

    /// Decodes `bytes` from this character set. Returns `None` if they are invalid.
    #[must_use]
    pub fn decode(self, bytes: &[u8]) -> Option<Cow<'_, str>> {
        match self {
            Charset::Utf8mb4 | Charset::Binary => std::str::from_utf8(bytes).ok().map(Cow::Borrowed),
            Charset::Utf8mb3 => {
                let text = std::str::from_utf8(bytes).ok()?;
                text.bytes().all(|b| b < 0xF0).then_some(Cow::Borrowed(text))
            }
            _ if self.char_bytes_min() > 1 => self.decode_wide(bytes).map(Cow::Owned),
            _ if bytes.is_ascii() && self != Charset::Swe7 => {
                std::str::from_utf8(bytes).ok().map(Cow::Borrowed)
            }
            Charset::Latin1 => Some(Cow::Owned(bytes.iter().map(|b| latin1_char(*b)).collect())),
            Charset::Ascii => None,
            _ => codec::for_charset(self).decode(bytes).map(Cow::Owned),
        }
    }

    /// Decodes a character set with 2- or 4-byte code units. Short input is left-padded with zeros.
    fn decode_wide(self, bytes: &[u8]) -> Option<String> {
        let missing = bytes.len().next_multiple_of(self.char_bytes_min()) - bytes.len();
        let padded = if missing == 0 {
            Cow::Borrowed(bytes)
        } else {
            Cow::Owned([&[0; 4][..missing], bytes].concat())
        };
        let units = |read: fn([u8; 2]) -> u16| padded.as_chunks::<2>().0.iter().map(move |b| read(*b));
        match self {
            Charset::Utf32 => {
                let codes = padded.as_chunks::<4>().0.iter().map(|b| u32::from_be_bytes(*b));
                codes.map(char::from_u32).collect()
            }
            Charset::Ucs2 => units(u16::from_be_bytes).map(|unit| char::from_u32(u32::from(unit))).collect(),
            Charset::Utf16le => char::decode_utf16(units(u16::from_le_bytes)).collect::<Result<_, _>>().ok(),
            _ => char::decode_utf16(units(u16::from_be_bytes)).collect::<Result<_, _>>().ok(),
        }
    }
}

/// Formats the first bytes of a value for an error message.
#[must_use]
pub fn printable(bytes: &[u8]) -> String {
    let escaped = bytes.iter().take(6).map(|byte| match *byte {
        0x20..=0x7E => char::from(*byte).to_string(),
        _ => format!("\\x{byte:02X}"),
    });
    escaped.collect::<String>() + if bytes.len() > 6 { "..." } else { "" }
}

/// Bytes 0x80 to 0x9F of MySQL's latin1, which is cp1252 with its five unassigned bytes mapped to control
/// characters.
const CP1252_80: [char; 32] = [
    '\u{20AC}', '\u{81}', '\u{201A}', '\u{192}', '\u{201E}', '\u{2026}', '\u{2020}', '\u{2021}', '\u{2C6}',
    '\u{2030}', '\u{160}', '\u{2039}', '\u{152}', '\u{8D}', '\u{17D}', '\u{8F}', '\u{90}', '\u{2018}',
    '\u{2019}', '\u{201C}', '\u{201D}', '\u{2022}', '\u{2013}', '\u{2014}', '\u{2DC}', '\u{2122}', '\u{161}',
    '\u{203A}', '\u{153}', '\u{9D}', '\u{17E}', '\u{178}',
];

/// Decodes a latin1 byte.
#[must_use]
pub fn latin1_char(byte: u8) -> char {
    if (0x80..0xA0).contains(&byte) { CP1252_80[usize::from(byte - 0x80)] } else { char::from(byte) }
}

/// Encodes a character as latin1.
#[must_use]
pub fn latin1_byte(c: char) -> Option<u8> {
    match c as u32 {
        0..=0x7F | 0xA0..=0xFF => Some(c as u32 as u8),
        _ => CP1252_80.iter().position(|x| *x == c).map(|i| i as u8 + 0x80),
    }
}
