//! Matching and ranking of documents.
//!
//! ```text
//! relevance = adjustment + Σ frequency × idf²   over the words that matched, in single precision
//! idf       = log10(rows / documents with the word)
//! ```
//!
//! The adjustment is -1, 0 or 1, from the operators `<`, `>` and `~`. As in InnoDB, the documents of a word
//! are counted again each time that the query looks it up, and a prefix is one word whose frequency is that
//! of its first term in the document.
//!
//! One evaluator serves postings that were read from the index and postings that are derived from a row's
//! text, so both give the same relevance. A search proceeds as follows:
//!
//! 1. Read the postings of [`Search::terms`].
//! 2. Pass the text of the [`Search::phrase_candidates`] to [`Search::verify_phrases`].
//! 3. For query expansion, pass the text of the documents from [`Search::begin_expansion`] to
//!    [`Search::expand`], and read the postings of the new terms.
//! 4. Call [`Search::rank`]. From then on, [`Search::relevance`] scores any text.

use std::collections::BTreeMap;

use ahash::AHashMap;
use rutile_base::checkpoint::checkpoint;
use rutile_error::{Error, Result};
use rutile_types::Collation;

use super::analyzer::{Analyzer, FullTextOptions};
use super::query::{self, Operand, Operator, SearchMode, SearchSyntax};

/// Maximum number of indexed tokens in a phrase.
const PHRASE_TERMS_MAX: usize = 128;
/// The ratio of rows to documents that is assumed for a word in every row, so that its relevance is not 0.
const UBIQUITOUS_RATIO: f64 = 1.0001;

/// A term that a search looks up, or all terms with a prefix.
#[derive(Debug)]
pub struct Term {
    /// The term's key, or the start of the keys if `is_prefix`.
    pub key: Vec<u8>,
    pub is_prefix: bool,
    /// The complete key of a prefix, if the collation has more levels than the primary weights in `key`.
    all_levels: Option<(Collation, Vec<u8>)>,
    /// Index into `Search::words`.
    word: usize,
    /// Whether query expansion searches for the term.
    is_expansion: bool,
}

impl Term {
    /// Returns whether the keys that start with [`Term::key`] must be checked with [`Term::matches`].
    #[must_use]
    pub fn needs_recheck(&self) -> bool {
        self.all_levels.is_some()
    }

    /// Returns whether the search looks up the term with this key.
    #[must_use]
    pub fn matches(&self, key: &[u8]) -> bool {
        match &self.all_levels {
            Some((collation, prefix)) => collation.word_key_starts_with(key, prefix),
            None if self.is_prefix => key.starts_with(&self.key),
            None => key == self.key,
        }
    }
}

/// The unit that contributes to the relevance: a term and the prefix with the same text.
#[derive(Debug, Default)]
struct Word {
    /// Index of the exact term in `Search::terms`.
    exact: Option<usize>,
    /// Index of the prefix in `Search::terms`.
    prefix: Option<usize>,
    /// The number of the first lookup that matched a document. Words are summed in this order.
    first_match: Option<usize>,
    idf: f64,
}

/// The occurrences of a term in a document, which is identified by a `D`.
#[derive(Debug, Clone)]
pub struct Posting<D> {
    pub document: D,
    /// Index into [`Search::terms`].
    pub term: u32,
    pub frequency: u32,
}

/// The postings of a search's terms, and the phrases that were found in their documents.
#[derive(Debug)]
pub struct Postings<D> {
    /// Sorted by document and term, and then by key for a prefix.
    entries: Vec<Posting<D>>,
    /// The sorted indexes into `Search::phrases` that each document contains.
    phrases: BTreeMap<D, Vec<usize>>,
}

impl<D> Default for Postings<D> {
    fn default() -> Self {
        Postings { entries: Vec::new(), phrases: BTreeMap::new() }
    }
}

