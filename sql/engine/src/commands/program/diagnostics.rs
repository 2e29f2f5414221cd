//! The diagnostics area and its stack: SIGNAL, RESIGNAL and GET DIAGNOSTICS. Source: MySQL manual, "Condition
//! Handling".

use rutile_error::{Error, Result, Warning, WarningLevel};
use rutile_executor::context::StatementContext;
use rutile_expr::convert::assignment::{AssignTarget, assign};
use rutile_parser::ast::{CONDITION_ITEMS, GetDiagnostics, Signal};
use rutile_types::{Collation, Datum, FieldType};
use serde::{Deserialize, Serialize};

use super::{ProgramState, call};
use crate::commands::Caller;
use crate::runner::Frame;
use crate::runner::checkpoint::{SavedLevel, unknown_state};

/// Maximum length of MESSAGE_TEXT and of the other information items, in characters.
const MESSAGE_CHARS_MAX: usize = 128;
const ITEM_CHARS_MAX: usize = 64;

/// An error, warning or note with all its information items.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Condition {
    pub level: WarningLevel,
    pub code: u16,
    pub state: String,
    message: String,
    /// The other items by name, if SIGNAL raised the condition.
    items: Option<Vec<(&'static str, String)>>,
}

impl Condition {
    pub fn of_error(error: &Error) -> Condition {
        let items = if let Error::Signal { items, .. } = error { Some(items.clone()) } else { None };
        let code = error.code();
        let state = error.sql_state().to_owned();
        let message = error.to_string();
        Condition { level: WarningLevel::Error, code, state, message, items }
    }

    /// Returns the condition of a warning, which is stored without its SQLSTATE.
    fn of_warning(Warning { level, code, message }: Warning) -> Condition {
        Condition { level, code, state: Error::sql_state_of(code).to_owned(), message, items: None }
    }

    /// Returns the information item with this name.
    fn item(&self, name: &str) -> Datum {
        let signaled = |items: &Vec<(&str, String)>| {
            items.iter().find(|(item, _)| *item == name).map(|(_, value)| value.clone())
        };
        // The standard defines the classes and subclasses that start with 0 to 4 or A to H.
        let origin = |is_standard| if is_standard { "ISO 9075" } else { "MySQL" }.to_owned();
        let is_standard_class = matches!(self.state.as_bytes()[0], b'0'..=b'4' | b'A'..=b'H');
        Datum::String(match (name, &self.items) {
            ("MYSQL_ERRNO", _) => return Datum::Int(self.code.into()),
            ("MESSAGE_TEXT", _) => self.message.clone(),
            ("RETURNED_SQLSTATE", _) => self.state.clone(),
            (_, Some(items)) => signaled(items).unwrap_or_default(),
            ("CLASS_ORIGIN", None) => origin(is_standard_class),
            ("SUBCLASS_ORIGIN", None) => origin(is_standard_class || self.state.ends_with("000")),
            _ => String::new(),
        })
    }
}

/// The diagnostics area at the time when a handler was activated.
struct StackedArea {
    conditions: Vec<Condition>,
    handled: Condition,
    row_count: i64,
    /// The value of `Diagnostics::clear_count` at that time.
    clear_count: u64,
}

/// The parts of a session's diagnostics that its list of warnings does not hold.
#[derive(Default)]
pub(super) struct Diagnostics {
    /// The latest conditions whose SQLSTATE or items cannot be derived from their warnings.
    details: Vec<Condition>,
    /// The areas of the active handlers, outermost first.
    stack: Vec<StackedArea>,
    /// The number of times that a program has cleared the current area.
    clear_count: u64,
}

impl Diagnostics {
    const DETAILS_MAX: usize = 16;

    pub fn depth(&self) -> usize {
        self.stack.len()
    }

    pub fn truncate(&mut self, depth: usize) {
        self.stack.truncate(depth);
    }
}

/// The serialized form of a [`Condition`].
#[derive(PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SavedCondition {
    #[serde(with = "SavedLevel")]
    level: WarningLevel,
    code: u16,
    state: String,
    message: String,
    items: Option<Vec<(String, String)>>,
}

