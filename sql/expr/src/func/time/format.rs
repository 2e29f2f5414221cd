//! DATE_FORMAT, TIME_FORMAT, STR_TO_DATE and GET_FORMAT.

use std::fmt::Write as _;

use rutile_error::{Error, Result};
use rutile_types::field_type::LENGTH_UNSPECIFIED;
use rutile_types::time::parse::DateRules;
use rutile_types::time::{Parts, date_from_day_number, day_number};
use rutile_types::{Collation, Datum, Duration, FieldType, Locale, MysqlType, Time};

use super::{WeekMode, as_duration, as_time, locale_arg, week_of, weekday_of, with_locale};
use crate::context::EvalContext;
use crate::expr::{CallContext, Expr, ScalarFunction};
use crate::func::registry;
use crate::func::registry::{Arg, FunctionEntry, ret};

/// Registry entries for the date formatting and parsing functions.
pub static ENTRIES: &[FunctionEntry] = &[
    FunctionEntry::custom(ScalarFunction::strict("date_format", date_format), 2, 3, resolve_date_format),
    FunctionEntry::fixed(
        ScalarFunction::strict("time_format", time_format),
        2,
        2,
        &[Arg::Duration, Arg::Str],
        ret::text,
    ),
    FunctionEntry::custom(ScalarFunction::strict("str_to_date", str_to_date), 2, 2, resolve_str_to_date),
    FunctionEntry::fixed(ScalarFunction::strict("get_format", get_format), 2, 2, &[Arg::Str], ret::text),
];

fn ordinal(day: u32) -> &'static str {
    match (day % 10, day / 10 % 10) {
        (1, t) if t != 1 => "st",
        (2, t) if t != 1 => "nd",
        (3, t) if t != 1 => "rd",
        _ => "th",
    }
}

/// The values to format. For a TIME, `hour` may exceed 23.
struct Fields {
    date: Time,
    hour: u32,
    minute: u32,
    second: u32,
    micros: u32,
    locale: &'static Locale,
}

impl Fields {
    fn hour12(&self) -> u32 {
        (self.hour % 24 + 11) % 12 + 1
    }

    fn am_pm(&self) -> &'static str {
        if self.hour % 24 < 12 { "AM" } else { "PM" }
    }

    fn week(&self, mode: i64, force_year: bool) -> (u32, u32) {
        week_of(self.date, WeekMode { year: force_year, ..WeekMode::new(mode) })
    }

    /// Writes one format specifier. Returns `None` if the date lacks the required part.
    fn write(&self, specifier: char, out: &mut String) -> Option<()> {
        let d = self.date;
        let needs_month = |m: u32| (m > 0).then_some(m as usize - 1);
        let weekday = || (!d.has_zero_in_date()).then(|| weekday_of(d.day_number()) as usize);
        let _ = match specifier {
            'a' => write!(out, "{}", self.locale.short_days()[weekday()?]),
            'b' => write!(out, "{}", self.locale.short_months()[needs_month(d.month())?]),
            'c' => write!(out, "{}", d.month()),
            'D' => write!(out, "{}{}", d.day(), ordinal(d.day())),
            'd' => write!(out, "{:02}", d.day()),
            'e' => write!(out, "{}", d.day()),
            'f' => write!(out, "{:06}", self.micros),
            'H' => write!(out, "{:02}", self.hour),
            'h' | 'I' => write!(out, "{:02}", self.hour12()),
            'i' => write!(out, "{:02}", self.minute),
            'j' => write!(out, "{:03}", d.day_number() - day_number(d.year(), 1, 1) + 1),
            'k' => write!(out, "{}", self.hour),
            'l' => write!(out, "{}", self.hour12()),
            'M' => write!(out, "{}", self.locale.months()[needs_month(d.month())?]),
            'm' => write!(out, "{:02}", d.month()),
            'p' => write!(out, "{}", self.am_pm()),
            'r' => write!(out, "{:02}:{:02}:{:02} {}", self.hour12(), self.minute, self.second, self.am_pm()),
            'S' | 's' => write!(out, "{:02}", self.second),
            'T' => write!(out, "{:02}:{:02}:{:02}", self.hour, self.minute, self.second),
            'U' => write!(out, "{:02}", self.week(0, false).0),
            'u' => write!(out, "{:02}", self.week(1, false).0),
            'V' => write!(out, "{:02}", self.week(2, true).0),
            'v' => write!(out, "{:02}", self.week(3, true).0),
            'W' => write!(out, "{}", self.locale.days()[weekday()?]),
            'w' => write!(out, "{}", (weekday()? + 1) % 7),
            'X' => write!(out, "{:04}", self.week(2, true).1),
            'x' => write!(out, "{:04}", self.week(3, true).1),
            'Y' => write!(out, "{:04}", d.year()),
            'y' => write!(out, "{:02}", d.year() % 100),
            other => write!(out, "{other}"),
        };
        Some(())
    }

    fn format(&self, pattern: &str) -> Option<String> {
        let mut out = String::with_capacity(pattern.len() * 2);
        let mut chars = pattern.chars();
        while let Some(c) = chars.next() {
            match c {
                '%' => match chars.next() {
                    Some(specifier) => self.write(specifier, &mut out)?,
                    None => out.push('%'),
                },
                other => out.push(other),
            }
        }
        Some(out)
    }
}

