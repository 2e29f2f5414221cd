//! Text analysis: the built-in and ngram parsers, token size limits, stopwords and term keys.
//!
//! A *token* is a word or an n-gram of a text. A *term* is a class of tokens that are equal in the collation,
//! and is identified by its key.

use std::borrow::Cow;

use rutile_base::checkpoint::checkpoint;
use rutile_types::Collation;
use serde::{Deserialize, Serialize};

use super::word_chars::is_word_char;

/// InnoDB's default stopwords, as `information_schema.INNODB_FT_DEFAULT_STOPWORD` lists them.
pub const DEFAULT_STOPWORDS: [&str; 36] = [
    "a", "about", "an", "are", "as", "at", "be", "by", "com", "de", "en", "for", "from", "how", "i", "in",
    "is", "it", "la", "of", "on", "or", "that", "the", "this", "to", "was", "what", "when", "where", "who",
    "will", "with", "und", "the", "www",
];

/// The options of a FULLTEXT index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FullTextOptions {
    pub parser: FullTextParser,
    /// The length of the shortest indexed token. For the ngram parser, both limits are the n-gram size.
    pub token_chars_min: u32,
    /// The length of the longest indexed token.
    pub token_chars_max: u32,
    pub stopwords: Stopwords,
}

impl FullTextOptions {
    /// Returns the options that InnoDB's default settings give.
    #[must_use]
    pub fn new(parser: FullTextParser) -> FullTextOptions {
        let (token_chars_min, token_chars_max) = match parser {
            FullTextParser::BuiltIn => (3, 84),
            FullTextParser::Ngram => (2, 2),
        };
        FullTextOptions { parser, token_chars_min, token_chars_max, stopwords: Stopwords::Default }
    }
}

/// The parser that splits the text of a FULLTEXT index into tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FullTextParser {
    /// Tokens are words.
    BuiltIn,
    /// Tokens are all sequences of n characters that contain no ASCII delimiter.
    Ngram,
}

/// The words that a FULLTEXT index leaves out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stopwords {
    /// [`DEFAULT_STOPWORDS`], in any letter case.
    Default,
    Disabled,
    /// The words of a stopword table, sorted in the collation of its column.
    List {
        collation: Collation,
        words: Vec<String>,
    },
}

impl Stopwords {
    /// Creates a list of stopwords that are compared in `collation`.
    #[must_use]
    pub fn list(collation: Collation, mut words: Vec<String>) -> Stopwords {
        words.sort_by(|a, b| collation.compare(a.as_bytes(), b.as_bytes()));
        Stopwords::List { collation, words }
    }

    fn contains(&self, token: &str) -> bool {
        /// The default stopwords as integers, which are compared faster than strings.
        const PACKED: [u64; DEFAULT_STOPWORDS.len()] = {
            let mut packed = [0; DEFAULT_STOPWORDS.len()];
            let mut i = 0;
            while i < packed.len() {
                packed[i] = pack_lowercase(DEFAULT_STOPWORDS[i].as_bytes());
                i += 1;
            }
            packed
        };
        match self {
            Stopwords::Default => {
                token.len() <= size_of::<u64>() && PACKED.contains(&pack_lowercase(token.as_bytes()))
            }
            Stopwords::Disabled => false,
            Stopwords::List { collation, words } => {
                words.binary_search_by(|word| collation.compare(word.as_bytes(), token.as_bytes())).is_ok()
            }
        }
    }
}

const fn pack_lowercase(mut bytes: &[u8]) -> u64 {
    let mut packed = 0;
    while let [first, rest @ ..] = bytes {
        packed = packed << 8 | first.to_ascii_lowercase() as u64;
        bytes = rest;
    }
    packed
}

/// Finds the tokens and terms of texts for one index.
#[derive(Debug, Clone, Copy)]
pub struct Analyzer<'a> {
    pub(super) options: &'a FullTextOptions,
    collation: Collation,
    /// Whether tokens must be converted to lower case. Only binary collations make a search case-sensitive.
    folds_case: bool,
}