impl<D: Ord> Postings<D> {
    /// Adds postings. Terms must be added in order, and the postings of a prefix in key order.
    pub fn extend(&mut self, mut postings: Vec<Posting<D>>) {
        if !self.entries.is_empty() {
            self.entries.append(&mut postings);
            postings = std::mem::take(&mut self.entries);
        }
        checkpoint(postings.len());
        postings.sort_by(|a, b| a.document.cmp(&b.document));
        self.entries = postings;
    }

    fn documents(&self) -> impl Iterator<Item = Document<'_, D>> {
        self.entries.chunk_by(|a, b| a.document == b.document).map(|postings| {
            let phrases = self.phrases.get(&postings[0].document).map_or(&[][..], Vec::as_slice);
            Document { postings, phrases }
        })
    }
}

/// The part of [`Postings`] that belongs to one document.
struct Document<'a, D> {
    postings: &'a [Posting<D>],
    phrases: &'a [usize],
}

impl<D> Document<'_, D> {
    fn postings_of(&self, term: usize) -> &[Posting<D>] {
        let rest = &self.postings[self.postings.partition_point(|posting| (posting.term as usize) < term)..];
        &rest[..rest.partition_point(|posting| posting.term as usize == term)]
    }

    fn has_all(&self, terms: &[usize]) -> bool {
        terms.iter().all(|term| !self.postings_of(*term).is_empty())
    }
}

/// A phrase or a proximity search.
#[derive(Debug)]
struct Phrase {
    /// The terms of the indexed tokens.
    indexed: Vec<usize>,
    /// The terms of all tokens, from the first indexed one on.
    sequence: Vec<usize>,
    distance: usize,
}

impl Phrase {
    /// Returns whether postings alone cannot tell if a document contains the phrase.
    fn needs_text(&self) -> bool {
        self.sequence.len() > 1
    }

    /// Returns whether the phrase occurs in a document, given as the term of each token of each column. Only
    /// a proximity search continues from one column to the next.
    fn occurs_in(&self, columns: &[Vec<Option<usize>>]) -> bool {
        checkpoint(columns.iter().map(Vec::len).sum());
        if self.distance == 0 {
            let mut windows = columns.iter().flat_map(|tokens| tokens.windows(self.sequence.len()));
            return windows.any(|window| window.iter().zip(&self.sequence).all(|(a, b)| *a == Some(*b)));
        }
        let mut last_seen = vec![None; self.indexed.len()];
        columns.iter().flatten().enumerate().any(|(position, token)| {
            for (term, seen) in self.indexed.iter().zip(&mut last_seen) {
                if *token == Some(*term) {
                    *seen = Some(position);
                }
            }
            last_seen.iter().all(|seen| seen.is_some_and(|seen| position - seen < self.distance))
        })
    }
}

/// A clause whose tokens have been resolved to terms.
#[derive(Debug)]
struct Clause {
    operator: Operator,
    /// Whether the clause can only remove documents: it is excluded, or follows another required one.
    only_removes: bool,
    /// The position of the clause among all lookups of the query. A phrase takes a number for each term.
    number: usize,
    target: Target,
}

#[derive(Debug)]
enum Target {
    Term(usize),
    Phrase(usize),
    Group(Vec<Clause>),
}

/// The working memory of the evaluator, and what it has observed in all documents.
#[derive(Default)]
struct Trace {
    /// The words that have matched the current document, each with the number of its lookup.
    matched: Vec<(usize, usize)>,
    /// By clause number, whether any document had been found before the clause. Empty if it is not recorded.
    had_documents: Vec<bool>,
    /// `Word::first_match` of each word. Empty if it is not recorded.
    first_matches: Vec<Option<usize>>,
}

