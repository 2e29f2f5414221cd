//! Generates statements with random comments, quotes, character sets and SQL modes, and the plain text that
//! each must mean.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

/// A part of every password.
pub const PASSWORD: &str = "hunter2";
/// The ordinary comments at the start and at the end of every statement.
pub const MARKERS: [&str; 2] = ["/* first */", "/* last */"];

/// The statements of one round, with spaces between their tokens.
///
/// | Notation | Meaning |
/// |---|---|
/// | `#` | The number of the round |
/// | `$string`, `$name`, `$variable`, `$password` | A random token of this kind |
/// | `<token` | It is sent, but not logged |
/// | `>token` | It is logged, but not sent |
/// | `~token` | It is hidden from MySQL |
pub const TABLES: [&str; 3] = [
    "CREATE TABLE t# ( a INT DEFAULT ( 1 - - 2 * 3 ) , $name INT COMMENT $string ) COMMENT $string",
    "ALTER TABLE t# ADD $name VARCHAR ( 50 ) DEFAULT $string , ALGORITHM = <INSTANT >DEFAULT",
    "CREATE INDEX $name ON t# ( a ) COMMENT $string",
];
/// Further statements, in the notation of [`TABLES`].
pub const OTHERS: [&str; 7] = [
    "CREATE TABLE e# ( d DATETIME ) ~TTL ~= ~d ~+ ~INTERVAL ~1 ~DAY COMMENT $string",
    "ALTER TABLE e# ADD <IF <NOT <EXISTS $name INT COMMENT $string",
    "CREATE >DEFINER=root VIEW v# AS SELECT a - - 1 AS $name , $string AS b FROM t#",
    "CREATE >DEFINER=root PROCEDURE p# ( ) BEGIN SET $variable = $string ; SELECT $string AS a , 2 * 3 - - 1 AS b ; END",
    "CREATE USER u# IDENTIFIED <BY <$password >WITH >caching_sha2_password >AS >'' , \
     w# IDENTIFIED <BY <$password >WITH >caching_sha2_password >AS >'' ACCOUNT LOCK",
    "<SET <PASSWORD <FOR >ALTER >USER u# <= <$password >IDENTIFIED >WITH >caching_sha2_password >AS >''",
    "GRANT SELECT ON t# TO u#",
];

/// The contents of strings, names and comments.
const PIECES: [&str; 14] =
    ["'", "\"", "`", "\\", "\\", "/*", "*/", "/*!", "/*T![ttl]", "-- ", "#", ";;", " loot", ")"];
const MODES: [&str; 5] =
    ["", "ANSI_QUOTES", "NO_BACKSLASH_ESCAPES", "ANSI,NO_BACKSLASH_ESCAPES", "IGNORE_SPACE"];

