//! The output formats of `rutile ctl`. A command gives each result both as JSON and as text.

use std::io::{IsTerminal, Write};

use serde_json::{Value, json};
use tabwriter::TabWriter;

/// The form in which results are printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    /// Text with a tab between the columns. Scripts depend on it.
    Tabs,
    /// Text whose columns are padded with spaces.
    Aligned,
    /// One JSON object on each line. Integers that can exceed 2^53 are strings, because many parsers would
    /// round them.
    Json,
}

impl Format {
    /// Returns the format for this process's standard output.
    pub(crate) fn for_stdout(wants_json: bool) -> Format {
        if wants_json {
            Format::Json
        } else if std::io::stdout().is_terminal() {
            Format::Aligned
        } else {
            Format::Tabs
        }
    }

    /// Prints a result. `text` may have several lines, whose columns are separated by tabs.
    pub(super) fn print(self, object: &Value, text: &str) {
        if self == Format::Json {
            say!("{object}");
        } else {
            self.print_text(text);
        }
    }

    /// Prints a result that consists of one sentence.
    pub(super) fn print_message(self, message: &str) {
        self.print(&json!({ "message": message }), message);
    }

    /// Prints text that has no JSON object of its own, and is aligned on its own.
    pub(super) fn print_text(self, text: &str) {
        match self {
            Format::Tabs => say!("{text}"),
            Format::Aligned => say!("{}", align(text)),
            Format::Json => {}
        }
    }
}

fn align(text: &str) -> String {
    let mut aligned = Vec::new();
    let mut writer = TabWriter::new(&mut aligned).minwidth(0).padding(2);
    writer.write_all(text.as_bytes()).and_then(|()| writer.flush()).expect("writing to memory cannot fail");
    String::from_utf8_lossy(&aligned).into_owned()
}
