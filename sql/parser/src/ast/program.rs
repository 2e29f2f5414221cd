//! AST of stored programs. Source: MySQL manual, "Compound Statement Syntax" and "Stored Objects".
//!
//! Unlike other statements, the body of a program is resolved while it is parsed: variables become slots, and
//! compound statements become a flat list of instructions with jumps.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{AccountRef, DataType, Expr, Ident, ObjectName, SetVar, Statement};

/// The kind of a stored program. Each kind has its own namespace in a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ProgramKind {
    Function,
    Procedure,
    Trigger,
    Event,
}

impl ProgramKind {
    /// Returns the SQL keyword.
    pub fn name(self) -> &'static str {
        match self {
            ProgramKind::Function => "FUNCTION",
            ProgramKind::Procedure => "PROCEDURE",
            ProgramKind::Trigger => "TRIGGER",
            ProgramKind::Event => "EVENT",
        }
    }
}

/// The direction in which a procedure's parameter passes a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ParameterMode {
    In,
    Out,
    InOut,
}

/// A parameter of a routine.
#[derive(Debug, Clone, PartialEq)]
pub struct Parameter {
    pub name: Ident,
    pub mode: ParameterMode,
    pub ty: DataType,
}

/// The declared use of data by a routine. It is advisory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum DataAccess {
    #[default]
    ContainsSql,
    NoSql,
    ReadsSqlData,
    ModifiesSqlData,
}

impl DataAccess {
    /// Returns the SQL keywords.
    pub fn name(self) -> &'static str {
        match self {
            DataAccess::ContainsSql => "CONTAINS SQL",
            DataAccess::NoSql => "NO SQL",
            DataAccess::ReadsSqlData => "READS SQL DATA",
            DataAccess::ModifiesSqlData => "MODIFIES SQL DATA",
        }
    }
}

/// The characteristics of a routine that a statement specifies.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Characteristics {
    pub comment: Option<String>,
    pub deterministic: Option<bool>,
    pub data_access: Option<DataAccess>,
    /// `SQL SECURITY INVOKER`, or `DEFINER` if false.
    pub by_invoker: Option<bool>,
}

/// `CREATE PROCEDURE` and `CREATE FUNCTION`.
#[derive(Debug, Clone, PartialEq)]
pub struct CreateRoutine {
    pub kind: ProgramKind,
    pub definer: Option<AccountRef>,
    pub if_not_exists: bool,
    pub name: ObjectName,
    pub parameters: Vec<Parameter>,
    /// The text between the parentheses of the parameter list.
    pub parameter_text: String,
    pub returns: Option<DataType>,
    pub characteristics: Characteristics,
    pub body: ProgramBody,
}

/// The time at which a trigger fires, relative to the change of a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TriggerTiming {
    Before,
    After,
}

/// The change of a row that fires a trigger.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TriggerEvent {
    Insert,
    Update,
    Delete,
}

/// `FOLLOWS other` or `PRECEDES other`.
#[derive(Debug, Clone, PartialEq)]
pub struct TriggerOrder {
    pub follows: bool,
    pub other: Ident,
}

/// `CREATE TRIGGER`.
#[derive(Debug, Clone, PartialEq)]
pub struct CreateTrigger {
    pub definer: Option<AccountRef>,
    pub if_not_exists: bool,
    pub name: ObjectName,
    pub timing: TriggerTiming,
    pub event: TriggerEvent,
    pub table: ObjectName,
    pub order: Option<TriggerOrder>,
    pub body: ProgramBody,
}

/// The body of a program in a CREATE statement.
#[derive(Debug, Clone, PartialEq)]
pub struct ProgramBody {
    /// The text to store, without the markers of version comments.
    pub text: String,
    pub program: Program,
}

/// The kind of program that a body belongs to, which decides what it may contain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BodyKind {
    Procedure,
    Function,
    Trigger(TriggerTiming, TriggerEvent),
    Event,
}

/// The resolved body of a stored program.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Program {
    /// The variables by slot. The parameters come first.
    pub variables: Vec<Variable>,
    pub instructions: Vec<Instruction>,
    /// The statements and expressions that instructions and cursors refer to by index.
    pub fragments: Vec<Fragment>,
    /// The query of each cursor, as an index into `fragments`.
    pub cursors: Vec<usize>,
    /// The declared names of all blocks, other than those of variables.
    pub cursor_and_condition_names: Vec<Ident>,
    /// The scopes of condition handlers. The first is the whole program.
    pub scopes: Vec<HandlerScope>,
}

/// A variable of a program.
#[derive(Debug, Clone, PartialEq)]
pub struct Variable {
    pub name: Ident,
    pub kind: VariableKind,
}

