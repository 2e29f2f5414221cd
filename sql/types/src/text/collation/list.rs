//! The table of supported collations: names, ids and weight sources.

use super::tailoring as t;
use super::uca::WeightTable;
use crate::text::charset::Charset;

/// The source of a collation's weights.
#[derive(Clone, Copy)]
pub(crate) enum Algorithm {
    /// Raw bytes.
    Bytes,
    /// UTF-8 bytes, which sort in code point order.
    CodePoint,
    /// A weight table.
    Weights(WeightTable),
}

use Algorithm::{Bytes, CodePoint, Weights};

/// The pad attribute: PAD SPACE or NO PAD.
pub(crate) enum Pad {
    Space,
    None,
}

/// Static properties of a collation.
pub(crate) struct CollationInfo {
    /// MySQL collation id, as used in the protocol.
    pub id: u16,
    pub name: &'static str,
    pub charset: Charset,
    pub algorithm: Algorithm,
    pub pad: Pad,
    /// The Sortlen value that MySQL reports: sort key bytes per byte of text.
    pub sort_length: u8,
}

macro_rules! collations {
    ($($variant:ident = $id:literal, $name:literal, $charset:ident, $algorithm:expr, $pad:ident, $sort_length:literal;)*) => {
        /// A MySQL collation.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub enum Collation { $(#[doc = $name] $variant,)* }

        impl Collation {
            /// Every collation.
            pub const ALL: &'static [Collation] = &[$(Collation::$variant,)*];
        }

        pub(crate) static INFO: &[CollationInfo] = &[$(CollationInfo {
            id: $id,
            name: $name,
            charset: Charset::$charset,
            algorithm: $algorithm,
            pad: Pad::$pad,
            sort_length: $sort_length,
        },)*];
    };
}