impl<'a> Analyzer<'a> {
    /// Creates the analyzer of an index whose columns have this collation.
    #[must_use]
    pub fn new(options: &'a FullTextOptions, collation: Collation) -> Analyzer<'a> {
        let is_binary = collation.has_binary_order();
        Analyzer { options, collation, folds_case: collation.is_case_sensitive() && !is_binary }
    }

    /// Calls `visit` with the key and the frequency of each indexed term of a document, in key order.
    ///
    /// # Errors
    ///
    /// Returns the first error of `visit`.
    pub fn for_each_term<'t, E>(
        &self,
        columns: impl IntoIterator<Item = &'t str>,
        mut visit: impl FnMut(&[u8], u32) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut keys = Vec::new();
        let mut spans = Vec::new();
        for text in columns {
            keys.reserve(2 * text.len());
            self.for_each_token(text, |token| {
                if self.is_indexed(token) {
                    let start = keys.len();
                    self.write_key(token, &mut keys);
                    spans.push(start..keys.len());
                }
            });
        }
        let mut keys: Vec<&[u8]> = spans.into_iter().map(|span| &keys[span]).collect();
        keys.sort_unstable();
        keys.chunk_by(|a, b| a == b).try_for_each(|equal| visit(equal[0], equal.len() as u32))
    }

    /// Calls `visit` with each token of a text, including those that are not indexed.
    pub(super) fn for_each_token<'t>(&self, text: &'t str, mut visit: impl FnMut(&'t str)) {
        let mut visit = |token| {
            checkpoint(1);
            visit(token);
        };
        match self.options.parser {
            FullTextParser::BuiltIn => words(text).for_each(visit),
            FullTextParser::Ngram => {
                for run in text.split(|c: char| c.is_ascii() && !is_word_char(c)) {
                    substrings(run, self.options.token_chars_min as usize).for_each(&mut visit);
                }
            }
        }
    }

    /// Returns whether the index holds a token. It leaves out an n-gram that contains a stopword.
    pub(super) fn is_indexed(&self, token: &str) -> bool {
        let FullTextOptions { parser, token_chars_min, token_chars_max, stopwords } = self.options;
        let chars = token.chars().count();
        match parser {
            FullTextParser::BuiltIn => {
                (*token_chars_min as usize..=*token_chars_max as usize).contains(&chars)
                    && !stopwords.contains(token)
            }
            FullTextParser::Ngram => {
                !(1..=chars).flat_map(|size| substrings(token, size)).any(|part| stopwords.contains(part))
            }
        }
    }

    /// Appends the key of a token's term.
    pub(super) fn write_key(&self, token: &str, out: &mut Vec<u8>) {
        self.collation.word_key_into(self.fold_case(token).as_bytes(), false, out);
    }

    /// Returns the bytes with which the keys of all terms start that begin with `token`.
    pub(super) fn prefix_key(&self, token: &str) -> Vec<u8> {
        let mut key = Vec::new();
        self.collation.word_key_into(self.fold_case(token).as_bytes(), true, &mut key);
        key
    }

    fn fold_case<'t>(&self, token: &'t str) -> Cow<'t, str> {
        if self.folds_case {
            token.chars().filter_map(|c| c.to_lowercase().next()).collect()
        } else {
            Cow::Borrowed(token)
        }
    }
}

/// Returns the maximal sequences of word characters in a text.
pub(super) fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c| !is_word_char(c)).filter(|word| !word.is_empty())
}

/// Returns all substrings of `size` characters.
fn substrings(text: &str, size: usize) -> impl Iterator<Item = &str> {
    let bounds = text.char_indices().map(|(position, _)| position).chain([text.len()]);
    bounds.clone().zip(bounds.skip(size)).map(|(start, end)| &text[start..end])
}