fn text(value: &Datum) -> &str {
    value.as_str().unwrap_or_default()
}

fn resolve_date_format(ctx: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let [time, pattern] =
        <[Expr; 2]>::try_from(args).map_err(|_| Error::WrongParamCount { function: "date_format".into() })?;
    let collation = ctx.connection_collation;
    let args = vec![registry::to_fuzzy_time(time), registry::to_string(ctx, pattern, None)];
    let field_type = FieldType::varchar(LENGTH_UNSPECIFIED, collation);
    Ok(entry.call(with_locale(ctx, args), field_type, collation))
}

fn date_format(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let date = as_time(&args[0]);
    let Parts { hour, minute, second, micros, .. } = date.parts();
    let fields = Fields { date, hour, minute, second, micros, locale: locale_arg(args.get(2)) };
    if text(&args[1]).is_empty() {
        return Ok(Datum::Null);
    }
    Ok(fields.format(text(&args[1])).into())
}

fn time_format(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let d = as_duration(&args[0]);
    let fields = Fields {
        date: Time::ZERO,
        hour: d.hours(),
        minute: d.minutes(),
        second: d.seconds(),
        micros: d.micros(),
        locale: Locale::english(),
    };
    let formatted = fields.format(text(&args[1]));
    Ok(formatted.map(|f| if d.is_negative() { format!("-{f}") } else { f }).into())
}

fn get_format(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let kind = text(&args[0]).to_ascii_uppercase();
    let region = text(&args[1]).to_ascii_uppercase();
    let pattern = match (kind.as_str(), region.as_str()) {
        ("DATE", "USA") => "%m.%d.%Y",
        ("DATE", "JIS" | "ISO") => "%Y-%m-%d",
        ("DATE", "EUR") => "%d.%m.%Y",
        ("DATE", "INTERNAL") => "%Y%m%d",
        ("DATETIME" | "TIMESTAMP", "USA" | "EUR") => "%Y-%m-%d %H.%i.%s",
        ("DATETIME" | "TIMESTAMP", "JIS" | "ISO") => "%Y-%m-%d %H:%i:%s",
        ("DATETIME" | "TIMESTAMP", "INTERNAL") => "%Y%m%d%H%i%s",
        ("TIME", "USA") => "%h:%i:%s %p",
        ("TIME", "JIS" | "ISO") => "%H:%i:%s",
        ("TIME", "EUR") => "%H.%i.%s",
        ("TIME", "INTERNAL") => "%H%i%s",
        _ => return Ok(Datum::Null),
    };
    Ok(pattern.into())
}

/// Infers the result type from the format: DATE, TIME or DATETIME, with fractional seconds if it contains
/// `%f`.
fn resolve_str_to_date(ctx: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let pattern = match &args[1] {
        Expr::Literal { value, .. } => value.as_str().map(str::to_string),
        _ => None,
    };
    let field_type = match pattern {
        None => FieldType::datetime(6),
        Some(pattern) => {
            let specifiers: Vec<char> =
                pattern.split('%').skip(1).filter_map(|part| part.chars().next()).collect();
            let has = |set: &str| specifiers.iter().any(|c| set.contains(*c));
            let fsp = if has("f") { 6 } else { 0 };
            match (has("MVUXYWabcjmvuxyweDd"), has("fHIShiklprsT")) {
                (true, false) => FieldType::date(),
                (false, true) => FieldType::time(fsp),
                _ => FieldType::datetime(fsp),
            }
        }
    };
    let args = args.into_iter().map(|a| registry::to_string(ctx, a, None)).collect();
    Ok(entry.call(args, field_type, Collation::Binary))
}