/// A parsed search of one index.
#[derive(Debug)]
pub struct Search {
    options: FullTextOptions,
    collation: Collation,
    clauses: Vec<Clause>,
    lookup_count: usize,
    terms: Vec<Term>,
    /// The indexes of the `terms` that are prefixes.
    prefixes: Vec<usize>,
    words: Vec<Word>,
    words_by_key: AHashMap<Vec<u8>, usize>,
    phrases: Vec<Phrase>,
    is_expanded: bool,
}

impl Search {
    /// Parses a search string for an index with these options and this collation.
    ///
    /// # Errors
    ///
    /// Fails with error 1064 for bad syntax, 209 for too deep nesting and 191 for too long a phrase.
    pub fn new(
        text: &str,
        mode: SearchMode,
        syntax: SearchSyntax,
        options: &FullTextOptions,
        collation: Collation,
    ) -> Result<Search> {
        let mut search = Search {
            options: options.clone(),
            collation,
            clauses: Vec::new(),
            lookup_count: 0,
            terms: Vec::new(),
            prefixes: Vec::new(),
            words: Vec::new(),
            words_by_key: AHashMap::default(),
            phrases: Vec::new(),
            is_expanded: false,
        };
        let analyzer = Analyzer::new(options, collation);
        search.clauses = search.resolve(query::parse(text, mode, syntax, analyzer)?, analyzer)?;
        Ok(search)
    }

