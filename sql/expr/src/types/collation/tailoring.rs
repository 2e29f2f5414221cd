//! What single languages change of the common weights.
//!
//! `weights/tailorings.bin` is an archive (`archive.rs`) of changes:
//! - for each of three levels a `varint` count of ranges of weights that stand elsewhere: `first | last | new first | weight put before it or 0`,
//!   two bytes each;
//! - the weight before that of a plain character (2 bytes), or 0;
//! - a count of characters: `varint(distance from the last one << 1 | plain)`, and a plain one's primary weight (2 bytes) or another's weights;
//! - a count of contractions, characters that are weighed together: `varint` length, characters, weights.
//!
//! Weights are written as in `uca.rs`: counts per level in two bytes, then varints. `scripts/collations.py` writes the file.

use std::sync::OnceLock;

use smallvec::{SmallVec, smallvec};

use super::uca::{COMMON_CODES, Table, next_char};
use crate::types::archive::Reader;
use crate::types::charset::Charset;

static ARCHIVE: &[u8] = include_bytes!("../weights/tailorings.bin");

const LEVELS: usize = 3;

/// The order of one language: a common table with changes, which are read when they are first needed.
#[derive(Debug)]
pub struct Tailoring {
    name: &'static str,
    /// What it changes.
    pub base: Table,
    /// How many levels decide.
    pub levels: usize,
    changes: OnceLock<Changes>,
    common: OnceLock<Common>,
}

/// What is computed beforehand for texts of common characters.
#[derive(Debug)]
pub struct Common {
    /// Primary weights; 0 where there is none, and where a contraction may begin.
    pub weights: [u16; COMMON_CODES],
    /// Do ASCII characters have one weight at most, whatever follows them?
    pub is_simple: bool,
}

#[derive(Debug)]
struct Changes {
    moved: [Vec<Moved>; LEVELS],
    /// By code point.
    chars: Vec<(u32, Weights)>,
    /// By characters.
    contractions: Vec<(SmallVec<[u32; 4]>, Weights)>,
}

/// Weights from `first` to `last` begin at `to`, each after `before` if that is not 0.
#[derive(Debug)]
struct Moved {
    first: u16,
    last: u16,
    to: u16,
    before: u16,
}

/// Weights of all levels in a row, and where levels end.
#[derive(Debug)]
pub struct Weights {
    all: SmallVec<[u16; 4]>,
    ends: [u8; LEVELS],
}

impl Weights {
    pub fn level(&self, level: usize) -> &[u16] {
        let start = if level == 0 { 0 } else { usize::from(self.ends[level - 1]) };
        &self.all[start..usize::from(self.ends[level])]
    }
}

fn weights(reader: &mut Reader) -> Weights {
    let [counts, third] = reader.u16().to_le_bytes();
    let first = counts & 15;
    let second = first + (counts >> 4);
    let ends = [first, second, second + third];
    Weights { all: (0..ends[2]).map(|_| reader.varint() as u16).collect(), ends }
}

fn moved(reader: &mut Reader) -> Vec<Moved> {
    let count = reader.varint();
    let one = |_| Moved { first: reader.u16(), last: reader.u16(), to: reader.u16(), before: reader.u16() };
    (0..count).map(one).collect()
}

fn changes(reader: &mut Reader) -> Changes {
    let moved = [moved(reader), moved(reader), moved(reader)];
    let before = reader.u16();
    let (mut chars, mut code) = (Vec::new(), 0);
    for _ in 0..reader.varint() {
        let head = reader.varint();
        code += head >> 1;
        // A plain character has one weight on each level, below the first those of a letter without marks in lower case.
        let is_plain = head & 1 == 1;
        let plain = |weight| match before {
            0 => Weights { all: smallvec![weight, 0x20, 2], ends: [1, 2, 3] },
            _ => Weights { all: smallvec![before, weight], ends: [2, 2, 2] },
        };
        chars.push((code, if is_plain { plain(reader.u16()) } else { weights(reader) }));
    }
    let mut contractions = Vec::new();
    for _ in 0..reader.varint() {
        let chars = (0..reader.varint()).map(|_| reader.varint()).collect();
        contractions.push((chars, weights(reader)));
    }
    Changes { moved, chars, contractions }
}

impl Tailoring {
    const fn new(name: &'static str, base: Table, levels: usize) -> Tailoring {
        Tailoring { name, base, levels, changes: OnceLock::new(), common: OnceLock::new() }
    }

    fn changes(&self) -> &Changes {
        self.changes.get_or_init(|| changes(&mut Reader::find(ARCHIVE, self.name)))
    }