/// The origin of a variable's type and initial value.
#[derive(Debug, Clone, PartialEq)]
pub enum VariableKind {
    Parameter,
    Local(DataType),
    /// `OLD.name` in a trigger.
    OldColumn,
    /// `NEW.name` in a trigger.
    NewColumn {
        is_read: bool,
        is_assigned: bool,
    },
}

/// A statement of a program, or an expression in the form of `DO expr`. Its variables appear as parameters.
#[derive(Debug, Clone, PartialEq)]
pub struct Fragment {
    pub statement: Arc<Statement>,
    /// The variable slot behind each `Expr::Param`.
    pub slots: Vec<usize>,
    pub text: String,
    pub set_vars: Arc<[SetVar]>,
}

/// One step of a program.
#[derive(Debug, Clone, PartialEq)]
pub struct Instruction {
    pub operation: Operation,
    /// The innermost handler scope, as an index into `Program::scopes`.
    pub scope: usize,
}

/// The operation of an [`Instruction`]. `fragment` indexes `Program::fragments`; targets index
/// `Program::instructions`.
#[derive(Debug, Clone, PartialEq)]
pub enum Operation {
    Execute {
        fragment: usize,
    },
    /// Assigns an expression, or NULL, to a variable.
    Set {
        slot: usize,
        fragment: Option<usize>,
    },
    Jump {
        target: usize,
    },
    /// Jumps unless the condition is true. After a handled error, execution continues at `end`.
    JumpUnless {
        fragment: usize,
        target: usize,
        end: usize,
    },
    /// Jumps to the target whose index the expression yields, and fails with error 1339 if it is NULL.
    Switch {
        fragment: usize,
        targets: Vec<usize>,
        end: usize,
    },
    Return {
        fragment: usize,
    },
    /// Closes a cursor that an earlier execution of its block has left open.
    DeclareCursor {
        cursor: usize,
    },
    Open {
        cursor: usize,
    },
    Fetch {
        cursor: usize,
        slots: Vec<usize>,
    },
    Close {
        cursor: usize,
    },
    /// Ends the body of a handler.
    EndHandler,
}

/// The handlers that one block declares.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct HandlerScope {
    pub parent: Option<usize>,
    pub handlers: Vec<Handler>,
    /// The instruction after the block, at which an EXIT handler continues.
    pub end: usize,
}

/// `DECLARE … HANDLER`.
#[derive(Debug, Clone, PartialEq)]
pub struct Handler {
    pub conditions: Vec<ConditionValue>,
    pub is_exit: bool,
    /// The instructions of the body, including its `EndHandler`.
    pub body: std::ops::Range<usize>,
}

/// A set of conditions that a handler applies to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConditionValue {
    Code(u64),
    SqlState(String),
    SqlWarning,
    NotFound,
    SqlException,
}

/// A variable that a statement assigns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AssignmentTarget {
    /// `@name`
    User(String),
    /// A variable of the enclosing program, by slot.
    Local(usize),
}

/// `CALL name(args)`.
#[derive(Debug, Clone, PartialEq)]
pub struct Call {
    pub name: ObjectName,
    pub args: Vec<Expr>,
    /// For each argument, the variable that it consists of, if it can receive an OUT value.
    pub targets: Vec<Option<AssignmentTarget>>,
}

/// `SIGNAL` and `RESIGNAL`.
#[derive(Debug, Clone, PartialEq)]
pub struct Signal {
    pub is_resignal: bool,
    pub sql_state: Option<String>,
    /// The condition information items by upper-case name, with their values.
    pub items: Vec<(&'static str, Expr)>,
}

/// `GET [CURRENT | STACKED] DIAGNOSTICS`.
#[derive(Debug, Clone, PartialEq)]
pub struct GetDiagnostics {
    pub is_stacked: bool,
    /// The number of the condition, or `None` for information about the statement.
    pub condition: Option<Expr>,
    /// The variables with the upper-case names of the items that they receive.
    pub items: Vec<(AssignmentTarget, &'static str)>,
}

/// The condition information items that SIGNAL can set.
pub const CONDITION_ITEMS: &[&str] = &[
    "CLASS_ORIGIN",
    "SUBCLASS_ORIGIN",
    "CONSTRAINT_CATALOG",
    "CONSTRAINT_SCHEMA",
    "CONSTRAINT_NAME",
    "CATALOG_NAME",
    "SCHEMA_NAME",
    "TABLE_NAME",
    "COLUMN_NAME",
    "CURSOR_NAME",
    "MESSAGE_TEXT",
    "MYSQL_ERRNO",
];