    fn resolve(
        &mut self,
        parsed: Vec<(Operator, Operand<'_>)>,
        analyzer: Analyzer<'_>,
    ) -> Result<Vec<Clause>> {
        let mut clauses = Vec::with_capacity(parsed.len());
        let mut has_required = false;
        for (operator, operand) in parsed {
            let number = self.lookup_count;
            self.lookup_count += 1;
            let target = match operand {
                Operand::Word { token, is_prefix } => {
                    Target::Term(self.add_token(token, is_prefix, analyzer))
                }
                Operand::Group(group) => Target::Group(self.resolve(group, analyzer)?),
                Operand::Phrase { tokens, distance } => {
                    let mut phrase = Phrase { indexed: Vec::new(), sequence: Vec::new(), distance };
                    for token in tokens.into_iter().skip_while(|token| !analyzer.is_indexed(token)) {
                        let term = self.add_token(token, false, analyzer);
                        phrase.sequence.push(term);
                        phrase.indexed.extend(analyzer.is_indexed(token).then_some(term));
                    }
                    if phrase.indexed.len() > PHRASE_TERMS_MAX {
                        return Err(Error::FullTextPhraseTooLong);
                    }
                    self.lookup_count += phrase.indexed.len();
                    self.phrases.push(phrase);
                    Target::Phrase(self.phrases.len() - 1)
                }
            };
            let is_required = operator == Operator::Required;
            let only_removes = operator == Operator::Excluded || (is_required && has_required);
            has_required |= is_required;
            clauses.push(Clause { operator, only_removes, number, target });
        }
        Ok(clauses)
    }

    fn add_token(&mut self, token: &str, is_prefix: bool, analyzer: Analyzer<'_>) -> usize {
        let mut key = Vec::new();
        analyzer.write_key(token, &mut key);
        self.add_term(key, is_prefix.then(|| analyzer.prefix_key(token)))
    }

    /// Returns the index of the term with this key, or of the prefix with the same text. Adds it if it is
    /// new.
    fn add_term(&mut self, key: Vec<u8>, prefix: Option<Vec<u8>>) -> usize {
        checkpoint(1);
        let word = *self.words_by_key.entry(key.clone()).or_insert_with(|| {
            self.words.push(Word::default());
            self.words.len() - 1
        });
        let is_prefix = prefix.is_some();
        let term = if is_prefix { &mut self.words[word].prefix } else { &mut self.words[word].exact };
        *term.get_or_insert_with(|| {
            self.prefixes.extend(is_prefix.then_some(self.terms.len()));
            let all_levels =
                prefix.as_ref().filter(|prefix| **prefix != key).map(|_| (self.collation, key.clone()));
            self.terms.push(Term {
                key: prefix.unwrap_or(key),
                is_prefix,
                all_levels,
                word,
                is_expansion: false,
            });
            self.terms.len() - 1
        })
    }

    /// Returns the terms whose postings are needed.
    #[must_use]
    pub fn terms(&self) -> &[Term] {
        &self.terms
    }

    /// Returns the documents whose text decides whether they contain a phrase.
    pub fn phrase_candidates<D: Ord + Clone>(&self, postings: &Postings<D>) -> Vec<D> {
        let phrases: Vec<&Phrase> = self.phrases.iter().filter(|phrase| phrase.needs_text()).collect();
        if phrases.is_empty() {
            return Vec::new();
        }
        let candidates = postings.documents().filter(|document| {
            checkpoint(phrases.len());
            phrases.iter().any(|phrase| document.has_all(&phrase.indexed))
        });
        candidates.map(|document| document.postings[0].document.clone()).collect()
    }

    /// Records which phrases occur in the columns of a document.
    pub fn verify_phrases<D: Ord>(&self, postings: &mut Postings<D>, document: D, columns: &[&str]) {
        let (_, phrases) = self.analyze(columns);
        if !phrases.is_empty() {
            postings.phrases.insert(document, phrases);
        }
    }

    /// Returns the documents that the query itself finds, whose terms [`Search::expand`] adds to it.
    pub fn begin_expansion<D: Ord + Clone>(&mut self, postings: &Postings<D>) -> Vec<D> {
        self.observe(postings);
        let mut trace = Trace::default();
        let found =
            postings.documents().filter(|document| self.evaluate_query(document, &mut trace).is_some());
        found.map(|document| document.postings[0].document.clone()).collect()
    }

    /// Adds the terms of a document to the search, except those that have already matched.
    pub fn expand(&mut self, columns: &[&str]) {
        let mut keys = Vec::new();
        let has_matched = |word: usize| self.words[word].first_match.is_some();
        let Ok(()) = self.analyzer().for_each_term(columns.iter().copied(), |key, _| {
            let mut prefixes = self.prefixes.iter().map(|term| &self.terms[*term]);
            let is_known = self.words_by_key.get(key).is_some_and(|word| has_matched(*word))
                || prefixes.any(|prefix| has_matched(prefix.word) && prefix.matches(key));
            keys.extend((!is_known).then(|| key.to_vec()));
            Ok::<(), std::convert::Infallible>(())
        });
        for key in keys {
            let term = self.add_term(key, None);
            self.terms[term].is_expansion = true;
            self.is_expanded = true;
        }
    }

    /// Computes the weights of the words for a table of `rows` rows. Returns the documents whose relevance is
    /// not 0, in ascending order.
    pub fn rank<D: Ord + Clone>(&mut self, postings: &Postings<D>, rows: u64) -> Vec<(D, f32)> {
        let had_documents = self.observe(postings);
        let mut per_term = vec![0; self.terms.len()];
        postings.entries.iter().for_each(|posting| per_term[posting.term as usize] += 1);
        let mut expansion: Vec<usize> =
            (0..self.terms.len()).filter(|i| self.terms[*i].is_expansion).collect();
        expansion.sort_unstable_by_key(|term| &self.terms[*term].key);
        for (position, term) in expansion.iter().enumerate() {
            self.words[self.terms[*term].word].first_match = Some(self.lookup_count + position);
        }
        let mut lookups = expansion;
        self.collect_lookups(&self.clauses, &had_documents, &per_term, &mut lookups);
        let mut per_word = vec![0; self.words.len()];
        lookups.into_iter().for_each(|term| per_word[self.terms[term].word] += per_term[term]);
        for (word, documents) in self.words.iter_mut().zip(per_word) {
            let ratio = rows.max(1) as f64 / documents.max(1) as f64;
            word.idf = if ratio == 1.0 { UBIQUITOUS_RATIO } else { ratio }.log10();
        }
        let mut trace = Trace::default();
        let scored = postings.documents().filter_map(|document| {
            let relevance = self.score(&document, &mut trace);
            (relevance != 0.0).then(|| (document.postings[0].document.clone(), relevance))
        });
        scored.collect()
    }

    /// Returns the relevance of a document with these columns, using the weights from [`Search::rank`].
    #[must_use]
    pub fn relevance(&self, columns: &[&str]) -> f32 {
        let (postings, phrases) = self.analyze(columns);
        self.score(&Document { postings: &postings, phrases: &phrases }, &mut Trace::default())
    }

    fn analyzer(&self) -> Analyzer<'_> {
        Analyzer::new(&self.options, self.collation)
    }