    pub fn common(&self) -> &Common {
        self.common.get_or_init(|| {
            let begins = |code| self.changes().contractions.iter().any(|(chars, _)| chars[0] == code);
            let mut common = Common { weights: [0; COMMON_CODES], is_simple: !(0..128).any(begins) };
            for code in (0..COMMON_CODES as u32).filter(|code| !begins(*code)) {
                let mut found = SmallVec::<[u16; 4]>::new();
                self.char_weights(code, 0, &mut |w| found.push(w));
                match found[..] {
                    [] => {}
                    [weight] => common.weights[code as usize] = weight,
                    _ => common.is_simple &= code >= 128,
                }
            }
            common
        })
    }

    /// The weights of a character that stands alone.
    pub fn char_weights(&self, code: u32, level: usize, push: &mut dyn FnMut(u16)) {
        let changes = self.changes();
        if let Ok(at) = changes.chars.binary_search_by_key(&code, |(c, _)| *c) {
            return changes.chars[at].1.level(level).iter().for_each(|w| push(*w));
        }
        let moved = &changes.moved[level];
        if moved.is_empty() {
            return self.base.char_weights(code, level, push);
        }
        // What follows the first weight of an unlisted character is a part of its number.
        let mut is_number = false;
        self.base.char_weights(code, level, &mut |weight| {
            if is_number {
                is_number = false;
                return push(weight);
            }
            is_number = level == 0 && weight >= FIRST_IMPLICIT;
            let range = &moved[moved.partition_point(|m| m.last < weight).min(moved.len() - 1)];
            if !(range.first..=range.last).contains(&weight) {
                return push(weight);
            }
            if range.before != 0 {
                push(range.before);
            }
            push(weight - range.first + range.to);
        });
    }

    /// The longest contraction that a text begins with, and its length in bytes.
    pub fn contraction(&self, text: &[u8]) -> Option<(&Weights, usize)> {
        let all = &self.changes().contractions;
        if all.is_empty() {
            return None;
        }
        let (head, _) = next_char(text);
        let start = all.partition_point(|(chars, _)| chars[0] < head);
        let candidates = all[start..].iter().take_while(|(chars, _)| chars[0] == head);
        let matching = candidates.filter_map(|(chars, weights)| {
            let mut at = 0;
            let equal = chars.iter().all(|c| {
                let (code, length) = if at < text.len() { next_char(&text[at..]) } else { (u32::MAX, 0) };
                at += length;
                code == *c
            });
            equal.then_some((weights, at))
        });
        matching.max_by_key(|(_, length)| *length)
    }

    /// Does a longer text that begins so perhaps weigh this last character together with what follows?
    pub fn may_continue(&self, last: char) -> bool {
        self.changes().contractions.iter().any(|(chars, _)| chars[..chars.len() - 1].contains(&(last as u32)))
    }
}

/// The least first weight of characters that no table lists.
const FIRST_IMPLICIT: u16 = 0xFB00;

macro_rules! tailorings {
    ($($base:expr, $levels:literal: $($static:ident $name:literal)*;)*) => {
        $($(pub static $static: Tailoring = Tailoring::new($name, $base, $levels);)*)*
    };
}

