//! Tests of the analyzer, the query parser and ranking. Expected values are those of MySQL 9.7.

use std::time::{Duration, Instant};

use proptest::prelude::*;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rutile_error::Result;
use rutile_types::Collation;

use super::*;

const MODES: [SearchMode; 3] = [SearchMode::NaturalLanguage, SearchMode::Boolean, SearchMode::QueryExpansion];
const DOCUMENTS: [[&str; 2]; 6] = [
    ["apple pie", "banana split"],
    ["apple apple", "cherry the apples"],
    ["cherry", "don't stop_me apple apple apple"],
    ["", ""],
    ["applet applet apples", "Café x"],
    ["zebra", "数据库管理"],
];

/// Searches an in-memory index of `documents`, and checks that scoring their text gives the same relevance.
fn search(
    documents: &[[&str; 2]],
    parser: FullTextParser,
    text: &str,
    mode: SearchMode,
) -> Result<Vec<(usize, f32)>> {
    let options = FullTextOptions::new(parser);
    let mut index = Vec::new();
    for (document, columns) in documents.iter().enumerate() {
        Analyzer::new(&options, Collation::DEFAULT).for_each_term(*columns, |key, frequency| {
            index.push((key.to_vec(), frequency, document));
            Result::<()>::Ok(())
        })?;
    }
    index.sort();
    let read = |search: &Search, first: usize| {
        let mut postings = Vec::new();
        for (term, wanted) in search.terms().iter().enumerate().skip(first) {
            for (key, frequency, document) in &index {
                if wanted.matches(key) {
                    postings.push(Posting { document: *document, term: term as u32, frequency: *frequency });
                }
            }
        }
        postings
    };
    let mut search = Search::new(text, mode, SearchSyntax::InnoDb, &options, Collation::DEFAULT)?;
    let mut postings = Postings::default();
    postings.extend(read(&search, 0));
    for document in search.phrase_candidates(&postings) {
        search.verify_phrases(&mut postings, document, &documents[document]);
    }
    if mode == SearchMode::QueryExpansion {
        let known = search.terms().len();
        for document in search.begin_expansion(&postings) {
            search.expand(&documents[document]);
        }
        postings.extend(read(&search, known));
    }
    let mut ranked = search.rank(&postings, documents.len() as u64);
    ranked.sort_by(|a, b| b.1.total_cmp(&a.1));
    for (document, columns) in documents.iter().enumerate() {
        let by_index = ranked.iter().find(|(found, _)| *found == document).map_or(0.0, |(_, value)| *value);
        assert_eq!(search.relevance(columns), by_index, "{text:?} in {mode:?} on {columns:?}");
    }
    Ok(ranked)
}

fn boolean(text: &str) -> Result<Vec<(usize, f32)>> {
    search(&DOCUMENTS, FullTextParser::BuiltIn, text, SearchMode::Boolean)
}

#[test]
fn relevance_is_innodbs() -> Result<()> {
    assert_eq!(boolean("apple")?, [(2, 0.271_857_17), (1, 0.181_238_11), (0, 0.090_619_06)]);
    assert_eq!(boolean("<apple")?, [(2, -0.728_142_86), (1, -0.818_761_9), (0, -0.909_380_9)]);
    assert_eq!(boolean("apple apple")?[0], (2, 5.657_785e-9));
    Ok(())
}

#[test]
fn operators_phrases_and_collation_select_documents() -> Result<()> {
    for (text, expected) in [
        ("+apple -cherry", &[0][..]),
        ("+ap* +(pie zebra)", &[0]),
        ("+the +apple", &[]),
        ("CAFE", &[4]),
        ("\"cherry the apples\"", &[1]),
        ("\"cherry apples\"", &[]),
        ("\"pie banana\"", &[]),
        ("\"banana apple\" @3", &[0]),
        ("\"banana apple\" @2", &[]),
    ] {
        let found: Vec<usize> = boolean(text)?.into_iter().map(|(document, _)| document).collect();
        assert_eq!(found, expected, "{text}");
    }
    let ngram =
        |text| search(&DOCUMENTS, FullTextParser::Ngram, text, SearchMode::Boolean).map(|rows| rows.len());
    assert_eq!((ngram("据库管")?, ngram("数据管理")?, ngram("库*")?, ngram("(数据")?), (1, 0, 1, 0));
    Ok(())
}

#[test]
fn bad_queries_get_mysqls_errors() {
    let message = |text: &str| boolean(text).map_or_else(|error| error.to_string(), |_| String::new());
    assert_eq!(message("++apple"), "syntax error, unexpected '+'");
    assert_eq!(message("(apple"), "syntax error, unexpected $end");
    assert_eq!(message("apple@x"), "syntax error, unexpected '@', expecting $end");
    assert_eq!(message("\"apple\"@x"), "syntax error, unexpected FTS_TERM, expecting FTS_NUMB");
    assert_eq!(message(&format!("{}apple{}", "(".repeat(32), ")".repeat(32))), "");
    assert_eq!(message(&"(".repeat(100_000)), "Too many nested sub-expressions in a full-text search");
    let long_phrase = format!("\"{}\"", "apple ".repeat(129));
    assert_eq!(message(&long_phrase), "Too many words in a FTS phrase or proximity search");
}

/// Searches for random strings, for `FULLTEXT_FUZZ_SECONDS` if that is set.
#[test]
fn fuzz() {
    const PIECES: [&str; 24] = [
        "+",
        "-",
        "~",
        "<",
        ">",
        "(",
        ")",
        "*",
        "\"",
        "@",
        "%",
        " ",
        " ",
        "\t",
        "\n",
        "\0",
        "3",
        "apple",
        "app",
        "the",
        "cherry",
        "数据",
        "É",
        "99999999999999999999",
    ];
    let seconds = std::env::var("FULLTEXT_FUZZ_SECONDS").map_or(0, |text| text.parse().expect("a number"));
    let deadline = Instant::now() + Duration::from_secs(seconds);
    for seed in (0..).take_while(|seed| *seed < 5000 || Instant::now() < deadline) {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut text = String::new();
        for _ in 0..rng.random_range(0..24) {
            match PIECES.get(rng.random_range(0..=PIECES.len())) {
                Some(piece) => text.push_str(piece),
                None => text.push(rng.random()),
            }
        }
        let parser = if rng.random() { FullTextParser::BuiltIn } else { FullTextParser::Ngram };
        let _ = search(&DOCUMENTS, parser, &text, MODES[rng.random_range(0..MODES.len())]);
    }
}

proptest! {
    #[test]
    fn postings_and_text_give_the_same_relevance(
        documents in prop::collection::vec(["([bcÇ]{2,4}[ ,]){0,6}", "([bc]{3} |the ){0,4}"], 1..12),
        text in "([-+~<>]?([bc]{2,4}\\*?|\"[bc]{3} (the )?[bc]{3}\"( @[0-4])?|\\(\\+?[bc]{3} -?[bc]{3}\\)) ){1,4}",
        mode in prop::sample::select(MODES.to_vec()),
        parser in prop::sample::select(vec![FullTextParser::BuiltIn, FullTextParser::Ngram]),
    ) {
        let documents: Vec<[&str; 2]> = documents.iter().map(|[a, b]| [a.as_str(), b.as_str()]).collect();
        prop_assert!(search(&documents, parser, &text, mode).is_ok());
    }
}