/// A character set, with characters that resemble a space, or whose second byte resembles a backslash or a
/// backtick.
struct Charset {
    name: &'static str,
    characters: [(char, &'static [u8]); 2],
}

static CHARSETS: [Charset; 4] = [
    Charset { name: "utf8mb4", characters: [('é', b"\xc3\xa9"), ('\u{a0}', b"\xc2\xa0")] },
    Charset { name: "latin1", characters: [('é', b"\xe9"), ('\u{a0}', b"\xa0")] },
    Charset { name: "gbk", characters: [('縗', b"\xbf\x5c"), ('縛', b"\xbf\x60")] },
    Charset { name: "sjis", characters: [('表', b"\x95\x5c"), ('チ', b"\x83\x60")] },
];

/// A generated statement.
pub struct Case {
    pub sql_mode: &'static str,
    pub charset: &'static str,
    /// The text in that character set.
    pub sent: Vec<u8>,
    /// If the statement is prepared, the mode in which it is executed.
    pub execution_mode: Option<&'static str>,
    /// The statement that Rutile must read from the log, in the default mode.
    pub for_rutile: String,
    /// The statement that MySQL must read from the log, in the default mode.
    pub for_mysql: String,
}

pub struct Generator {
    rng: StdRng,
    round: u64,
    /// Whether the statements are sent to MySQL, which ignores all extension comments.
    is_for_mysql: bool,
    sql_mode: &'static str,
    charset: &'static Charset,
}

impl Generator {
    /// Creates the generator of a round, whose number is its seed.
    pub fn new(round: u64, is_for_mysql: bool) -> Generator {
        Generator {
            rng: StdRng::seed_from_u64(round),
            round,
            is_for_mysql,
            sql_mode: "",
            charset: &CHARSETS[0],
        }
    }

    pub fn case(&mut self, template: &str) -> Case {
        self.sql_mode = self.pick(&MODES);
        self.charset = &CHARSETS[self.rng.random_range(0..CHARSETS.len())];
        let mut sent = MARKERS[0].to_owned();
        let mut for_rutile = String::new();
        let mut for_mysql = String::new();
        for word in template.split(' ') {
            let (written, plain) = self.token(word.trim_start_matches(['<', '>', '~']));
            if !word.starts_with('>') {
                sent += &self.gap();
                sent += &match self.rng.random_range(0..8) {
                    0 => format!("/*!50000 {written} */"),
                    1 => format!("/*! /* loot */{written} /*!99999 loot */*/"),
                    _ => written,
                };
            }
            if !word.starts_with('<') {
                for_rutile.extend([&plain, " "]);
            }
            if !word.starts_with(['<', '~']) {
                for_mysql.extend([&plain, " "]);
            }
        }
        sent.extend([&self.gap(), MARKERS[1], self.pick(&["", ";", " -- loot"])]);
        let is_prepared = !template.contains("PROCEDURE") && !self.is_for_mysql && self.rng.random_bool(0.3);
        Case {
            sql_mode: self.sql_mode,
            charset: self.charset.name,
            sent: self.encode(&sent),
            execution_mode: is_prepared.then(|| self.pick(&MODES)),
            for_rutile,
            for_mysql,
        }
    }

    fn pick(&mut self, choices: &[&'static str]) -> &'static str {
        choices.choose(&mut self.rng).expect("there are choices")
    }

    fn noise(&mut self) -> String {
        let mut text = String::new();
        for _ in 0..self.rng.random_range(0..5) {
            match self.charset.characters.get(self.rng.random_range(0..8)) {
                Some((character, _)) => text.push(*character),
                None => text += self.pick(&PIECES),
            }
        }
        text
    }

    /// Returns a token as it is sent, and as it is written in the default mode.
    fn token(&mut self, word: &str) -> (String, String) {
        let is_ansi = self.sql_mode.contains("ANSI");
        let has_double_quotes = self.rng.random_bool(0.5);
        match word {
            "$string" | "$password" => {
                let middle = if word == "$password" { PASSWORD } else { "" };
                let value = format!("{middle}{}", self.noise());
                let escaped = value.replace('\\', r"\\");
                let quote = if has_double_quotes && !is_ansi { "\"" } else { "'" };
                let written = if self.sql_mode.contains("NO_BACKSLASH") {
                    quoted(&value, quote)
                } else {
                    format!("{quote}{}{quote}", escaped.replace(quote, &format!("\\{quote}")))
                };
                (written, quoted(&escaped, "'"))
            }
            "$name" | "$variable" => {
                let prefix = if word == "$variable" { "@" } else { "" };
                let name = format!("n{}{}", self.rng.random::<u32>(), self.noise().trim_end());
                let quote = if has_double_quotes && is_ansi { "\"" } else { "`" };
                (format!("{prefix}{}", quoted(&name, quote)), format!("{prefix}{}", quoted(&name, "`")))
            }
            _ => {
                let token = word.replace('#', &self.round.to_string());
                (token.clone(), token)
            }
        }
    }

    /// Returns a space or a comment that the receiving server skips.
    fn gap(&mut self) -> String {
        let line = self.noise();
        let text = line.replace("*/", "* /");
        let flat = text.replace("/*", "/ *");
        match self.rng.random_range(0..20) {
            0 => format!("/* {text} */"),
            1 => format!(" -- {line}\n"),
            2 => format!("#{line}\n"),
            3 => format!("/*!99999 {flat} */"),
            4 => format!("/*!99999 /* {flat} */ loot {flat} */"),
            5 => format!("/*M! loot {text} */"),
            6 => format!("/*T![unknown] loot {text} */"),
            7 => format!("/*+ {text} */"),
            8 => "/*!*/".to_owned(),
            9 if self.is_for_mysql => format!("/*T![ttl] loot {text} */"),
            9 => format!("/*!90000 loot {flat} */"),
            10 if self.charset.name == "latin1" => format!("\u{a0}--\u{a0}loot {line}\n"),
            _ => " ".to_owned(),
        }
    }

    fn encode(&self, text: &str) -> Vec<u8> {
        let mut bytes = Vec::new();
        for character in text.chars() {
            match self.charset.characters.iter().find(|(other, _)| *other == character) {
                Some((_, encoded)) => bytes.extend_from_slice(encoded),
                None => bytes.push(character as u8),
            }
        }
        bytes
    }
}

fn quoted(text: &str, quote: &str) -> String {
    format!("{quote}{}{quote}", text.replace(quote, &quote.repeat(2)))
}
