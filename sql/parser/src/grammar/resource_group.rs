//! Parses the statements on resource groups, with the options of both MySQL and TiDB.

use std::collections::BTreeMap;

use rutile_base::units::{ByteSize, ReadableDuration};
use rutile_error::{Error, Result};

use crate::ast::{
    AccountLimit, GroupAction, GroupOption, LimitUnit, QueryLimit, ResourceGroupStatement, RunawayAction,
    Statement,
};
use crate::grammar::cursor::Parser;
use crate::lexer::Tok;

const NAME_CHARS_MAX: usize = 64;
const WEIGHT_MAX: u64 = 10_000;
const OPTIONS: &[&str] = &[
    "TYPE",
    "ENABLE",
    "DISABLE",
    "THREAD_PRIORITY",
    "PRIORITY",
    "WEIGHT",
    "MEMORY_LIMIT",
    "QUERY_LIMIT",
    "ACCOUNT_LIMIT",
    "RU_PER_SEC",
    "BURSTABLE",
    "VCPU",
    "BACKGROUND",
];

fn incorrect(kind: &str, value: String) -> Error {
    Error::IncorrectValue { kind: kind.to_owned(), value }
}

/// Parses a duration of one or more parts, such as `1m30s`.
fn duration_ms(mut text: &str) -> Option<u64> {
    let mut total_ms = 0_u64;
    loop {
        let unit = text.find(char::is_alphabetic)?;
        let end = text[unit..].find(|c: char| c.is_ascii_digit()).map_or(text.len(), |len| unit + len);
        total_ms = total_ms.checked_add(text[..end].parse::<ReadableDuration>().ok()?.as_ms())?;
        text = &text[end..];
        if text.is_empty() {
            return Some(total_ms);
        }
    }
}

fn definition(name: String, is_conditional: bool, action: GroupAction) -> Statement {
    Statement::ResourceGroup(Box::new(ResourceGroupStatement { name, is_conditional, action }))
}

