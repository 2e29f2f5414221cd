//! HELP: the server-side help that the `mysql` client shows.
//!
//! See "HELP Statement" in the MySQL manual for the three forms of the result.

use rutile_executor::system_tables::help::{CONTENTS, Topic, categories, topics};
use rutile_executor::system_tables::string;
use rutile_expr::func::string::like::Pattern;
use rutile_types::Collation;

use super::result::ShowResult;

/// Returns the help for a LIKE pattern: the text of a single topic, the items of a single category, or a list
/// of the topics and categories that match.
pub fn help(search: &str) -> ShowResult {
    let pattern = Pattern::new(search.as_bytes(), Some('\\'), Collation::DEFAULT);
    let topics = topics();
    let matches = |name: &str| pattern.matches(name.as_bytes());
    let categories = categories(&topics);

    let mut found: Vec<&Topic> = topics.iter().filter(|topic| matches(topic.name)).collect();
    if found.is_empty() {
        found = topics.iter().filter(|topic| topic.keywords().any(matches)).collect();
    }
    let found_categories: Vec<&str> =
        categories.iter().copied().chain([CONTENTS]).filter(|name| matches(name)).collect();
    let item =
        |name: &str, is_category: bool| vec![string(name), string(if is_category { "Y" } else { "N" })];
    match (found.as_slice(), found_categories.as_slice()) {
        ([topic], _) => ShowResult::empty("name:64 description:1000 example:1000").with_rows(vec![vec![
            string(topic.name),
            string(&topic.description),
            string(""),
        ]]),
        ([], [category]) => {
            let own_topics = topics
                .iter()
                .filter(|topic| topic.category == *category)
                .map(|topic| item(topic.name, false));
            let subcategories =
                categories.iter().filter(|_| *category == CONTENTS).map(|name| item(name, true));
            let rows = own_topics.chain(subcategories).map(|item| [vec![string(*category)], item].concat());
            ShowResult::empty("source_category_name:64 name:64 is_it_category:1").with_rows(rows.collect())
        }
        _ => {
            let rows = found.iter().map(|topic| item(topic.name, false));
            let rows = rows.chain(found_categories.iter().map(|name| item(name, true)));
            ShowResult::empty("name:64 is_it_category:1").with_rows(rows.collect())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn column(search: &str, position: usize) -> Vec<String> {
        help(search).rows.iter().map(|row| row[position].as_str().unwrap_or_default().to_owned()).collect()
    }

    #[test]
    fn result_depends_on_what_matches() {
        assert!(column("concat", 1)[0].starts_with("Syntax:\nCONCAT("));
        assert_eq!(column("conca%", 0), ["CONCAT", "CONCAT_WS"]);
        assert!(column("contents", 1).contains(&"String Functions".to_owned()));
        assert!(column("string functions", 1).contains(&"CONCAT".to_owned()));
        assert!(column("show", 0).contains(&"SHOW TABLES".to_owned()));
        assert!(column("no such topic", 0).is_empty());
    }

    #[test]
    fn topics_are_distinct_and_described() {
        let topics = topics();
        assert!(topics.windows(2).all(|pair| pair[0].name != pair[1].name));
        assert!(topics.iter().all(|topic| !topic.description.ends_with("\n\n")));
    }
}