tailorings! {
    Table::Uca400, 1:
        ICELANDIC "icelandic_ci" LATVIAN "latvian_ci" ROMANIAN "romanian_ci" SLOVENIAN "slovenian_ci" POLISH "polish_ci"
        ESTONIAN "estonian_ci" SPANISH "spanish_ci" SWEDISH "swedish_ci" TURKISH "turkish_ci" CZECH "czech_ci" DANISH "danish_ci"
        LITHUANIAN "lithuanian_ci" SLOVAK "slovak_ci" SPANISH2 "spanish2_ci" ROMAN "roman_ci" PERSIAN "persian_ci"
        ESPERANTO "esperanto_ci" HUNGARIAN "hungarian_ci" SINHALA "sinhala_ci" GERMAN2 "german2_ci" CROATIAN "croatian_ci"
        VIETNAMESE "vietnamese_ci";
    Table::Uca900AsCs, 3:
        DE_PB_0900 "de_pb_0900_as_cs" IS_0900 "is_0900_as_cs" LV_0900 "lv_0900_as_cs" RO_0900 "ro_0900_as_cs"
        SL_0900 "sl_0900_as_cs" PL_0900 "pl_0900_as_cs" ET_0900 "et_0900_as_cs" ES_0900 "es_0900_as_cs" SV_0900 "sv_0900_as_cs"
        TR_0900 "tr_0900_as_cs" CS_0900 "cs_0900_as_cs" DA_0900 "da_0900_as_cs" LT_0900 "lt_0900_as_cs" SK_0900 "sk_0900_as_cs"
        ES_TRAD_0900 "es_trad_0900_as_cs" LA_0900 "la_0900_as_cs" EO_0900 "eo_0900_as_cs" HU_0900 "hu_0900_as_cs"
        HR_0900 "hr_0900_as_cs" VI_0900 "vi_0900_as_cs" JA_0900 "ja_0900_as_cs" RU_0900 "ru_0900_as_cs" ZH_0900 "zh_0900_as_cs"
        NB_0900 "nb_0900_as_cs" NN_0900 "nn_0900_as_cs" SR_LATN_0900 "sr_latn_0900_as_cs" BS_0900 "bs_0900_as_cs"
        BG_0900 "bg_0900_as_cs" GL_0900 "gl_0900_as_cs" MN_CYRL_0900 "mn_cyrl_0900_as_cs";
    Table::Encoded(Charset::Armscii8), 1: ARMSCII8_GENERAL "armscii8_general_ci";
    Table::Encoded(Charset::Big5), 1: BIG5_CHINESE "big5_chinese_ci";
    Table::Encoded(Charset::Cp1250), 1: CP1250_GENERAL "cp1250_general_ci" CP1250_CROATIAN "cp1250_croatian_ci" CP1250_POLISH "cp1250_polish_ci";
    Table::Encoded(Charset::Cp1251), 1: CP1251_BULGARIAN "cp1251_bulgarian_ci" CP1251_UKRAINIAN "cp1251_ukrainian_ci" CP1251_GENERAL "cp1251_general_ci" CP1251_GENERAL_CS "cp1251_general_cs";
    Table::Encoded(Charset::Cp1256), 1: CP1256_GENERAL "cp1256_general_ci";
    Table::Encoded(Charset::Cp1257), 1: CP1257_LITHUANIAN "cp1257_lithuanian_ci" CP1257_GENERAL "cp1257_general_ci";
    Table::Encoded(Charset::Cp850), 1: CP850_GENERAL "cp850_general_ci";
    Table::Encoded(Charset::Cp852), 1: CP852_GENERAL "cp852_general_ci";
    Table::Encoded(Charset::Cp866), 1: CP866_GENERAL "cp866_general_ci";
    Table::Encoded(Charset::Cp932), 1: CP932_JAPANESE "cp932_japanese_ci";
    Table::Encoded(Charset::Dec8), 1: DEC8_SWEDISH "dec8_swedish_ci";
    Table::Encoded(Charset::Eucjpms), 1: EUCJPMS_JAPANESE "eucjpms_japanese_ci";
    Table::Encoded(Charset::Euckr), 1: EUCKR_KOREAN "euckr_korean_ci";
    Table::Gb18030Places, 1: GB18030_CHINESE "gb18030_chinese_ci";
    Table::Encoded(Charset::Gb2312), 1: GB2312_CHINESE "gb2312_chinese_ci";
    Table::Encoded(Charset::Gbk), 1: GBK_CHINESE "gbk_chinese_ci";
    Table::Encoded(Charset::Geostd8), 1: GEOSTD8_GENERAL "geostd8_general_ci";
    Table::Encoded(Charset::Greek), 1: GREEK_GENERAL "greek_general_ci";
    Table::Encoded(Charset::Hebrew), 1: HEBREW_GENERAL "hebrew_general_ci";
    Table::Encoded(Charset::Hp8), 1: HP8_ENGLISH "hp8_english_ci";
    Table::Encoded(Charset::Keybcs2), 1: KEYBCS2_GENERAL "keybcs2_general_ci";
    Table::Encoded(Charset::Koi8r), 1: KOI8R_GENERAL "koi8r_general_ci";
    Table::Encoded(Charset::Koi8u), 1: KOI8U_GENERAL "koi8u_general_ci";
    Table::Encoded(Charset::Latin2), 1: LATIN2_GENERAL "latin2_general_ci" LATIN2_HUNGARIAN "latin2_hungarian_ci" LATIN2_CROATIAN "latin2_croatian_ci";
    Table::Encoded(Charset::Latin5), 1: LATIN5_TURKISH "latin5_turkish_ci";
    Table::Encoded(Charset::Latin7), 1: LATIN7_ESTONIAN_CS "latin7_estonian_cs" LATIN7_GENERAL "latin7_general_ci" LATIN7_GENERAL_CS "latin7_general_cs";
    Table::Encoded(Charset::Macce), 1: MACCE_GENERAL "macce_general_ci";
    Table::Encoded(Charset::Macroman), 1: MACROMAN_GENERAL "macroman_general_ci";
    Table::Encoded(Charset::Sjis), 1: SJIS_JAPANESE "sjis_japanese_ci";
    Table::Encoded(Charset::Swe7), 1: SWE7_SWEDISH "swe7_swedish_ci";
    Table::Encoded(Charset::Ujis), 1: UJIS_JAPANESE "ujis_japanese_ci";
    Table::Encoded(Charset::Latin1), 1: LATIN1_GERMAN2 "latin1_german2_ci";
    Table::Encoded(Charset::Latin2), 4: LATIN2_CZECH "latin2_czech_cs";
    Table::Encoded(Charset::Cp1250), 2: CP1250_CZECH "cp1250_czech_cs";
    Table::General, 1: GENERAL_MYSQL500 "general_mysql500_ci" TOLOWER "tolower_ci";
}