/// Returns what a checkpoint needs of the conditions besides the frame's warnings.
pub(crate) fn save(programs: &ProgramState, frame: &Frame) -> Vec<SavedCondition> {
    // The other fields are caches, or end with a statement.
    let ProgramState { diagnostics, cache: _, sink: _, contexts: _ } = programs;
    let Diagnostics { details, stack: _, clear_count: _ } = diagnostics;
    if frame.warnings.count() == 0 {
        return Vec::new();
    }
    let warnings = frame.warnings.list();
    let is_current =
        |condition: &&Condition| warnings.iter().any(|warning| warning.message == condition.message);
    let save = |Condition { level, code, state, message, items }| {
        let items =
            items.map(|items| items.into_iter().map(|(name, value)| (name.to_owned(), value)).collect());
        SavedCondition { level, code, state, message, items }
    };
    details.iter().filter(is_current).cloned().map(save).collect()
}

pub(crate) fn restore(programs: &mut ProgramState, conditions: Vec<SavedCondition>) -> Result<()> {
    let restore_item = |(name, value): (String, String)| {
        let known = CONDITION_ITEMS.iter().find(|known| **known == name);
        Ok((*known.ok_or_else(|| unknown_state(&name))?, value))
    };
    for SavedCondition { level, code, state, message, items } in conditions {
        let items =
            items.map(|items| items.into_iter().map(restore_item).collect::<Result<_>>()).transpose()?;
        programs.diagnostics.details.push(Condition { level, code, state, message, items });
    }
    Ok(())
}

/// Returns the conditions of the current diagnostics area.
pub(super) fn conditions(caller: &Caller<'_>) -> Vec<Condition> {
    let complete = |warning: Warning| {
        let details = &caller.programs.diagnostics.details;
        let detail = details.iter().rfind(|other| {
            (other.level, other.code, &other.message) == (warning.level, warning.code, &warning.message)
        });
        detail.cloned().unwrap_or_else(|| Condition::of_warning(warning))
    };
    caller.frame.warnings.list().into_iter().map(complete).collect()
}

pub(super) fn add_condition(caller: &mut Caller<'_>, mut condition: Condition) {
    condition.message = Warning::shorten(condition.message);
    caller.frame.warnings.push(condition.level, condition.code, condition.message.clone());
    let details = &mut caller.programs.diagnostics.details;
    if details.len() == Diagnostics::DETAILS_MAX {
        details.remove(0);
    }
    details.push(condition);
}

/// Adds a statement's error to the diagnostics area.
pub(crate) fn add_error(caller: &mut Caller<'_>, error: &Error) {
    add_condition(caller, Condition::of_error(error));
}

/// Clears the diagnostics area at the start of a program's statement.
pub(super) fn clear_conditions(caller: &mut Caller<'_>) {
    caller.programs.diagnostics.clear_count += 1;
    // `@@warning_count` refers to the previous statement.
    let mut previous = caller.frame.state.previous_warnings.lock();
    if caller.frame.warnings.count() > 0 || !previous.is_empty() {
        *previous = caller.frame.warnings.list();
        caller.frame.warnings.clear();
    }
}

/// Saves the diagnostics area for a handler that is activated.
pub(super) fn stack_diagnostics(caller: &mut Caller<'_>, handled: Condition) {
    let conditions = conditions(caller);
    let row_count = caller.frame.row_count;
    let diagnostics = &mut caller.programs.diagnostics;
    diagnostics.stack.push(StackedArea {
        conditions,
        handled,
        row_count,
        clear_count: diagnostics.clear_count,
    });
}

/// Discards the conditions that the innermost handler has handled. Those that its body raised last remain.
pub(super) fn unstack_diagnostics(caller: &mut Caller<'_>) {
    let diagnostics = &mut caller.programs.diagnostics;
    if diagnostics.stack.pop().is_some_and(|area| area.clear_count == diagnostics.clear_count) {
        caller.frame.warnings.clear();
    }
}

