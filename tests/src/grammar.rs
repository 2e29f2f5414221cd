//! Seeded generation of text from a grammar.
//!
//! A line `name:` starts a rule. The indented lines after it are its alternatives, which ` | ` separates too.
//! In an alternative, `$name` stands for the text of a rule. Lines that start with `#` are comments.

use std::collections::HashMap;

/// The rules of a grammar, and the source of the choices among their alternatives.
pub struct Grammar {
    rules: HashMap<String, Vec<String>>,
    /// The state of SplitMix64.
    random: u64,
}

impl Grammar {
    #[must_use]
    pub fn new(text: &str, seed: u64) -> Grammar {
        let mut rules = HashMap::<String, Vec<String>>::new();
        let mut name = "";
        for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            match line.strip_prefix("  ") {
                Some(alternatives) => {
                    rules
                        .entry(name.to_owned())
                        .or_default()
                        .extend(alternatives.split(" | ").map(str::to_owned));
                }
                None => name = line.trim_end_matches(':'),
            }
        }
        Grammar { rules, random: seed }
    }

    /// Returns a random number below `end`.
    pub fn below(&mut self, end: usize) -> usize {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ (self.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % end as u64) as usize
    }

    /// Returns a random alternative of a rule, without expanding it.
    pub fn choose(&mut self, name: &str) -> String {
        let count = self.rules.get(name).unwrap_or_else(|| panic!("the grammar has no rule {name}")).len();
        let choice = self.below(count);
        self.rules[name][choice].clone()
    }

    /// Returns a random text of a rule. `$nothing` is empty.
    pub fn generate(&mut self, name: &str) -> String {
        if name == "nothing" {
            return String::new();
        }
        let alternative = self.choose(name);
        expand(&alternative, |name| self.generate(name))
    }
}

/// Replaces each `$name` in `alternative` by `generate(name)`.
pub fn expand(alternative: &str, mut generate: impl FnMut(&str) -> String) -> String {
    let mut parts = alternative.split('$');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|c: char| c.is_ascii_lowercase() || c == '_');
        text += &generate(&part[..part.len() - rest.len()]);
        text += rest;
    }
    text
}
