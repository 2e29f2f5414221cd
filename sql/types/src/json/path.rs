//! JSON path expressions, such as `$.a[0].*`, `$[1 to last]` and `$**.b`.

use std::collections::HashSet;

use rutile_base::checkpoint::checkpoint;

use super::{Json, JsonView, parse, print::quoted};

/// One step of a path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Leg {
    Member(String),
    AnyMember,
    Cell(Index),
    Cells(Index, Index),
    AnyCell,
    /// `**`: the value and all its descendants.
    Ellipsis,
}

/// An array index in a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Index {
    FromStart(usize),
    /// Offset from the end; `last` is 0.
    FromEnd(usize),
}

impl Index {
    /// Resolves the index for an array of this length. The result may be past the end; `None` means before
    /// the start.
    #[must_use]
    pub fn resolve(self, length: usize) -> Option<usize> {
        match self {
            Index::FromStart(index) => Some(index),
            Index::FromEnd(back) => length.checked_sub(back + 1),
        }
    }
}

/// A JSON path from the root of a document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JsonPath(pub Vec<Leg>);

/// Maximum number of legs in a path. Each is one level of recursion.
const LEGS_MAX: usize = 1000;

struct PathParser<'a> {
    text: &'a str,
    pos: usize,
}

impl PathParser<'_> {
    fn rest(&self) -> &str {
        &self.text[self.pos..]
    }

    fn skip_whitespace(&mut self) {
        self.pos += self.rest().len() - self.rest().trim_start().len();
    }

    fn eat(&mut self, word: &str) -> bool {
        let is_match = self.rest().starts_with(word);
        self.pos += if is_match { word.len() } else { 0 };
        is_match
    }

    fn name(&mut self) -> Option<String> {
        if self.rest().starts_with('"') {
            let escaped =
                |at: usize| self.rest()[..at].bytes().rev().take_while(|b| *b == b'\\').count() % 2 == 1;
            let end = self.rest().match_indices('"').skip(1).find(|(at, _)| !escaped(*at))?.0 + 1;
            let name = parse(&self.rest()[..end]).ok()?;
            self.pos += end;
            return match name {
                Json::String(name) => Some(name),
                _ => None,
            };
        }
        let is_part = |(offset, c): (usize, char)| {
            c.is_alphabetic()
                || c == '_'
                || c == '$'
                || (offset > 0 && (c.is_alphanumeric() || c == '\u{200c}'))
        };
        let length =
            self.rest().char_indices().take_while(|part| is_part(*part)).map(|(_, c)| c.len_utf8()).sum();
        let name = self.rest()[..length].to_owned();
        self.pos += length;
        (!name.is_empty()).then_some(name)
    }

    fn number(&mut self) -> Option<usize> {
        let length = self.rest().bytes().take_while(u8::is_ascii_digit).count();
        let number = self.rest()[..length].parse::<u32>().ok()?;
        self.pos += length;
        Some(number as usize)
    }

    fn index(&mut self) -> Option<Index> {
        self.skip_whitespace();
        if !self.eat("last") {
            return self.number().map(Index::FromStart);
        }
        // Whitespace before `to` belongs to the range.
        if !self.rest().trim_start().starts_with('-') {
            return Some(Index::FromEnd(0));
        }
        self.skip_whitespace();
        self.eat("-");
        self.skip_whitespace();
        self.number().map(Index::FromEnd)
    }

    fn leg(&mut self) -> Option<Leg> {
        if self.eat("**") {
            // `**` must be followed by another leg.
            return (!self.rest().trim_start().is_empty() && !self.rest().starts_with('*'))
                .then_some(Leg::Ellipsis);
        }
        if self.eat(".") {
            self.skip_whitespace();
            return if self.eat("*") { Some(Leg::AnyMember) } else { self.name().map(Leg::Member) };
        }
        if !self.eat("[") {
            return None;
        }
        self.skip_whitespace();
        let leg = if self.eat("*") {
            Leg::AnyCell
        } else {
            let from = self.index()?;
            let before = self.pos;
            self.skip_whitespace();
            if self.pos > before && self.eat("to ") {
                let to = self.index()?;
                // MySQL refuses every reversed range. The others stay valid, because stored definitions may
                // contain them.
                if from == Index::FromEnd(0) && matches!(to, Index::FromEnd(1..)) {
                    return None;
                }
                Leg::Cells(from, to)
            } else {
                Leg::Cell(from)
            }
        };
        self.skip_whitespace();
        self.eat("]").then_some(leg)
    }
}