/// Runs SIGNAL or RESIGNAL.
pub(crate) async fn signal(caller: &mut Caller<'_>, signal: &Signal, ctx: &StatementContext) -> Result<()> {
    let mut earlier = Vec::new();
    let mut base = None;
    if signal.is_resignal {
        let area = caller.programs.diagnostics.stack.last().ok_or(Error::ResignalWithoutHandler)?;
        earlier = area.conditions.clone();
        base = Some(area.handled.clone());
        if let Some(position) =
            earlier.iter().rposition(|other| *other == area.handled).filter(|_| signal.sql_state.is_none())
        {
            earlier.remove(position);
        }
    }
    let mut condition = match (&signal.sql_state, base) {
        (None, base) => base.ok_or(Error::ResignalWithoutHandler)?,
        (Some(state), base) => {
            let (level, unhandled) = match &state[..2] {
                "01" => (WarningLevel::Warning, Error::SignalWarning),
                "02" => (WarningLevel::Error, Error::SignalNotFound),
                _ => (WarningLevel::Error, Error::SignalException),
            };
            let default = || (unhandled.to_string(), None);
            let (message, items) = base.map_or_else(default, |base| (base.message, base.items));
            Condition {
                level,
                code: unhandled.code(),
                state: state.clone(),
                message,
                items: Some(items.unwrap_or_default()),
            }
        }
    };
    let values = call::evaluate_arguments(caller, signal.items.iter().map(|(_, value)| value), ctx).await?;
    earlier.into_iter().for_each(|condition| add_condition(caller, condition));
    for ((item, _), (value, ty)) in signal.items.iter().zip(values) {
        set_item(&mut condition, item, value, &ty, ctx)?;
    }
    if condition.level != WarningLevel::Error {
        add_condition(caller, condition.clone());
        let conditions = conditions(caller);
        if let Some(area) = caller.programs.diagnostics.stack.last_mut().filter(|_| signal.is_resignal) {
            area.conditions = conditions;
            area.handled = condition;
            caller.programs.diagnostics.clear_count += 1;
        }
        return Ok(());
    }
    let Condition { code, state, message, items, .. } = condition;
    Err(Error::Signal { code, state, message, items: items.unwrap_or_default() })
}

/// Runs GET DIAGNOSTICS. An invalid condition number adds a condition instead of failing.
pub(crate) async fn get_diagnostics(
    caller: &mut Caller<'_>,
    get: &GetDiagnostics,
    ctx: &StatementContext,
) -> Result<()> {
    let (conditions, row_count) = match caller.programs.diagnostics.stack.last() {
        _ if !get.is_stacked => (conditions(caller), caller.frame.row_count),
        Some(area) => (area.conditions.clone(), area.row_count),
        None => return Err(Error::StackedDiagnosticsWithoutHandler),
    };
    let mut condition = None;
    if let Some((number, ty)) = call::evaluate_arguments(caller, get.condition.iter(), ctx).await?.pop() {
        let number =
            convert(number, &ty, &FieldType::bigint(), ctx).as_u64().and_then(|number| number.checked_sub(1));
        condition = number.and_then(|index| conditions.get(index as usize));
        if condition.is_none() {
            add_error(caller, &Error::InvalidConditionNumber);
            return Ok(());
        }
    }
    for (target, item) in &get.items {
        let value = match (condition, *item) {
            (Some(condition), item) => condition.item(item),
            (None, "NUMBER") => Datum::Int(conditions.len() as i64),
            (None, _) => Datum::Int(row_count),
        };
        let ty = rutile_expr::expr::eval::infer_type(&value);
        caller.frame.assign(target, value, ty)?;
    }
    Ok(())
}

/// Converts a value without raising a condition.
fn convert(value: Datum, from: &FieldType, to: &FieldType, ctx: &StatementContext) -> Datum {
    assign(&ctx.eval.for_folding(), value, from, &AssignTarget { column: "", row: 1, field_type: to })
        .unwrap_or_default()
}

/// Sets an information item of a condition for SIGNAL.
fn set_item(
    condition: &mut Condition,
    item: &'static str,
    value: Datum,
    ty: &FieldType,
    ctx: &StatementContext,
) -> Result<()> {
    let text = convert(value.clone(), ty, &FieldType::varchar(u16::MAX.into(), Collation::DEFAULT), ctx);
    let wrong_value =
        |value: &str| Error::WrongValueForVariable { name: item.to_owned(), value: value.to_owned() };
    let text = text.as_str().ok_or_else(|| wrong_value("NULL"))?;
    if item == "MYSQL_ERRNO" {
        let code =
            convert(value, ty, &FieldType::bigint(), ctx).as_u64().and_then(|code| u16::try_from(code).ok());
        condition.code = code.filter(|code| *code > 0).ok_or_else(|| wrong_value(text))?;
        return Ok(());
    }
    let kept: String =
        text.chars().take(if item == "MESSAGE_TEXT" { MESSAGE_CHARS_MAX } else { ITEM_CHARS_MAX }).collect();
    if kept.len() < text.len() {
        if ctx.eval.sql_mode.is_strict() {
            return Err(Error::ConditionItemTooLong { item });
        }
        ctx.eval.warn(&Error::ConditionItemTruncated { item });
    }
    match item {
        "MESSAGE_TEXT" => condition.message = kept,
        _ => condition.items.get_or_insert_default().insert(0, (item, kept)),
    }
    Ok(())
}