collations! {
    Utf8mb4GeneralCi = 45, "utf8mb4_general_ci", Utf8mb4, Weights(WeightTable::General), Space, 1;
    Utf8mb4Bin = 46, "utf8mb4_bin", Utf8mb4, CodePoint, Space, 1;
    Utf8mb4UnicodeCi = 224, "utf8mb4_unicode_ci", Utf8mb4, Weights(WeightTable::Uca400), Space, 8;
    Utf8mb4IcelandicCi = 225, "utf8mb4_icelandic_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::ICELANDIC)), Space, 8;
    Utf8mb4LatvianCi = 226, "utf8mb4_latvian_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::LATVIAN)), Space, 8;
    Utf8mb4RomanianCi = 227, "utf8mb4_romanian_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::ROMANIAN)), Space, 8;
    Utf8mb4SlovenianCi = 228, "utf8mb4_slovenian_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::SLOVENIAN)), Space, 8;
    Utf8mb4PolishCi = 229, "utf8mb4_polish_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::POLISH)), Space, 8;
    Utf8mb4EstonianCi = 230, "utf8mb4_estonian_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::ESTONIAN)), Space, 8;
    Utf8mb4SpanishCi = 231, "utf8mb4_spanish_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::SPANISH)), Space, 8;
    Utf8mb4SwedishCi = 232, "utf8mb4_swedish_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::SWEDISH)), Space, 8;
    Utf8mb4TurkishCi = 233, "utf8mb4_turkish_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::TURKISH)), Space, 8;
    Utf8mb4CzechCi = 234, "utf8mb4_czech_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::CZECH)), Space, 8;
    Utf8mb4DanishCi = 235, "utf8mb4_danish_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::DANISH)), Space, 8;
    Utf8mb4LithuanianCi = 236, "utf8mb4_lithuanian_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::LITHUANIAN)), Space, 8;
    Utf8mb4SlovakCi = 237, "utf8mb4_slovak_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::SLOVAK)), Space, 8;
    Utf8mb4Spanish2Ci = 238, "utf8mb4_spanish2_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::SPANISH2)), Space, 8;
    Utf8mb4RomanCi = 239, "utf8mb4_roman_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::ROMAN)), Space, 8;
    Utf8mb4PersianCi = 240, "utf8mb4_persian_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::PERSIAN)), Space, 8;
    Utf8mb4EsperantoCi = 241, "utf8mb4_esperanto_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::ESPERANTO)), Space, 8;
    Utf8mb4HungarianCi = 242, "utf8mb4_hungarian_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::HUNGARIAN)), Space, 8;
    Utf8mb4SinhalaCi = 243, "utf8mb4_sinhala_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::SINHALA)), Space, 8;
    Utf8mb4German2Ci = 244, "utf8mb4_german2_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::GERMAN2)), Space, 8;
    Utf8mb4CroatianCi = 245, "utf8mb4_croatian_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::CROATIAN)), Space, 8;
    Utf8mb4Unicode520Ci = 246, "utf8mb4_unicode_520_ci", Utf8mb4, Weights(WeightTable::Uca520), Space, 8;
    Utf8mb4VietnameseCi = 247, "utf8mb4_vietnamese_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::VIETNAMESE)), Space, 8;
    Utf8mb4_0900AiCi = 255, "utf8mb4_0900_ai_ci", Utf8mb4, Weights(WeightTable::Uca900Ai), None, 0;
    Utf8mb4DePb0900AiCi = 256, "utf8mb4_de_pb_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::DE_PB_0900)), None, 0;
    Utf8mb4Is0900AiCi = 257, "utf8mb4_is_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::IS_0900)), None, 0;
    Utf8mb4Lv0900AiCi = 258, "utf8mb4_lv_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::LV_0900)), None, 0;
    Utf8mb4Ro0900AiCi = 259, "utf8mb4_ro_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::RO_0900)), None, 0;
    Utf8mb4Sl0900AiCi = 260, "utf8mb4_sl_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::SL_0900)), None, 0;
    Utf8mb4Pl0900AiCi = 261, "utf8mb4_pl_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::PL_0900)), None, 0;
    Utf8mb4Et0900AiCi = 262, "utf8mb4_et_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::ET_0900)), None, 0;
    Utf8mb4Es0900AiCi = 263, "utf8mb4_es_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::ES_0900)), None, 0;
    Utf8mb4Sv0900AiCi = 264, "utf8mb4_sv_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::SV_0900)), None, 0;
    Utf8mb4Tr0900AiCi = 265, "utf8mb4_tr_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::TR_0900)), None, 0;
    Utf8mb4Cs0900AiCi = 266, "utf8mb4_cs_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::CS_0900)), None, 0;
    Utf8mb4Da0900AiCi = 267, "utf8mb4_da_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::DA_0900)), None, 0;
    Utf8mb4Lt0900AiCi = 268, "utf8mb4_lt_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::LT_0900)), None, 0;
    Utf8mb4Sk0900AiCi = 269, "utf8mb4_sk_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::SK_0900)), None, 0;
    Utf8mb4EsTrad0900AiCi = 270, "utf8mb4_es_trad_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::ES_TRAD_0900)), None, 0;
    Utf8mb4La0900AiCi = 271, "utf8mb4_la_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::LA_0900)), None, 0;
    Utf8mb4Eo0900AiCi = 273, "utf8mb4_eo_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::EO_0900)), None, 0;
    Utf8mb4Hu0900AiCi = 274, "utf8mb4_hu_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::HU_0900)), None, 0;
    Utf8mb4Hr0900AiCi = 275, "utf8mb4_hr_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::HR_0900)), None, 0;
    Utf8mb4Vi0900AiCi = 277, "utf8mb4_vi_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::VI_0900)), None, 0;
    Utf8mb4_0900AsCs = 278, "utf8mb4_0900_as_cs", Utf8mb4, Weights(WeightTable::Uca900AsCs), None, 0;
    Utf8mb4DePb0900AsCs = 279, "utf8mb4_de_pb_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::DE_PB_0900)), None, 0;
    Utf8mb4Is0900AsCs = 280, "utf8mb4_is_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::IS_0900)), None, 0;
    Utf8mb4Lv0900AsCs = 281, "utf8mb4_lv_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::LV_0900)), None, 0;
    Utf8mb4Ro0900AsCs = 282, "utf8mb4_ro_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::RO_0900)), None, 0;
    Utf8mb4Sl0900AsCs = 283, "utf8mb4_sl_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::SL_0900)), None, 0;
    Utf8mb4Pl0900AsCs = 284, "utf8mb4_pl_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::PL_0900)), None, 0;
    Utf8mb4Et0900AsCs = 285, "utf8mb4_et_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::ET_0900)), None, 0;
    Utf8mb4Es0900AsCs = 286, "utf8mb4_es_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::ES_0900)), None, 0;
    Utf8mb4Sv0900AsCs = 287, "utf8mb4_sv_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::SV_0900)), None, 0;
    Utf8mb4Tr0900AsCs = 288, "utf8mb4_tr_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::TR_0900)), None, 0;
    Utf8mb4Cs0900AsCs = 289, "utf8mb4_cs_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::CS_0900)), None, 0;
    Utf8mb4Da0900AsCs = 290, "utf8mb4_da_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::DA_0900)), None, 0;
    Utf8mb4Lt0900AsCs = 291, "utf8mb4_lt_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::LT_0900)), None, 0;
    Utf8mb4Sk0900AsCs = 292, "utf8mb4_sk_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::SK_0900)), None, 0;
    Utf8mb4EsTrad0900AsCs = 293, "utf8mb4_es_trad_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::ES_TRAD_0900)), None, 0;
    Utf8mb4La0900AsCs = 294, "utf8mb4_la_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::LA_0900)), None, 0;
    Utf8mb4Eo0900AsCs = 296, "utf8mb4_eo_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::EO_0900)), None, 0;
    Utf8mb4Hu0900AsCs = 297, "utf8mb4_hu_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::HU_0900)), None, 0;
    Utf8mb4Hr0900AsCs = 298, "utf8mb4_hr_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::HR_0900)), None, 0;
    Utf8mb4Vi0900AsCs = 300, "utf8mb4_vi_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::VI_0900)), None, 0;
    Utf8mb4Ja0900AsCs = 303, "utf8mb4_ja_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::JA_0900)), None, 0;
    Utf8mb4Ja0900AsCsKs = 304, "utf8mb4_ja_0900_as_cs_ks", Utf8mb4, Weights(WeightTable::KanaSensitive(&t::JA_0900)), None, 24;
    Utf8mb4_0900AsCi = 305, "utf8mb4_0900_as_ci", Utf8mb4, Weights(WeightTable::Uca900AsCi), None, 0;
    Utf8mb4Ru0900AiCi = 306, "utf8mb4_ru_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::RU_0900)), None, 0;
    Utf8mb4Ru0900AsCs = 307, "utf8mb4_ru_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::RU_0900)), None, 0;
    Utf8mb4Zh0900AsCs = 308, "utf8mb4_zh_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::ZH_0900)), None, 0;
    Utf8mb4_0900Bin = 309, "utf8mb4_0900_bin", Utf8mb4, CodePoint, None, 1;
    Utf8mb4Nb0900AiCi = 310, "utf8mb4_nb_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::NB_0900)), None, 0;
    Utf8mb4Nb0900AsCs = 311, "utf8mb4_nb_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::NB_0900)), None, 0;
    Utf8mb4Nn0900AiCi = 312, "utf8mb4_nn_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::NN_0900)), None, 0;
    Utf8mb4Nn0900AsCs = 313, "utf8mb4_nn_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::NN_0900)), None, 0;
    Utf8mb4SrLatn0900AiCi = 314, "utf8mb4_sr_latn_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::SR_LATN_0900)), None, 0;
    Utf8mb4SrLatn0900AsCs = 315, "utf8mb4_sr_latn_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::SR_LATN_0900)), None, 0;
    Utf8mb4Bs0900AiCi = 316, "utf8mb4_bs_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::BS_0900)), None, 0;
    Utf8mb4Bs0900AsCs = 317, "utf8mb4_bs_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::BS_0900)), None, 0;
    Utf8mb4Bg0900AiCi = 318, "utf8mb4_bg_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::BG_0900)), None, 0;
    Utf8mb4Bg0900AsCs = 319, "utf8mb4_bg_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::BG_0900)), None, 0;
    Utf8mb4Gl0900AiCi = 320, "utf8mb4_gl_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::GL_0900)), None, 0;
    Utf8mb4Gl0900AsCs = 321, "utf8mb4_gl_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::GL_0900)), None, 0;
    Utf8mb4MnCyrl0900AiCi = 322, "utf8mb4_mn_cyrl_0900_ai_ci", Utf8mb4, Weights(WeightTable::PrimaryOf(&t::MN_CYRL_0900)), None, 0;
    Utf8mb4MnCyrl0900AsCs = 323, "utf8mb4_mn_cyrl_0900_as_cs", Utf8mb4, Weights(WeightTable::Tailored(&t::MN_CYRL_0900)), None, 0;
    Utf8mb3GeneralCi = 33, "utf8mb3_general_ci", Utf8mb3, Weights(WeightTable::General), Space, 1;
    Utf8mb3TolowerCi = 76, "utf8mb3_tolower_ci", Utf8mb3, Weights(WeightTable::PrimaryOf(&t::TOLOWER)), Space, 1;
    Utf8mb3Bin = 83, "utf8mb3_bin", Utf8mb3, CodePoint, Space, 1;
    Utf8mb3UnicodeCi = 192, "utf8mb3_unicode_ci", Utf8mb3, Weights(WeightTable::Uca400), Space, 8;
    Utf8mb3IcelandicCi = 193, "utf8mb3_icelandic_ci", Utf8mb3, Weights(WeightTable::PrimaryOf(&t::ICELANDIC)), Space, 8;
    Utf8mb3LatvianCi = 194, "utf8mb3_latvian_ci", Utf8mb3, Weights(WeightTable::PrimaryOf(&t::LATVIAN)), Space, 8;
    Utf8mb3RomanianCi = 195, "utf8mb3_romanian_ci", Utf8mb3, Weights(WeightTable::PrimaryOf(&t::ROMANIAN)), Space, 8;
    Utf8mb3SlovenianCi = 196, "utf8mb3_slovenian_ci", Utf8mb3, Weights(WeightTable::PrimaryOf(&t::SLOVENIAN)), Space, 8;
    Utf8mb3PolishCi = 197, "utf8mb3_polish_ci", Utf8mb3, Weights(WeightTable::PrimaryOf(&t::POLISH)), Space, 8;
    Utf8mb3EstonianCi = 198, "utf8mb3_estonian_ci", Utf8mb3, Weights(WeightTable::PrimaryOf(&t::ESTONIAN)), Space, 8;
    Utf8mb3SpanishCi = 199, "utf8mb3_spanish_ci", Utf8mb3, Weights(WeightTable::PrimaryOf(&t::SPANISH)), Space, 8;
    Utf8mb3SwedishCi = 200, "utf8mb3_swedish_ci", Utf8mb3, Weights(WeightTable::PrimaryOf(&t::SWEDISH)), Space, 8;
    Utf8mb3TurkishCi = 201, "utf8mb3_turkish_ci", Utf8mb3, Weights(WeightTable::PrimaryOf(&t::TURKISH)), Space, 8;
    Utf8mb3CzechCi = 202, "utf8mb3_czech_ci", Utf8mb3, Weights(WeightTable::PrimaryOf(&t::CZECH)), Space, 8;
    Utf8mb3DanishCi = 203, "utf8mb3_danish_ci", Utf8mb3, Weights(WeightTable::PrimaryOf(&t::DANISH)), Space, 8;
    Utf8mb3LithuanianCi = 204, "utf8mb3_lithuanian_ci", Utf8mb3, Weights(WeightTable::PrimaryOf(&t::LITHUANIAN)), Space, 8;
    Utf8mb3SlovakCi = 205, "utf8mb3_slovak_ci", Utf8mb3, Weights(WeightTable::PrimaryOf(&t::SLOVAK)), Space, 8;
    Utf8mb3Spanish2Ci = 206, "utf8mb3_spanish2_ci", Utf8mb3, Weights(WeightTable::PrimaryOf(&t::SPANISH2)), Space, 8;
    Utf8mb3RomanCi = 207, "utf8mb3_roman_ci", Utf8mb3, Weights(WeightTable::PrimaryOf(&t::ROMAN)), Space, 8;
    Utf8mb3PersianCi = 208, "utf8mb3_persian_ci", Utf8mb3, Weights(WeightTable::PrimaryOf(&t::PERSIAN)), Space, 8;
    Utf8mb3EsperantoCi = 209, "utf8mb3_esperanto_ci", Utf8mb3, Weights(WeightTable::PrimaryOf(&t::ESPERANTO)), Space, 8;
    Utf8mb3HungarianCi = 210, "utf8mb3_hungarian_ci", Utf8mb3, Weights(WeightTable::PrimaryOf(&t::HUNGARIAN)), Space, 8;
    Utf8mb3SinhalaCi = 211, "utf8mb3_sinhala_ci", Utf8mb3, Weights(WeightTable::PrimaryOf(&t::SINHALA)), Space, 8;
    Utf8mb3German2Ci = 212, "utf8mb3_german2_ci", Utf8mb3, Weights(WeightTable::PrimaryOf(&t::GERMAN2)), Space, 8;
    Utf8mb3CroatianCi = 213, "utf8mb3_croatian_ci", Utf8mb3, Weights(WeightTable::PrimaryOf(&t::CROATIAN)), Space, 8;
    Utf8mb3Unicode520Ci = 214, "utf8mb3_unicode_520_ci", Utf8mb3, Weights(WeightTable::Uca520), Space, 8;
    Utf8mb3VietnameseCi = 215, "utf8mb3_vietnamese_ci", Utf8mb3, Weights(WeightTable::PrimaryOf(&t::VIETNAMESE)), Space, 8;
    Utf8mb3GeneralMysql500Ci = 223, "utf8mb3_general_mysql500_ci", Utf8mb3, Weights(WeightTable::PrimaryOf(&t::GENERAL_MYSQL500)), Space, 1;
    Latin1German1Ci = 5, "latin1_german1_ci", Latin1, Weights(WeightTable::Latin1German1), Space, 1;
    Latin1SwedishCi = 8, "latin1_swedish_ci", Latin1, Weights(WeightTable::Latin1Swedish), Space, 1;
    Latin1DanishCi = 15, "latin1_danish_ci", Latin1, Weights(WeightTable::Latin1Danish), Space, 1;
    Latin1German2Ci = 31, "latin1_german2_ci", Latin1, Weights(WeightTable::PrimaryOf(&t::LATIN1_GERMAN2)), Space, 2;
    Latin1Bin = 47, "latin1_bin", Latin1, Weights(WeightTable::Latin1Bytes), Space, 1;
    Latin1GeneralCi = 48, "latin1_general_ci", Latin1, Weights(WeightTable::Latin1General), Space, 1;
    Latin1GeneralCs = 49, "latin1_general_cs", Latin1, Weights(WeightTable::Latin1GeneralCs), Space, 1;
    Latin1SpanishCi = 94, "latin1_spanish_ci", Latin1, Weights(WeightTable::Latin1Spanish), Space, 1;
    AsciiGeneralCi = 11, "ascii_general_ci", Ascii, Weights(WeightTable::AsciiUpper), Space, 1;
    AsciiBin = 65, "ascii_bin", Ascii, CodePoint, Space, 1;
    Binary = 63, "binary", Binary, Bytes, None, 1;
    Armscii8GeneralCi = 32, "armscii8_general_ci", Armscii8, Weights(WeightTable::PrimaryOf(&t::ARMSCII8_GENERAL)), Space, 1;
    Armscii8Bin = 64, "armscii8_bin", Armscii8, Weights(WeightTable::Encoded(Charset::Armscii8)), Space, 1;
    Big5ChineseCi = 1, "big5_chinese_ci", Big5, Weights(WeightTable::PrimaryOf(&t::BIG5_CHINESE)), Space, 1;
    Big5Bin = 84, "big5_bin", Big5, Weights(WeightTable::Encoded(Charset::Big5)), Space, 1;
    Cp1250GeneralCi = 26, "cp1250_general_ci", Cp1250, Weights(WeightTable::PrimaryOf(&t::CP1250_GENERAL)), Space, 1;
    Cp1250CzechCs = 34, "cp1250_czech_cs", Cp1250, Weights(WeightTable::Tailored(&t::CP1250_CZECH)), Space, 2;
    Cp1250CroatianCi = 44, "cp1250_croatian_ci", Cp1250, Weights(WeightTable::PrimaryOf(&t::CP1250_CROATIAN)), Space, 1;
    Cp1250Bin = 66, "cp1250_bin", Cp1250, Weights(WeightTable::Encoded(Charset::Cp1250)), Space, 1;
    Cp1250PolishCi = 99, "cp1250_polish_ci", Cp1250, Weights(WeightTable::PrimaryOf(&t::CP1250_POLISH)), Space, 1;
    Cp1251BulgarianCi = 14, "cp1251_bulgarian_ci", Cp1251, Weights(WeightTable::PrimaryOf(&t::CP1251_BULGARIAN)), Space, 1;
    Cp1251UkrainianCi = 23, "cp1251_ukrainian_ci", Cp1251, Weights(WeightTable::PrimaryOf(&t::CP1251_UKRAINIAN)), Space, 1;
    Cp1251Bin = 50, "cp1251_bin", Cp1251, Weights(WeightTable::Encoded(Charset::Cp1251)), Space, 1;
    Cp1251GeneralCi = 51, "cp1251_general_ci", Cp1251, Weights(WeightTable::PrimaryOf(&t::CP1251_GENERAL)), Space, 1;
    Cp1251GeneralCs = 52, "cp1251_general_cs", Cp1251, Weights(WeightTable::PrimaryOf(&t::CP1251_GENERAL_CS)), Space, 1;
    Cp1256GeneralCi = 57, "cp1256_general_ci", Cp1256, Weights(WeightTable::PrimaryOf(&t::CP1256_GENERAL)), Space, 1;
    Cp1256Bin = 67, "cp1256_bin", Cp1256, Weights(WeightTable::Encoded(Charset::Cp1256)), Space, 1;
    Cp1257LithuanianCi = 29, "cp1257_lithuanian_ci", Cp1257, Weights(WeightTable::PrimaryOf(&t::CP1257_LITHUANIAN)), Space, 1;
    Cp1257Bin = 58, "cp1257_bin", Cp1257, Weights(WeightTable::Encoded(Charset::Cp1257)), Space, 1;
    Cp1257GeneralCi = 59, "cp1257_general_ci", Cp1257, Weights(WeightTable::PrimaryOf(&t::CP1257_GENERAL)), Space, 1;
    Cp850GeneralCi = 4, "cp850_general_ci", Cp850, Weights(WeightTable::PrimaryOf(&t::CP850_GENERAL)), Space, 1;
    Cp850Bin = 80, "cp850_bin", Cp850, Weights(WeightTable::Encoded(Charset::Cp850)), Space, 1;
    Cp852GeneralCi = 40, "cp852_general_ci", Cp852, Weights(WeightTable::PrimaryOf(&t::CP852_GENERAL)), Space, 1;
    Cp852Bin = 81, "cp852_bin", Cp852, Weights(WeightTable::Encoded(Charset::Cp852)), Space, 1;
    Cp866GeneralCi = 36, "cp866_general_ci", Cp866, Weights(WeightTable::PrimaryOf(&t::CP866_GENERAL)), Space, 1;
    Cp866Bin = 68, "cp866_bin", Cp866, Weights(WeightTable::Encoded(Charset::Cp866)), Space, 1;
    Cp932JapaneseCi = 95, "cp932_japanese_ci", Cp932, Weights(WeightTable::PrimaryOf(&t::CP932_JAPANESE)), Space, 1;
    Cp932Bin = 96, "cp932_bin", Cp932, Weights(WeightTable::Encoded(Charset::Cp932)), Space, 1;
    Dec8SwedishCi = 3, "dec8_swedish_ci", Dec8, Weights(WeightTable::PrimaryOf(&t::DEC8_SWEDISH)), Space, 1;
    Dec8Bin = 69, "dec8_bin", Dec8, Weights(WeightTable::Encoded(Charset::Dec8)), Space, 1;
    EucjpmsJapaneseCi = 97, "eucjpms_japanese_ci", Eucjpms, Weights(WeightTable::PrimaryOf(&t::EUCJPMS_JAPANESE)), Space, 1;
    EucjpmsBin = 98, "eucjpms_bin", Eucjpms, Weights(WeightTable::Encoded(Charset::Eucjpms)), Space, 1;
    EuckrKoreanCi = 19, "euckr_korean_ci", Euckr, Weights(WeightTable::PrimaryOf(&t::EUCKR_KOREAN)), Space, 1;
    EuckrBin = 85, "euckr_bin", Euckr, Weights(WeightTable::Encoded(Charset::Euckr)), Space, 1;
    Gb18030ChineseCi = 248, "gb18030_chinese_ci", Gb18030, Weights(WeightTable::PrimaryOf(&t::GB18030_CHINESE)), Space, 2;
    Gb18030Bin = 249, "gb18030_bin", Gb18030, Weights(WeightTable::Encoded(Charset::Gb18030)), Space, 1;
    Gb18030Unicode520Ci = 250, "gb18030_unicode_520_ci", Gb18030, Weights(WeightTable::Uca520), Space, 8;
    Gb2312ChineseCi = 24, "gb2312_chinese_ci", Gb2312, Weights(WeightTable::PrimaryOf(&t::GB2312_CHINESE)), Space, 1;
    Gb2312Bin = 86, "gb2312_bin", Gb2312, Weights(WeightTable::Encoded(Charset::Gb2312)), Space, 1;
    GbkChineseCi = 28, "gbk_chinese_ci", Gbk, Weights(WeightTable::PrimaryOf(&t::GBK_CHINESE)), Space, 1;
    GbkBin = 87, "gbk_bin", Gbk, Weights(WeightTable::Encoded(Charset::Gbk)), Space, 1;
    Geostd8GeneralCi = 92, "geostd8_general_ci", Geostd8, Weights(WeightTable::PrimaryOf(&t::GEOSTD8_GENERAL)), Space, 1;
    Geostd8Bin = 93, "geostd8_bin", Geostd8, Weights(WeightTable::Encoded(Charset::Geostd8)), Space, 1;
    GreekGeneralCi = 25, "greek_general_ci", Greek, Weights(WeightTable::PrimaryOf(&t::GREEK_GENERAL)), Space, 1;
    GreekBin = 70, "greek_bin", Greek, Weights(WeightTable::Encoded(Charset::Greek)), Space, 1;
    HebrewGeneralCi = 16, "hebrew_general_ci", Hebrew, Weights(WeightTable::PrimaryOf(&t::HEBREW_GENERAL)), Space, 1;
    HebrewBin = 71, "hebrew_bin", Hebrew, Weights(WeightTable::Encoded(Charset::Hebrew)), Space, 1;
    Hp8EnglishCi = 6, "hp8_english_ci", Hp8, Weights(WeightTable::PrimaryOf(&t::HP8_ENGLISH)), Space, 1;
    Hp8Bin = 72, "hp8_bin", Hp8, Weights(WeightTable::Encoded(Charset::Hp8)), Space, 1;
    Keybcs2GeneralCi = 37, "keybcs2_general_ci", Keybcs2, Weights(WeightTable::PrimaryOf(&t::KEYBCS2_GENERAL)), Space, 1;
    Keybcs2Bin = 73, "keybcs2_bin", Keybcs2, Weights(WeightTable::Encoded(Charset::Keybcs2)), Space, 1;
    Koi8rGeneralCi = 7, "koi8r_general_ci", Koi8r, Weights(WeightTable::PrimaryOf(&t::KOI8R_GENERAL)), Space, 1;
    Koi8rBin = 74, "koi8r_bin", Koi8r, Weights(WeightTable::Encoded(Charset::Koi8r)), Space, 1;
    Koi8uGeneralCi = 22, "koi8u_general_ci", Koi8u, Weights(WeightTable::PrimaryOf(&t::KOI8U_GENERAL)), Space, 1;
    Koi8uBin = 75, "koi8u_bin", Koi8u, Weights(WeightTable::Encoded(Charset::Koi8u)), Space, 1;
    Latin2CzechCs = 2, "latin2_czech_cs", Latin2, Weights(WeightTable::Latin2Czech(&t::LATIN2_CZECH)), Space, 4;
    Latin2GeneralCi = 9, "latin2_general_ci", Latin2, Weights(WeightTable::PrimaryOf(&t::LATIN2_GENERAL)), Space, 1;
    Latin2HungarianCi = 21, "latin2_hungarian_ci", Latin2, Weights(WeightTable::PrimaryOf(&t::LATIN2_HUNGARIAN)), Space, 1;
    Latin2CroatianCi = 27, "latin2_croatian_ci", Latin2, Weights(WeightTable::PrimaryOf(&t::LATIN2_CROATIAN)), Space, 1;
    Latin2Bin = 77, "latin2_bin", Latin2, Weights(WeightTable::Encoded(Charset::Latin2)), Space, 1;
    Latin5TurkishCi = 30, "latin5_turkish_ci", Latin5, Weights(WeightTable::PrimaryOf(&t::LATIN5_TURKISH)), Space, 1;
    Latin5Bin = 78, "latin5_bin", Latin5, Weights(WeightTable::Encoded(Charset::Latin5)), Space, 1;
    Latin7EstonianCs = 20, "latin7_estonian_cs", Latin7, Weights(WeightTable::PrimaryOf(&t::LATIN7_ESTONIAN_CS)), Space, 1;
    Latin7GeneralCi = 41, "latin7_general_ci", Latin7, Weights(WeightTable::PrimaryOf(&t::LATIN7_GENERAL)), Space, 1;
    Latin7GeneralCs = 42, "latin7_general_cs", Latin7, Weights(WeightTable::PrimaryOf(&t::LATIN7_GENERAL_CS)), Space, 1;
    Latin7Bin = 79, "latin7_bin", Latin7, Weights(WeightTable::Encoded(Charset::Latin7)), Space, 1;
    MacceGeneralCi = 38, "macce_general_ci", Macce, Weights(WeightTable::PrimaryOf(&t::MACCE_GENERAL)), Space, 1;
    MacceBin = 43, "macce_bin", Macce, Weights(WeightTable::Encoded(Charset::Macce)), Space, 1;
    MacromanGeneralCi = 39, "macroman_general_ci", Macroman, Weights(WeightTable::PrimaryOf(&t::MACROMAN_GENERAL)), Space, 1;
    MacromanBin = 53, "macroman_bin", Macroman, Weights(WeightTable::Encoded(Charset::Macroman)), Space, 1;
    SjisJapaneseCi = 13, "sjis_japanese_ci", Sjis, Weights(WeightTable::PrimaryOf(&t::SJIS_JAPANESE)), Space, 1;
    SjisBin = 88, "sjis_bin", Sjis, Weights(WeightTable::Encoded(Charset::Sjis)), Space, 1;
    Swe7SwedishCi = 10, "swe7_swedish_ci", Swe7, Weights(WeightTable::PrimaryOf(&t::SWE7_SWEDISH)), Space, 1;
    Swe7Bin = 82, "swe7_bin", Swe7, Weights(WeightTable::Encoded(Charset::Swe7)), Space, 1;
    Tis620ThaiCi = 18, "tis620_thai_ci", Tis620, Weights(WeightTable::Thai), Space, 4;
    Tis620Bin = 89, "tis620_bin", Tis620, Weights(WeightTable::Encoded(Charset::Tis620)), Space, 1;
    Ucs2GeneralCi = 35, "ucs2_general_ci", Ucs2, Weights(WeightTable::General), Space, 1;
    Ucs2Bin = 90, "ucs2_bin", Ucs2, CodePoint, Space, 1;
    Ucs2UnicodeCi = 128, "ucs2_unicode_ci", Ucs2, Weights(WeightTable::Uca400), Space, 8;
    Ucs2IcelandicCi = 129, "ucs2_icelandic_ci", Ucs2, Weights(WeightTable::PrimaryOf(&t::ICELANDIC)), Space, 8;
    Ucs2LatvianCi = 130, "ucs2_latvian_ci", Ucs2, Weights(WeightTable::PrimaryOf(&t::LATVIAN)), Space, 8;
    Ucs2RomanianCi = 131, "ucs2_romanian_ci", Ucs2, Weights(WeightTable::PrimaryOf(&t::ROMANIAN)), Space, 8;
    Ucs2SlovenianCi = 132, "ucs2_slovenian_ci", Ucs2, Weights(WeightTable::PrimaryOf(&t::SLOVENIAN)), Space, 8;
    Ucs2PolishCi = 133, "ucs2_polish_ci", Ucs2, Weights(WeightTable::PrimaryOf(&t::POLISH)), Space, 8;
    Ucs2EstonianCi = 134, "ucs2_estonian_ci", Ucs2, Weights(WeightTable::PrimaryOf(&t::ESTONIAN)), Space, 8;
    Ucs2SpanishCi = 135, "ucs2_spanish_ci", Ucs2, Weights(WeightTable::PrimaryOf(&t::SPANISH)), Space, 8;
    Ucs2SwedishCi = 136, "ucs2_swedish_ci", Ucs2, Weights(WeightTable::PrimaryOf(&t::SWEDISH)), Space, 8;
    Ucs2TurkishCi = 137, "ucs2_turkish_ci", Ucs2, Weights(WeightTable::PrimaryOf(&t::TURKISH)), Space, 8;
    Ucs2CzechCi = 138, "ucs2_czech_ci", Ucs2, Weights(WeightTable::PrimaryOf(&t::CZECH)), Space, 8;
    Ucs2DanishCi = 139, "ucs2_danish_ci", Ucs2, Weights(WeightTable::PrimaryOf(&t::DANISH)), Space, 8;
    Ucs2LithuanianCi = 140, "ucs2_lithuanian_ci", Ucs2, Weights(WeightTable::PrimaryOf(&t::LITHUANIAN)), Space, 8;
    Ucs2SlovakCi = 141, "ucs2_slovak_ci", Ucs2, Weights(WeightTable::PrimaryOf(&t::SLOVAK)), Space, 8;
    Ucs2Spanish2Ci = 142, "ucs2_spanish2_ci", Ucs2, Weights(WeightTable::PrimaryOf(&t::SPANISH2)), Space, 8;
    Ucs2RomanCi = 143, "ucs2_roman_ci", Ucs2, Weights(WeightTable::PrimaryOf(&t::ROMAN)), Space, 8;
    Ucs2PersianCi = 144, "ucs2_persian_ci", Ucs2, Weights(WeightTable::PrimaryOf(&t::PERSIAN)), Space, 8;
    Ucs2EsperantoCi = 145, "ucs2_esperanto_ci", Ucs2, Weights(WeightTable::PrimaryOf(&t::ESPERANTO)), Space, 8;
    Ucs2HungarianCi = 146, "ucs2_hungarian_ci", Ucs2, Weights(WeightTable::PrimaryOf(&t::HUNGARIAN)), Space, 8;
    Ucs2SinhalaCi = 147, "ucs2_sinhala_ci", Ucs2, Weights(WeightTable::PrimaryOf(&t::SINHALA)), Space, 8;
    Ucs2German2Ci = 148, "ucs2_german2_ci", Ucs2, Weights(WeightTable::PrimaryOf(&t::GERMAN2)), Space, 8;
    Ucs2CroatianCi = 149, "ucs2_croatian_ci", Ucs2, Weights(WeightTable::PrimaryOf(&t::CROATIAN)), Space, 8;
    Ucs2Unicode520Ci = 150, "ucs2_unicode_520_ci", Ucs2, Weights(WeightTable::Uca520), Space, 8;
    Ucs2VietnameseCi = 151, "ucs2_vietnamese_ci", Ucs2, Weights(WeightTable::PrimaryOf(&t::VIETNAMESE)), Space, 8;
    Ucs2GeneralMysql500Ci = 159, "ucs2_general_mysql500_ci", Ucs2, Weights(WeightTable::PrimaryOf(&t::GENERAL_MYSQL500)), Space, 1;
    UjisJapaneseCi = 12, "ujis_japanese_ci", Ujis, Weights(WeightTable::PrimaryOf(&t::UJIS_JAPANESE)), Space, 1;
    UjisBin = 91, "ujis_bin", Ujis, Weights(WeightTable::Encoded(Charset::Ujis)), Space, 1;
    Utf16GeneralCi = 54, "utf16_general_ci", Utf16, Weights(WeightTable::General), Space, 1;
    Utf16Bin = 55, "utf16_bin", Utf16, CodePoint, Space, 1;
    Utf16UnicodeCi = 101, "utf16_unicode_ci", Utf16, Weights(WeightTable::Uca400), Space, 8;
    Utf16IcelandicCi = 102, "utf16_icelandic_ci", Utf16, Weights(WeightTable::PrimaryOf(&t::ICELANDIC)), Space, 8;
    Utf16LatvianCi = 103, "utf16_latvian_ci", Utf16, Weights(WeightTable::PrimaryOf(&t::LATVIAN)), Space, 8;
    Utf16RomanianCi = 104, "utf16_romanian_ci", Utf16, Weights(WeightTable::PrimaryOf(&t::ROMANIAN)), Space, 8;
    Utf16SlovenianCi = 105, "utf16_slovenian_ci", Utf16, Weights(WeightTable::PrimaryOf(&t::SLOVENIAN)), Space, 8;
    Utf16PolishCi = 106, "utf16_polish_ci", Utf16, Weights(WeightTable::PrimaryOf(&t::POLISH)), Space, 8;
    Utf16EstonianCi = 107, "utf16_estonian_ci", Utf16, Weights(WeightTable::PrimaryOf(&t::ESTONIAN)), Space, 8;
    Utf16SpanishCi = 108, "utf16_spanish_ci", Utf16, Weights(WeightTable::PrimaryOf(&t::SPANISH)), Space, 8;
    Utf16SwedishCi = 109, "utf16_swedish_ci", Utf16, Weights(WeightTable::PrimaryOf(&t::SWEDISH)), Space, 8;
    Utf16TurkishCi = 110, "utf16_turkish_ci", Utf16, Weights(WeightTable::PrimaryOf(&t::TURKISH)), Space, 8;
    Utf16CzechCi = 111, "utf16_czech_ci", Utf16, Weights(WeightTable::PrimaryOf(&t::CZECH)), Space, 8;
    Utf16DanishCi = 112, "utf16_danish_ci", Utf16, Weights(WeightTable::PrimaryOf(&t::DANISH)), Space, 8;
    Utf16LithuanianCi = 113, "utf16_lithuanian_ci", Utf16, Weights(WeightTable::PrimaryOf(&t::LITHUANIAN)), Space, 8;
    Utf16SlovakCi = 114, "utf16_slovak_ci", Utf16, Weights(WeightTable::PrimaryOf(&t::SLOVAK)), Space, 8;
    Utf16Spanish2Ci = 115, "utf16_spanish2_ci", Utf16, Weights(WeightTable::PrimaryOf(&t::SPANISH2)), Space, 8;
    Utf16RomanCi = 116, "utf16_roman_ci", Utf16, Weights(WeightTable::PrimaryOf(&t::ROMAN)), Space, 8;
    Utf16PersianCi = 117, "utf16_persian_ci", Utf16, Weights(WeightTable::PrimaryOf(&t::PERSIAN)), Space, 8;
    Utf16EsperantoCi = 118, "utf16_esperanto_ci", Utf16, Weights(WeightTable::PrimaryOf(&t::ESPERANTO)), Space, 8;
    Utf16HungarianCi = 119, "utf16_hungarian_ci", Utf16, Weights(WeightTable::PrimaryOf(&t::HUNGARIAN)), Space, 8;
    Utf16SinhalaCi = 120, "utf16_sinhala_ci", Utf16, Weights(WeightTable::PrimaryOf(&t::SINHALA)), Space, 8;
    Utf16German2Ci = 121, "utf16_german2_ci", Utf16, Weights(WeightTable::PrimaryOf(&t::GERMAN2)), Space, 8;
    Utf16CroatianCi = 122, "utf16_croatian_ci", Utf16, Weights(WeightTable::PrimaryOf(&t::CROATIAN)), Space, 8;
    Utf16Unicode520Ci = 123, "utf16_unicode_520_ci", Utf16, Weights(WeightTable::Uca520), Space, 8;
    Utf16VietnameseCi = 124, "utf16_vietnamese_ci", Utf16, Weights(WeightTable::PrimaryOf(&t::VIETNAMESE)), Space, 8;
    Utf16leGeneralCi = 56, "utf16le_general_ci", Utf16le, Weights(WeightTable::General), Space, 1;
    Utf16leBin = 62, "utf16le_bin", Utf16le, CodePoint, Space, 1;
    Utf32GeneralCi = 60, "utf32_general_ci", Utf32, Weights(WeightTable::General), Space, 1;
    Utf32Bin = 61, "utf32_bin", Utf32, CodePoint, Space, 1;
    Utf32UnicodeCi = 160, "utf32_unicode_ci", Utf32, Weights(WeightTable::Uca400), Space, 8;
    Utf32IcelandicCi = 161, "utf32_icelandic_ci", Utf32, Weights(WeightTable::PrimaryOf(&t::ICELANDIC)), Space, 8;
    Utf32LatvianCi = 162, "utf32_latvian_ci", Utf32, Weights(WeightTable::PrimaryOf(&t::LATVIAN)), Space, 8;
    Utf32RomanianCi = 163, "utf32_romanian_ci", Utf32, Weights(WeightTable::PrimaryOf(&t::ROMANIAN)), Space, 8;
    Utf32SlovenianCi = 164, "utf32_slovenian_ci", Utf32, Weights(WeightTable::PrimaryOf(&t::SLOVENIAN)), Space, 8;
    Utf32PolishCi = 165, "utf32_polish_ci", Utf32, Weights(WeightTable::PrimaryOf(&t::POLISH)), Space, 8;
    Utf32EstonianCi = 166, "utf32_estonian_ci", Utf32, Weights(WeightTable::PrimaryOf(&t::ESTONIAN)), Space, 8;
    Utf32SpanishCi = 167, "utf32_spanish_ci", Utf32, Weights(WeightTable::PrimaryOf(&t::SPANISH)), Space, 8;
    Utf32SwedishCi = 168, "utf32_swedish_ci", Utf32, Weights(WeightTable::PrimaryOf(&t::SWEDISH)), Space, 8;
    Utf32TurkishCi = 169, "utf32_turkish_ci", Utf32, Weights(WeightTable::PrimaryOf(&t::TURKISH)), Space, 8;
    Utf32CzechCi = 170, "utf32_czech_ci", Utf32, Weights(WeightTable::PrimaryOf(&t::CZECH)), Space, 8;
    Utf32DanishCi = 171, "utf32_danish_ci", Utf32, Weights(WeightTable::PrimaryOf(&t::DANISH)), Space, 8;
    Utf32LithuanianCi = 172, "utf32_lithuanian_ci", Utf32, Weights(WeightTable::PrimaryOf(&t::LITHUANIAN)), Space, 8;
    Utf32SlovakCi = 173, "utf32_slovak_ci", Utf32, Weights(WeightTable::PrimaryOf(&t::SLOVAK)), Space, 8;
    Utf32Spanish2Ci = 174, "utf32_spanish2_ci", Utf32, Weights(WeightTable::PrimaryOf(&t::SPANISH2)), Space, 8;
    Utf32RomanCi = 175, "utf32_roman_ci", Utf32, Weights(WeightTable::PrimaryOf(&t::ROMAN)), Space, 8;
    Utf32PersianCi = 176, "utf32_persian_ci", Utf32, Weights(WeightTable::PrimaryOf(&t::PERSIAN)), Space, 8;
    Utf32EsperantoCi = 177, "utf32_esperanto_ci", Utf32, Weights(WeightTable::PrimaryOf(&t::ESPERANTO)), Space, 8;
    Utf32HungarianCi = 178, "utf32_hungarian_ci", Utf32, Weights(WeightTable::PrimaryOf(&t::HUNGARIAN)), Space, 8;
    Utf32SinhalaCi = 179, "utf32_sinhala_ci", Utf32, Weights(WeightTable::PrimaryOf(&t::SINHALA)), Space, 8;
    Utf32German2Ci = 180, "utf32_german2_ci", Utf32, Weights(WeightTable::PrimaryOf(&t::GERMAN2)), Space, 8;
    Utf32CroatianCi = 181, "utf32_croatian_ci", Utf32, Weights(WeightTable::PrimaryOf(&t::CROATIAN)), Space, 8;
    Utf32Unicode520Ci = 182, "utf32_unicode_520_ci", Utf32, Weights(WeightTable::Uca520), Space, 8;
    Utf32VietnameseCi = 183, "utf32_vietnamese_ci", Utf32, Weights(WeightTable::PrimaryOf(&t::VIETNAMESE)), Space, 8;
}