impl Parser<'_> {
    pub(crate) fn create_resource_group(&mut self) -> Result<Statement> {
        let is_conditional = self.eat_if_not_exists()?;
        let name = self.resource_group_name()?;
        Ok(definition(name, is_conditional, GroupAction::Create(self.resource_group_options()?)))
    }

    pub(crate) fn alter_resource_group(&mut self) -> Result<Statement> {
        let is_conditional = self.eat_if_exists()?;
        let name = self.resource_group_name()?;
        Ok(definition(name, is_conditional, GroupAction::Alter(self.resource_group_options()?)))
    }

    pub(crate) fn drop_resource_group(&mut self) -> Result<Statement> {
        let is_conditional = self.eat_if_exists()?;
        let name = self.resource_group_name()?;
        Ok(definition(name, is_conditional, GroupAction::Drop { force: self.eat_kw("FORCE") }))
    }

    pub(crate) fn set_resource_group(&mut self) -> Result<Statement> {
        let name = self.resource_group_name()?;
        let connections = if self.eat_kw("FOR") { self.comma_list(Self::unsigned)? } else { Vec::new() };
        Ok(Statement::SetResourceGroup { name, connections })
    }

    /// Parses the name of a group. It appears in extension comments, so it must not be able to end one.
    pub(crate) fn resource_group_name(&mut self) -> Result<String> {
        let start = self.tok.start;
        let name = if self.eat_kw("DEFAULT") {
            self.record_respelling(start, "`default`");
            "default".to_owned()
        } else {
            self.ident()?
        };
        if name.chars().count() > NAME_CHARS_MAX {
            return Err(Error::TooLongIdent { name });
        }
        if name.is_empty() || name.contains("*/") {
            return Err(incorrect("resource group name", name));
        }
        Ok(name)
    }

    fn resource_group_options(&mut self) -> Result<Vec<GroupOption>> {
        let mut options = Vec::new();
        loop {
            let start = self.tok.start;
            let Some(word) = self.eat_any(OPTIONS) else { return Ok(options) };
            self.eat(Tok::Eq);
            match self.resource_group_option(word)? {
                Some(option) => options.push(option),
                None => self.record_respelling(start, ""),
            }
            let comma = self.tok.start;
            if self.eat(Tok::Comma) {
                self.record_respelling(comma, "");
            }
        }
    }

    /// Parses the value of an option. Returns `None` for an option that only restates the behavior of every
    /// group.
    fn resource_group_option(&mut self, word: &str) -> Result<Option<GroupOption>> {
        Ok(Some(match word {
            "TYPE" => GroupOption::System(
                self.eat_any(&["SYSTEM", "USER"]).ok_or_else(|| self.error())? == "SYSTEM",
            ),
            "ENABLE" => GroupOption::Enabled(true),
            "DISABLE" => {
                self.eat_kw("FORCE");
                GroupOption::Enabled(false)
            }
            "THREAD_PRIORITY" => {
                let sign = if self.eat(Tok::Minus) { -1 } else { 1 };
                GroupOption::ThreadPriority(sign * i64::try_from(self.unsigned()?).unwrap_or(i64::MAX))
            }
            "PRIORITY" => GroupOption::Weight(match self.eat_any(&["LOW", "MEDIUM", "HIGH"]) {
                Some("LOW") => 25,
                Some("MEDIUM") => 100,
                Some(_) => 400,
                None => return Err(self.error()),
            }),
            "WEIGHT" => match self.unsigned()? {
                weight @ 1..=WEIGHT_MAX => GroupOption::Weight(weight as u32),
                weight => return Err(incorrect(word, weight.to_string())),
            },
            "MEMORY_LIMIT" => GroupOption::MemoryLimitBytes(self.group_memory_limit(word)?),
            "QUERY_LIMIT" => GroupOption::QueryLimit(self.group_query_limit()?),
            "ACCOUNT_LIMIT" => GroupOption::AccountLimits(self.group_account_limits()?),
            "RU_PER_SEC" if self.eat_kw("UNLIMITED") => return Ok(None),
            "BURSTABLE" => {
                self.eat_any(&["TRUE", "UNLIMITED", "MODERATED"]);
                return Ok(None);
            }
            "VCPU" | "RU_PER_SEC" => {
                return self.unsupported(&format!("{word} of a resource group; use WEIGHT"));
            }
            _ => return self.unsupported(&format!("{word} of a resource group")),
        }))
    }

    /// `NULL | bytes | 'size'`, where 0 is no limit.
    fn group_memory_limit(&mut self, option: &str) -> Result<Option<u64>> {
        if self.eat_kw("NULL") {
            return Ok(None);
        }
        let bytes = match self.unsigned() {
            Ok(bytes) => bytes,
            Err(_) => {
                let text = self.string()?;
                text.parse::<ByteSize>().map_err(|_| incorrect(option, text.clone()))?.bytes()
            }
        };
        Ok((bytes > 0).then_some(bytes))
    }

    /// `NULL | (name = value, …)`, where only a count may be 0.
    fn group_account_limits(&mut self) -> Result<BTreeMap<AccountLimit, u64>> {
        let mut limits = BTreeMap::new();
        if self.eat_kw("NULL") {
            return Ok(limits);
        }
        self.expect(Tok::LParen)?;
        while let Some(limit) = AccountLimit::ALL.into_iter().find(|limit| self.eat_kw(limit.name())) {
            self.eat(Tok::Eq);
            let name = limit.name();
            let value = match limit.unit() {
                LimitUnit::Bytes => {
                    self.group_memory_limit(name)?.ok_or_else(|| incorrect(name, "0".to_owned()))?
                }
                LimitUnit::Milliseconds => {
                    let text = self.string()?;
                    duration_ms(&text).filter(|ms| *ms > 0).ok_or_else(|| incorrect(name, text))?
                }
                LimitUnit::Count => self.unsigned()?,
            };
            limits.insert(limit, value);
            self.eat(Tok::Comma);
        }
        self.expect(Tok::RParen)?;
        Ok(limits)
    }

    /// `NULL | () | (EXEC_ELAPSED = 'duration', ACTION = action)`
    fn group_query_limit(&mut self) -> Result<Option<QueryLimit>> {
        if self.eat_kw("NULL") {
            return Ok(None);
        }
        self.expect(Tok::LParen)?;
        let mut elapsed_ms = None;
        let mut action = None;
        while let Some(word) = self.eat_any(&["EXEC_ELAPSED", "ACTION", "WATCH", "RU", "PROCESSED_KEYS"]) {
            self.eat(Tok::Eq);
            match word {
                "EXEC_ELAPSED" => {
                    let text = self.string()?;
                    elapsed_ms = Some(duration_ms(&text).ok_or_else(|| incorrect(word, text.clone()))?);
                }
                "ACTION" => {
                    action = Some(match self.eat_any(&["KILL", "COOLDOWN", "DRYRUN", "SWITCH_GROUP"]) {
                        Some("KILL") => RunawayAction::Kill,
                        Some("COOLDOWN") => RunawayAction::Cooldown,
                        Some("DRYRUN") => RunawayAction::DryRun,
                        Some(other) => return self.unsupported(&format!("{other} in QUERY_LIMIT")),
                        None => return Err(self.error()),
                    });
                }
                _ => return self.unsupported(&format!("{word} in QUERY_LIMIT")),
            }
            self.eat(Tok::Comma);
        }
        let limit = match (elapsed_ms, action) {
            (Some(elapsed_ms), Some(action)) => Some(QueryLimit { elapsed_ms, action }),
            (None, None) => None,
            _ => return Err(self.error()),
        };
        self.expect(Tok::RParen)?;
        Ok(limit)
    }
}