impl JsonPath {
    /// Parses a path expression.
    ///
    /// # Errors
    ///
    /// Returns the approximate position of the syntax error.
    pub fn parse(text: &str) -> Result<JsonPath, usize> {
        let mut parser = PathParser { text, pos: 0 };
        parser.skip_whitespace();
        if !parser.eat("$") {
            return Err(1);
        }
        let mut legs = Vec::new();
        loop {
            parser.skip_whitespace();
            if parser.rest().is_empty() {
                return Ok(JsonPath(legs));
            }
            if legs.len() == LEGS_MAX {
                return Err(parser.pos);
            }
            legs.push(parser.leg().ok_or(parser.pos)?);
        }
    }

    /// Returns true if the path has a wildcard or range and can match several values.
    #[must_use]
    pub fn has_wildcard(&self) -> bool {
        let is_plain = |leg: &Leg| matches!(leg, Leg::Member(_) | Leg::Cell(_));
        !self.0.iter().all(is_plain)
    }

    /// Returns the values matched in `document`, without duplicates.
    #[must_use]
    pub fn find<'a>(&self, document: JsonView<'a>) -> Vec<JsonView<'a>> {
        let mut matches: Vec<JsonView<'a>> = Vec::new();
        let may_repeat = self.0.contains(&Leg::Ellipsis);
        let mut seen = HashSet::new();
        follow(&self.0, document, &mut |value| {
            if !may_repeat || seen.insert(value.as_ptr()) {
                checkpoint(1);
                matches.push(value);
            }
        });
        matches
    }
}

fn follow<'a>(legs: &[Leg], value: JsonView<'a>, visit: &mut dyn FnMut(JsonView<'a>)) {
    checkpoint(1);
    let Some((leg, rest)) = legs.split_first() else { return visit(value) };
    // A non-array is autowrapped as a one-element array.
    let length = if value.is_array() { value.count() } else { 1 };
    let cell = |position: usize| if value.is_array() { value.element(position) } else { Some(value) };
    match leg {
        Leg::Member(name) => value.member(name).into_iter().for_each(|value| follow(rest, value, visit)),
        Leg::AnyMember if value.is_object() => value.children().for_each(|value| follow(rest, value, visit)),
        Leg::AnyCell if value.is_array() => value.children().for_each(|value| follow(rest, value, visit)),
        Leg::AnyMember | Leg::AnyCell => {}
        Leg::Cell(index) => {
            let position = index.resolve(length).filter(|place| *place < length);
            position.and_then(cell).into_iter().for_each(|value| follow(rest, value, visit));
        }
        Leg::Cells(from, to) => {
            let from = from.resolve(length).unwrap_or(0);
            let Some(to) = to.resolve(length) else { return };
            (from..length.min(to + 1)).filter_map(cell).for_each(|value| follow(rest, value, visit));
        }
        Leg::Ellipsis => {
            follow(rest, value, visit);
            value.children().for_each(|child| follow(legs, child, visit));
        }
    }
}

impl std::fmt::Display for JsonPath {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let index = |index: &Index| match index {
            Index::FromStart(position) => position.to_string(),
            Index::FromEnd(0) => "last".to_owned(),
            Index::FromEnd(back) => format!("last-{back}"),
        };
        f.write_str("$")?;
        for leg in &self.0 {
            match leg {
                Leg::Member(name) => {
                    let plain =
                        JsonPath::parse(&format!("$.{name}")).is_ok_and(|path| path.0 == [leg.clone()]);
                    write!(f, ".{}", if plain { name.clone() } else { quoted(name) })?;
                }
                Leg::AnyMember => f.write_str(".*")?,
                Leg::Cell(cell) => write!(f, "[{}]", index(cell))?,
                Leg::Cells(from, to) => write!(f, "[{} to {}]", index(from), index(to))?,
                Leg::AnyCell => f.write_str("[*]")?,
                Leg::Ellipsis => f.write_str("**")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_matches_agree_with_mysql() {
        let stored = parse(r#"[1,[2,3],{"a":4,"b":[5]}]"#).unwrap().to_bytes();
        let find = |path: &str| {
            let matches = JsonPath::parse(path).unwrap().find(JsonView::new(&stored));
            matches.into_iter().map(|value| value.to_tree().to_string()).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(find("$[1 to 2]"), r#"[2, 3] {"a": 4, "b": [5]}"#);
        assert_eq!(find("$[last-1][last]"), "3");
        assert_eq!(find("$[last - 1][last to last ]"), "3");
        assert_eq!(find("$**[0]"), r#"1 2 3 {"a": 4, "b": [5]} 4 5"#);
        assert_eq!(find("$**.b"), "[5]");
        assert_eq!(find(" $ [2] . * "), "4 [5]");
        assert_eq!(find("$[2][0].a[0]"), "4");
        assert_eq!(find("$[5]"), "");
    }

    #[test]
    fn errors_report_the_position() {
        for (path, position) in [("$[", 2), ("a", 1), ("$.a b", 4), ("$**", 3), ("$.", 2), ("$[1", 3)] {
            assert_eq!(JsonPath::parse(path), Err(position), "{path}");
        }
    }
}
