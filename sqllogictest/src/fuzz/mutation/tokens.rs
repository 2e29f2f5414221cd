//! An approximate view of a statement's structure, derived from its tokens and parentheses. The fuzzer does
//! not use the server's parser, and a wrong guess only produces a statement that the server rejects.

use std::ops::Range;

use rand::RngExt;
use rand::rngs::StdRng;

/// Words that end a list item or follow a table name, and are therefore neither columns nor aliases.
const KEYWORDS: &str = "ALL AND AS ASC BETWEEN BY CASE COLLATE CROSS DESC DISTINCT ELSE END EXCEPT EXISTS FOR \
    FORCE FROM GROUP HAVING IGNORE IN INNER INSERT INTERSECT INTERVAL INTO IS JOIN LATERAL LEFT LIKE LIMIT LOCK \
    NATURAL NOT ON OR ORDER OVER PARTITION RECURSIVE RIGHT SELECT SET STRAIGHT_JOIN THEN UNION USE USING VALUES \
    WHEN WHERE WINDOW WITH XOR";
/// Words that separate the lists and conditions of a statement.
const CLAUSES: &str = "BY EXCEPT FOR FROM GROUP HAVING INTERSECT INTO JOIN LIMIT ON ORDER SELECT SET UNION \
    VALUES WHERE WINDOW WITH";
/// Tokens after which a name is a value.
const VALUE_PREFIXES: &str = "( , = < > + - * / AND BY ELSE HAVING NOT ON OR SELECT THEN WHEN WHERE";

/// Returns a random element, or `None` if there is none.
pub fn pick<T: Clone>(rng: &mut StdRng, items: &[T]) -> Option<T> {
    (!items.is_empty()).then(|| items[rng.random_range(0..items.len())].clone())
}

/// The words, numbers, quoted strings and symbols of a statement, each with its trailing whitespace.
pub struct Tokens {
    pub words: Vec<String>,
}

impl Tokens {
    pub fn new(statement: &str) -> Tokens {
        let mut words: Vec<String> = Vec::new();
        let mut quote = None;
        for c in statement.chars() {
            let joins = match (quote, words.last().and_then(|word| word.chars().last())) {
                (_, None) => false,
                (Some(_), _) => true,
                (None, Some(last)) => c.is_whitespace() || (is_word_char(c) && is_word_char(last)),
            };
            match quote {
                Some(open) if c == open => quote = None,
                None if matches!(c, '\'' | '"' | '`') => quote = Some(c),
                _ => {}
            }
            match words.last_mut() {
                Some(word) if joins => word.push(c),
                _ => words.push(c.to_string()),
            }
        }
        Tokens { words }
    }

    /// Returns a token without its whitespace, or an empty string beyond the end.
    pub fn word(&self, index: usize) -> &str {
        self.words.get(index).map_or("", |word| word.trim())
    }

    /// Returns whether a token is one of the space-separated `words`, ignoring case.
    pub fn is(&self, index: usize, words: &str) -> bool {
        let word = self.word(index);
        words.split(' ').any(|candidate| candidate.eq_ignore_ascii_case(word))
    }

    /// Returns whether any word is one of the space-separated `words`, ignoring case.
    pub fn has(&self, words: &str) -> bool {
        let candidates: Vec<&str> = words.split(' ').collect();
        let mut tokens =
            self.words.iter().filter(|word| word.starts_with(char::is_alphabetic)).map(|word| word.trim());
        tokens.any(|word| candidates.iter().any(|candidate| candidate.eq_ignore_ascii_case(word)))
    }

    /// Returns whether the statement is a query that returns its rows to the client.
    pub fn is_query(&self) -> bool {
        self.is(0, "SELECT WITH TABLE VALUES (") && !self.has("INTO UPDATE DELETE")
    }

    pub fn is_integer(&self, index: usize) -> bool {
        self.word(index).parse::<u32>().is_ok()
    }

    pub fn is_string(&self, index: usize) -> bool {
        let word = self.word(index);
        word.len() >= 2 && word.starts_with('\'') && word.ends_with('\'')
    }

    /// Returns whether a token can be the name of a column, table or function.
    pub fn is_name(&self, index: usize) -> bool {
        self.word(index).starts_with(|c: char| c.is_alphabetic() || c == '`') && !self.is(index, KEYWORDS)
    }

    pub fn text(&self, range: Range<usize>) -> String {
        self.words[range].concat()
    }

    /// Returns the statement with `text` in place of a range of tokens.
    pub fn replace(&self, range: Range<usize>, text: &str) -> String {
        format!("{} {text} {}", self.words[..range.start].concat(), self.words[range.end..].concat())
    }

    /// Returns the end of the token at `index`, or of the parenthesized group that it opens.
    fn group_end(&self, index: usize) -> usize {
        let mut depth = 0;
        for end in index..self.words.len() {
            depth += i32::from(self.word(end) == "(") - i32::from(self.word(end) == ")");
            if depth <= 0 {
                return end + 1;
            }
        }
        self.words.len()
    }

    /// Returns the literals, columns, function calls and subqueries.
    pub fn operands(&self) -> Vec<Range<usize>> {
        let operand = |index: usize| {
            let is_literal =
                self.is_string(index) || self.word(index).starts_with(|c: char| c.is_ascii_digit());
            let is_subquery = self.word(index) == "(" && self.is(index + 1, "SELECT");
            if is_literal {
                Some(index..index + 1)
            } else if !self.is(index - 1, VALUE_PREFIXES) {
                None
            } else if self.is_name(index) && self.word(index + 1) == "(" {
                Some(index..self.group_end(index + 1))
            } else {
                (is_subquery || self.is_name(index)).then(|| index..self.group_end(index))
            }
        };
        (1..self.words.len()).filter_map(operand).collect()
    }

    /// Returns the list items or conditions that follow any of the space-separated `prefixes`.
    pub fn items_after(&self, prefixes: &str) -> Vec<Range<usize>> {
        let item = |start: usize| {
            let mut end = start;
            while end < self.words.len() && !self.is(end, ", )") && !self.is(end, CLAUSES) {
                end = self.group_end(end);
            }
            start..end
        };
        let starts = (1..self.words.len()).filter(|index| self.is(index - 1, prefixes));
        starts.map(item).filter(|range| !range.is_empty()).collect()
    }
}

fn is_word_char(c: char) -> bool {
    c.is_alphanumeric() || matches!(c, '_' | '.' | '@' | '$')
}

#[cfg(test)]
mod tests {
    use super::Tokens;

    #[test]
    fn splits_words_numbers_strings_and_symbols() {
        let got = Tokens::new("SELECT t.a+1, 'it is' FROM `a b`").words;
        assert_eq!(got, ["SELECT ", "t.a", "+", "1", ", ", "'it is' ", "FROM ", "`a b`"]);
    }

    #[test]
    fn finds_operands_and_conditions() {
        let tokens = Tokens::new("SELECT f(a) FROM t WHERE b IN (1, 2) ORDER BY c");
        let operands: Vec<String> = tokens.operands().into_iter().map(|range| tokens.text(range)).collect();
        assert_eq!(operands, ["f(a) ", "a", "b ", "1", "2", "c"]);
        assert_eq!(tokens.text(tokens.items_after("WHERE").remove(0)), "b IN (1, 2) ");
    }
}
