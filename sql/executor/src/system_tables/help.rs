//! The help texts, for HELP and the `mysql.help_*` tables.
//!
//! The texts are in `help.txt`. A line `[Category]` starts a category. A topic is a line `NAME: syntax`,
//! followed by indented lines that describe it. An id is a position in a sorted list, counted from 1.
//! `Contents` has the id 0.

use std::collections::{BTreeMap, BTreeSet};

use super::{Row, string, uint};

/// The category that contains all other categories.
pub const CONTENTS: &str = "Contents";

/// The help on one statement or function.
pub struct Topic {
    pub category: &'static str,
    pub name: &'static str,
    pub description: String,
}

impl Topic {
    /// Returns the words by which a search finds the topic.
    pub fn keywords(&self) -> std::str::Split<'static, char> {
        self.name.split(' ')
    }
}

/// Returns all topics, ordered by name.
pub fn topics() -> Vec<Topic> {
    let mut topics = Vec::<Topic>::new();
    let mut category = CONTENTS;
    for line in include_str!("help.txt").lines() {
        if let Some(name) = line.strip_prefix('[') {
            category = name.trim_end_matches(']');
        } else if let (Some(text), Some(topic)) = (line.strip_prefix("  "), topics.last_mut()) {
            topic.description.extend([text, "\n"]);
        } else if let Some((name, syntax)) = line.split_once(": ") {
            topics.push(Topic { category, name, description: format!("Syntax:\n{syntax}\n\n") });
        }
    }
    topics.sort_by_key(|topic| topic.name);
    topics
}

/// Returns the categories of the topics, ordered by name.
pub fn categories(topics: &[Topic]) -> Vec<&'static str> {
    let categories: BTreeSet<&'static str> = topics.iter().map(|topic| topic.category).collect();
    categories.into_iter().collect()
}

/// Returns each keyword with the ids of its topics.
fn keywords() -> BTreeMap<&'static str, BTreeSet<u64>> {
    let mut keywords = BTreeMap::<&'static str, BTreeSet<u64>>::new();
    for (topic, id) in topics().iter().zip(1..) {
        for keyword in topic.keywords() {
            keywords.entry(keyword).or_default().insert(id);
        }
    }
    keywords
}

pub(super) fn category_rows() -> Vec<Row> {
    let names = std::iter::once(CONTENTS).chain(categories(&topics()));
    names.zip(0..).map(|(name, id)| vec![uint(id), string(name), uint(0), string("")]).collect()
}

pub(super) fn topic_rows() -> Vec<Row> {
    let topics = topics();
    let categories = categories(&topics);
    let row = |(topic, id): (Topic, u64)| {
        let category = categories.binary_search(&topic.category).map_or(0, |at| at as u64 + 1);
        vec![uint(id), string(topic.name), uint(category), string(topic.description), string(""), string("")]
    };
    topics.into_iter().zip(1..).map(row).collect()
}

pub(super) fn keyword_rows() -> Vec<Row> {
    keywords().into_keys().zip(1..).map(|(name, id)| vec![uint(id), string(name)]).collect()
}

pub(super) fn relation_rows() -> Vec<Row> {
    let mut rows = Vec::new();
    for (topics, keyword) in keywords().into_values().zip(1..) {
        rows.extend(topics.into_iter().map(|topic| vec![uint(topic), uint(keyword)]));
    }
    rows
}