/// A cursor over the STR_TO_DATE input.
struct DateScanner<'a> {
    rest: &'a str,
}

impl DateScanner<'_> {
    fn number(&mut self, width: usize) -> Option<u32> {
        let digits = self.rest.bytes().take(width).take_while(u8::is_ascii_digit).count();
        let value = self.rest[..digits].parse().ok()?;
        self.rest = &self.rest[digits..];
        Some(value)
    }

    /// Consumes the name that the input starts with and returns its index.
    fn name(&mut self, names: &[&str]) -> Option<u32> {
        let is_prefix =
            |name: &&str| self.rest.get(..name.len()).is_some_and(|head| head.eq_ignore_ascii_case(name));
        let index = names.iter().position(is_prefix)?;
        self.rest = &self.rest[names[index].len()..];
        Some(index as u32)
    }

    fn skip_spaces(&mut self) {
        self.rest = self.rest.trim_start();
    }
}

#[derive(Default)]
struct ParsedFields {
    parts: Parts,
    afternoon: Option<bool>,
    twelve_hours: bool,
    day_of_year: Option<u32>,
    weekday: Option<u32>,
    week: Option<(u32, bool)>,
    week_year: Option<u32>,
}

fn two_digit_year(input: &mut DateScanner<'_>, width: usize) -> Option<u32> {
    let before = input.rest.len();
    let year = input.number(width)?;
    let digits = before - input.rest.len();
    Some(if digits <= 2 { year + if year < 70 { 2000 } else { 1900 } } else { year })
}

fn read(specifier: char, input: &mut DateScanner<'_>, c: &mut ParsedFields) -> Option<()> {
    let p = &mut c.parts;
    match specifier {
        'Y' => p.year = two_digit_year(input, 4)?,
        'y' => p.year = two_digit_year(input, 2)?,
        'm' | 'c' => p.month = input.number(2)?,
        'M' => p.month = input.name(Locale::english().months())? + 1,
        'b' => p.month = input.name(Locale::english().short_months())? + 1,
        'd' | 'e' => p.day = input.number(2)?,
        'D' => {
            p.day = input.number(2)?;
            input.rest = input.rest.get(2..)?;
        }
        'H' | 'k' => p.hour = input.number(2)?,
        'h' | 'I' | 'l' => {
            p.hour = input.number(2).filter(|h| (1..=12).contains(h))?;
            c.twelve_hours = true;
        }
        'i' => p.minute = input.number(2)?,
        's' | 'S' => p.second = input.number(2)?,
        'f' => {
            let before = input.rest.len();
            let value = input.number(6)?;
            p.micros = value * 10u32.pow(6 - (before - input.rest.len()) as u32);
        }
        'p' => {
            let half = input.name(&["AM", "PM"])?;
            c.afternoon = Some(half == 1);
        }
        'r' => {
            "h:i:s ".chars().chain(['p']).try_for_each(|s| read_or_match(s, s.is_alphabetic(), input, c))?;
        }
        'T' => "H:i:s".chars().try_for_each(|s| read_or_match(s, s.is_alphabetic(), input, c))?,
        'W' => c.weekday = Some(input.name(Locale::english().days())?),
        'a' => c.weekday = Some(input.name(Locale::english().short_days())?),
        'w' => c.weekday = Some((input.number(1).filter(|d| *d < 7)? + 6) % 7),
        'j' => c.day_of_year = Some(input.number(3).filter(|d| (1..=366).contains(d))?),
        'U' | 'V' => c.week = Some((input.number(2).filter(|w| *w <= 53)?, false)),
        'u' | 'v' => c.week = Some((input.number(2).filter(|w| *w <= 53)?, true)),
        'X' | 'x' => c.week_year = Some(input.number(4)?),
        '%' => input.rest = input.rest.strip_prefix('%')?,
        '.' => input.rest = input.rest.trim_start_matches(|c: char| c.is_ascii_punctuation()),
        '@' => input.rest = input.rest.trim_start_matches(|c: char| c.is_ascii_alphabetic()),
        '#' => input.rest = input.rest.trim_start_matches(|c: char| c.is_ascii_digit()),
        _ => return None,
    }
    Some(())
}

