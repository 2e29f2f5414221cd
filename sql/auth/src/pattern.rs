//! Host and database patterns. `%` matches any number of characters, `_` matches one, and `\` escapes the
//! next.

use rutile_parser::NameCase;

/// Returns whether the text matches the pattern, ignoring case.
pub fn matches(pattern: &str, text: &str) -> bool {
    matches_name(NameCase::Insensitive, pattern, text)
}

/// Returns whether a name matches the pattern.
pub fn matches_name(case: NameCase, pattern: &str, name: &str) -> bool {
    like(case.key(pattern).as_bytes(), case.key(name).as_bytes())
}

/// Matches without exponential backtracking: only the last `%` is retried.
fn like(pattern: &[u8], text: &[u8]) -> bool {
    let mut p = 0;
    let mut t = 0;
    let mut retry = None;
    loop {
        let step = match pattern.get(p) {
            Some(b'%') => {
                retry = Some((p + 1, t));
                p += 1;
                continue;
            }
            None if t == text.len() => return true,
            None => None,
            Some(b'_') => {
                // A character may have several bytes.
                let rest = text.get(t + 1..).unwrap_or_default();
                let continuation_bytes = rest.iter().take_while(|byte| **byte & 0xc0 == 0x80).count();
                (t < text.len()).then_some((1, 1 + continuation_bytes))
            }
            Some(b'\\') if p + 1 < pattern.len() => {
                matches_literal(pattern[p + 1], text, t).then_some((2, 1))
            }
            Some(byte) => matches_literal(*byte, text, t).then_some((1, 1)),
        };
        match (step, &mut retry) {
            (Some((pattern_len, text_len)), _) => {
                p += pattern_len;
                t += text_len;
            }
            (None, Some((pattern_start, text_start))) if *text_start < text.len() => {
                *text_start += 1;
                p = *pattern_start;
                t = *text_start;
            }
            _ => return false,
        }
    }
}

fn matches_literal(byte: u8, text: &[u8], offset: usize) -> bool {
    text.get(offset) == Some(&byte)
}

/// Returns whether `pattern` matches every name that the pattern `other` matches.
pub fn covers(case: NameCase, pattern: &str, other: &str) -> bool {
    let pattern = tokens(&case.key(pattern));
    let other = tokens(&case.key(other));
    // For each length, whether the tokens of `pattern` so far cover that prefix of `other`.
    let mut covered = vec![false; other.len() + 1];
    covered[0] = true;
    for token in pattern {
        let previous = covered.clone();
        covered[0] &= token == Token::AnySequence;
        for (index, other) in other.iter().enumerate() {
            covered[index + 1] = match token {
                Token::AnySequence => previous[index + 1] || covered[index],
                Token::AnyChar => previous[index] && *other != Token::AnySequence,
                Token::Char(_) => previous[index] && *other == token,
            };
        }
    }
    covered[other.len()]
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Token {
    Char(char),
    AnyChar,
    AnySequence,
}

fn tokens(pattern: &str) -> Vec<Token> {
    let mut chars = pattern.chars();
    let next = || {
        Some(match chars.next()? {
            '%' => Token::AnySequence,
            '_' => Token::AnyChar,
            '\\' => Token::Char(chars.next().unwrap_or('\\')),
            other => Token::Char(other),
        })
    };
    std::iter::from_fn(next).collect()
}

/// The specificity of a name without wildcards.
pub const NO_PATTERN: (usize, bool) = (usize::MAX, true);

/// Returns the specificity of a pattern. A name without wildcards ranks highest, then the longest literal
/// prefix; after equal prefixes, `_` ranks above `%`.
pub fn specificity(pattern: &str) -> (usize, bool) {
    let mut escaped = false;
    for (position, byte) in pattern.bytes().enumerate() {
        match byte {
            _ if escaped => escaped = false,
            b'\\' => escaped = true,
            b'%' | b'_' => return (position, byte == b'_'),
            _ => {}
        }
    }
    NO_PATTERN
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_mysql_matches_them() {
        assert!(matches("%", "") && matches("%", "shop"));
        assert!(matches("shop\\_%", "SHOP_1") && !matches("shop\\_%", "shop1"));
        assert!(matches("shop_%", "shop1") && !matches("shop_%", "shop"));
        assert!(matches("%a%b", "xaxbxb") && !matches("%a%b", "xaxbxc"));
        assert!(matches("_ber", "über") && matches("Über", "über"));
        assert!(specificity("shop") == NO_PATTERN && specificity("shop\\_%") < NO_PATTERN);
        assert!(
            specificity("shop\\_%") > specificity("shop_") && specificity("shop_") > specificity("shop%")
        );
    }
}