    /// Returns the postings that the index holds for the search's terms in a document, and the phrases in it.
    fn analyze(&self, columns: &[&str]) -> (Vec<Posting<()>>, Vec<usize>) {
        let analyzer = self.analyzer();
        let needs_text = self.phrases.iter().any(Phrase::needs_text);
        let mut key = Vec::new();
        let mut hits = Vec::new();
        let mut sequences = vec![Vec::new(); columns.len()];
        for (text, sequence) in columns.iter().zip(&mut sequences) {
            analyzer.for_each_token(text, |token| {
                key.clear();
                analyzer.write_key(token, &mut key);
                checkpoint(self.prefixes.len());
                let exact = self.words_by_key.get(&key).and_then(|word| self.words[*word].exact);
                let prefixes = self.prefixes.iter().filter(|term| self.terms[**term].matches(&key));
                let terms = exact.iter().chain(prefixes).filter(|_| analyzer.is_indexed(token));
                hits.extend(terms.map(|term| (*term as u32, key.clone())));
                sequence.extend(needs_text.then_some(exact));
            });
        }
        hits.sort_unstable();
        let posting =
            |equal: &[(u32, _)]| Posting { document: (), term: equal[0].0, frequency: equal.len() as u32 };
        let postings: Vec<Posting<()>> = hits.chunk_by(|a, b| a == b).map(posting).collect();
        let document = Document { postings: &postings, phrases: &[] };
        let occurs = |phrase: &Phrase| {
            phrase.needs_text() && document.has_all(&phrase.indexed) && phrase.occurs_in(&sequences)
        };
        let phrases = (0..self.phrases.len()).filter(|i| occurs(&self.phrases[*i])).collect();
        (postings, phrases)
    }

    /// Evaluates the query for all documents to find each word's first match. Returns `Trace::had_documents`.
    fn observe<D: Ord>(&mut self, postings: &Postings<D>) -> Vec<bool> {
        let had_documents = vec![false; self.lookup_count];
        let first_matches = vec![None; self.words.len()];
        let mut trace = Trace { matched: Vec::new(), had_documents, first_matches };
        for document in postings.documents() {
            self.evaluate_query(&document, &mut trace);
        }
        self.words.iter_mut().zip(trace.first_matches).for_each(|(word, first)| word.first_match = first);
        trace.had_documents
    }

    /// Appends the terms that InnoDB looks up, as often as it does. It skips a term that could only remove
    /// documents if there are none, and the rest of a phrase after a term that no document has.
    fn collect_lookups(
        &self,
        clauses: &[Clause],
        had_documents: &[bool],
        per_term: &[u64],
        out: &mut Vec<usize>,
    ) {
        for clause in clauses {
            match &clause.target {
                Target::Term(_) if clause.only_removes && !had_documents[clause.number] => {}
                Target::Term(term) => out.push(*term),
                Target::Phrase(phrase) => {
                    out.extend(self.phrases[*phrase].indexed.iter().take_while(|term| per_term[**term] > 0));
                }
                Target::Group(group) => self.collect_lookups(group, had_documents, per_term, out),
            }
        }
    }