fn read_or_match(
    c: char,
    is_specifier: bool,
    input: &mut DateScanner<'_>,
    into: &mut ParsedFields,
) -> Option<()> {
    if is_specifier {
        return read(c, input, into);
    }
    if c.is_whitespace() {
        input.skip_spaces();
        return Some(());
    }
    input.rest = input.rest.strip_prefix(c)?;
    Some(())
}

/// Parses `text` by a format. The flag is true if unparsed text remains.
fn parse(text: &str, pattern: &str) -> Option<(Parts, bool)> {
    let mut input = DateScanner { rest: text };
    let mut c = ParsedFields::default();
    let mut chars = pattern.chars();
    while let Some(p) = chars.next() {
        input.skip_spaces();
        if input.rest.is_empty() {
            break;
        }
        match p {
            '%' => read(chars.next()?, &mut input, &mut c)?,
            other => read_or_match(other, false, &mut input, &mut c)?,
        }
    }
    if c.twelve_hours {
        c.parts.hour = c.parts.hour % 12 + if c.afternoon == Some(true) { 12 } else { 0 };
    } else if c.afternoon.is_some() {
        return None;
    }
    if let Some(day) = c.day_of_year.filter(|_| c.parts.year > 0) {
        let (_, month, date) = date_from_day_number(day_number(c.parts.year, 1, 1) + i64::from(day) - 1);
        c.parts.month = month;
        c.parts.day = date;
    }
    if let (Some((week, monday_first)), Some(weekday)) = (c.week, c.weekday) {
        let year = c.week_year.unwrap_or(c.parts.year);
        let (y, month, day) = date_from_day_number(day_of_week(year, week, monday_first, weekday));
        c.parts.year = y;
        c.parts.month = month;
        c.parts.day = day;
    }
    Some((c.parts, !input.rest.trim_start().is_empty()))
}

/// Returns the day number of a weekday (0 is Monday) in the given week of a year.
fn day_of_week(year: u32, week: u32, monday_first: bool, weekday: u32) -> i64 {
    let first = day_number(year, 1, 1);
    let first_weekday = weekday_of(first);
    let week = i64::from(week);
    if monday_first {
        first + if first_weekday <= 3 { 0 } else { 7 } - first_weekday + (week - 1) * 7 + i64::from(weekday)
    } else {
        let sunday_based = (first_weekday + 1) % 7;
        let offset = i64::from((weekday + 1) % 7);
        first + if sunday_based == 0 { 0 } else { 7 } - sunday_based + (week - 1) * 7 + offset
    }
}

fn str_to_date(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let source = text(&args[0]);
    let invalid = |kind: &'static str| -> Result<Datum> {
        let value = source.to_string();
        scope.ctx.bad_value(Error::WrongValueForFunction {
            kind,
            value,
            function: "str_to_date".to_owned(),
        })?;
        Ok(Datum::Null)
    };
    let Some((parts, leftover)) = parse(source, text(&args[1])) else { return invalid("datetime") };
    if leftover {
        let kind = if scope.return_type().tp == MysqlType::Date { "date" } else { "datetime" };
        scope.ctx.bad_value(Error::TruncatedWrongValue { kind, value: source.to_string() })?;
    }
    if scope.return_type().tp == MysqlType::Time {
        let d = Duration::from_parts(false, u64::from(parts.hour), parts.minute, parts.second, parts.micros);
        return match d.filter(|_| parts.is_time_of_day_valid()) {
            Some(d) => Ok(d.into()),
            None => invalid("time"),
        };
    }
    if !parts.is_time_of_day_valid() || !DateRules::from_sql_mode(scope.ctx.sql_mode).accept(&parts) {
        return invalid("datetime");
    }
    let time = parts.pack();
    Ok(if scope.return_type().tp == MysqlType::Date { time.to_date() } else { time }.into())
}