    fn score<D>(&self, document: &Document<'_, D>, trace: &mut Trace) -> f32 {
        let adjustment = self.evaluate_query(document, trace).unwrap_or(0);
        let matched = &mut trace.matched;
        if self.is_expanded {
            let terms = document.postings.iter().map(|posting| &self.terms[posting.term as usize]);
            matched.extend(terms.filter(|term| term.is_expansion).map(|term| (term.word, 0)));
        }
        matched.sort_unstable_by_key(|(word, _)| (self.words[*word].first_match, *word));
        matched.dedup_by_key(|(word, _)| *word);
        matched.iter().fold(f32::from(adjustment), |sum, (word, _)| {
            let Word { exact, prefix, idf, .. } = &self.words[*word];
            let postings = exact.iter().chain(prefix).filter_map(|term| document.postings_of(*term).first());
            let frequency =
                postings.min_by_key(|posting| posting.term).map_or(0, |posting| posting.frequency);
            sum + (f64::from(frequency) * idf * idf) as f32
        })
    }

    fn evaluate_query<D>(&self, document: &Document<'_, D>, trace: &mut Trace) -> Option<i8> {
        trace.matched.clear();
        self.evaluate(&self.clauses, document, trace)
    }

    /// Returns the adjustment of a document's relevance, or `None` if the clauses do not find it. If they do,
    /// its words are appended to `trace.matched`.
    fn evaluate<D>(&self, clauses: &[Clause], document: &Document<'_, D>, trace: &mut Trace) -> Option<i8> {
        checkpoint(clauses.len());
        let start = trace.matched.len();
        let mut found = None;
        for clause in clauses {
            if let Some(had_documents) = trace.had_documents.get_mut(clause.number) {
                *had_documents |= found.is_some();
            }
            let known = trace.matched.len();
            if let Some((own, terms)) = self.evaluate_target(clause, document, trace) {
                // Each term of a prefix changes the adjustment, which two changes take to its limit.
                let change = terms.min(2) as i8;
                found = match clause.operator {
                    Operator::Optional => found.or(Some(own)),
                    Operator::Required if !clause.only_removes => Some(found.unwrap_or(0) + own),
                    Operator::Required => found.map(|adjustment| adjustment + own),
                    Operator::Excluded => None,
                    Operator::Negated => found.map(|adjustment| adjustment - change),
                    Operator::Lowered => Some(found.unwrap_or(own) - change),
                    Operator::Raised => Some(found.unwrap_or(own) + change),
                };
                found = found.map(|adjustment| adjustment.clamp(-1, 1));
            } else if clause.operator == Operator::Required {
                found = None;
            }
            if found.is_none() {
                trace.matched.truncate(start);
            }
            for (word, number) in trace.matched.iter().skip(known) {
                if let Some(first) = trace.first_matches.get_mut(*word) {
                    *first = Some(first.map_or(*number, |first| first.min(*number)));
                }
            }
        }
        found
    }

    /// Returns the adjustment of a clause's operand and the number of terms that match it, if there are any.
    fn evaluate_target<D>(
        &self,
        clause: &Clause,
        document: &Document<'_, D>,
        trace: &mut Trace,
    ) -> Option<(i8, usize)> {
        let (terms, count) = match &clause.target {
            Target::Group(group) => return Some((self.evaluate(group, document, trace)?, 1)),
            Target::Term(term) => (std::slice::from_ref(term), document.postings_of(*term).len()),
            Target::Phrase(index) => {
                let phrase = &self.phrases[*index];
                let occurs = if phrase.needs_text() {
                    document.phrases.binary_search(index).is_ok()
                } else {
                    !phrase.indexed.is_empty() && document.has_all(&phrase.indexed)
                };
                (phrase.indexed.as_slice(), usize::from(occurs))
            }
        };
        (count > 0).then(|| {
            trace.matched.extend(terms.iter().map(|term| self.terms[*term].word).zip(clause.number..));
            (0, count)
        })
    }
}
