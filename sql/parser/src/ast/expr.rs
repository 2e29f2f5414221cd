//! AST of expressions.

use rutile_types::function_names;
use rutile_types::time::interval::IntervalUnit;

use super::{DataType, Ident, JsonValue, Query, Window, quote_name};

/// A literal value.
#[derive(Debug, Clone, PartialEq)]
pub enum Literal {
    Null,
    Bool(bool),
    /// An integer that fits in 64 bits. A larger integer is a `Decimal`.
    Int(u64),
    /// Digits with a point, or too many digits for 64 bits, as written.
    Decimal(String),
    /// A number with an exponent, as written.
    Float(String),
    /// A string literal: the bytes between the quotes, with escapes resolved. `charset` is the introducer's
    /// name in lower case (`_latin1'…'`; `N'…'` is `utf8mb3`). Without an introducer, the bytes are in the
    /// connection's character set.
    Str {
        value: Vec<u8>,
        charset: Option<String>,
    },
    /// `x'4D'` or `0x4D`, with an introducer's character set if there was one.
    Hex {
        value: Vec<u8>,
        charset: Option<String>,
    },
    /// `b'0101'` or `0b0101`, most significant byte first.
    Bit {
        value: Vec<u8>,
        charset: Option<String>,
    },
    /// `DATE '…'`, `TIME '…'`, `TIMESTAMP '…'`
    Temporal {
        kind: TemporalKind,
        value: String,
    },
}

impl Literal {
    /// A plain string literal.
    pub fn str(value: impl Into<Vec<u8>>) -> Self {
        Self::Str { value: value.into(), charset: None }
    }
}

/// The position of a literal among the arguments of a `Shape`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LiteralPosition {
    pub argument: u16,
    /// The index in a list, or among the literals of a row.
    pub element: u16,
    /// Whether the minus sign before the literal belongs to the argument.
    pub is_signed: bool,
}

/// The type of a standard SQL temporal literal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TemporalKind {
    Date,
    Time,
    Timestamp,
}

/// `[[schema.]table.]column`
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ColumnName {
    pub schema: Option<Ident>,
    pub table: Option<Ident>,
    pub name: Ident,
}

impl ColumnName {
    /// A name without a table.
    pub fn bare(name: impl Into<String>) -> Self {
        Self { schema: None, table: None, name: name.into() }
    }
}

impl std::fmt::Display for ColumnName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if let Some(schema) = &self.schema {
            write!(f, "{schema}.")?;
        }
        if let Some(table) = &self.table {
            write!(f, "{table}.")?;
        }
        f.write_str(&self.name)
    }
}

/// An expression. Chains of `AND` or `OR` are built as balanced trees, so their depth is logarithmic in their
/// length.
#[derive(Debug, Clone, PartialEq)]
pub enum Expr {
    /// A literal, with its position if it was parsed by `Shape::parse`.
    Literal(Literal, Option<LiteralPosition>),
    Column(ColumnName),
    /// A `?` parameter marker with its zero-based index.
    Param(usize),
    /// `@name`
    UserVar(String),
    /// `@@[scope.]name`
    SystemVar {
        scope: Option<VarScope>,
        name: String,
    },
    /// `@name := value`
    Assign {
        var: String,
        value: Box<Expr>,
    },
    Unary {
        op: UnaryOp,
        expr: Box<Expr>,
    },
    Binary {
        op: BinaryOp,
        left: Box<Expr>,
        right: Box<Expr>,
    },
    IsNull {
        expr: Box<Expr>,
        negated: bool,
    },
    /// `IS [NOT] TRUE | FALSE | UNKNOWN`
    IsTruth {
        expr: Box<Expr>,
        truth: Truth,
        negated: bool,
    },
    Between {
        expr: Box<Expr>,
        low: Box<Expr>,
        high: Box<Expr>,
        negated: bool,
    },
    InList {
        expr: Box<Expr>,
        list: Vec<Expr>,
        negated: bool,
    },
    InSubquery {
        expr: Box<Expr>,
        query: Box<Query>,
        negated: bool,
    },
    Like {
        expr: Box<Expr>,
        pattern: Box<Expr>,
        escape: Option<Box<Expr>>,
        negated: bool,
    },
    /// `REGEXP` and `RLIKE`
    Regexp {
        expr: Box<Expr>,
        pattern: Box<Expr>,
        negated: bool,
    },
    MemberOf {
        expr: Box<Expr>,
        array: Box<Expr>,
    },
    /// `EXISTS (…)`; `NOT EXISTS` is `Unary(Not)` around it.
    Exists(Box<Query>),
    /// `(SELECT …)` as a value or a row.
    Subquery(Box<Query>),
    /// `left op ANY|ALL (SELECT …)`
    Quantified {
        left: Box<Expr>,
        op: BinaryOp,
        all: bool,
        query: Box<Query>,
    },
    /// `(a, b, …)` or `ROW(a, b)`
    Row(Vec<Expr>),
    Case {
        operand: Option<Box<Expr>>,
        whens: Vec<(Expr, Expr)>,
        else_: Option<Box<Expr>>,
    },
    JsonValue(Box<JsonValue>),
    /// `CAST(expr AS type)`, `CONVERT(expr, type)`; `BINARY expr` casts to `BINARY`.
    Cast {
        expr: Box<Expr>,
        ty: Box<DataType>,
        array: bool,
    },
    /// `expr AT TIME ZONE '+00:00'`, the operand of a cast to DATETIME.
    AtUtc(Box<Expr>),
    /// `CONVERT(expr USING charset)`
    ConvertUsing {
        expr: Box<Expr>,
        charset: String,
    },
    Collate {
        expr: Box<Expr>,
        collation: String,
    },
    Function(Box<Function>),
    /// `EXTRACT(unit FROM expr)`
    Extract {
        unit: IntervalUnit,
        expr: Box<Expr>,
    },
    Trim {
        side: TrimSide,
        remove: Option<Box<Expr>>,
        from: Box<Expr>,
    },
    /// `CHAR(n, … [USING charset])`
    Char {
        args: Vec<Expr>,
        charset: Option<String>,
    },
    /// `INTERVAL value unit`: an operand of `+`, the right operand of `-`, or the second argument of
    /// functions such as `DATE_ADD`.
    Interval {
        value: Box<Expr>,
        unit: IntervalUnit,
    },
    /// A bare unit: the first argument of `TIMESTAMPADD` and `TIMESTAMPDIFF`.
    Unit(IntervalUnit),
    /// `DEFAULT` or `DEFAULT(column)`
    Default(Option<ColumnName>),
    /// `VALUES(column)` in `ON DUPLICATE KEY UPDATE`
    Values(ColumnName),
    Match {
        columns: Vec<ColumnName>,
        against: Box<Expr>,
        mode: MatchMode,
    },
}

impl Expr {
    /// Creates a literal without a position.
    pub fn literal(literal: Literal) -> Expr {
        Expr::Literal(literal, None)
    }
}

/// A function call in ordinary syntax, aggregate or not.
#[derive(Debug, Clone, PartialEq)]
pub struct Function {
    pub schema: Option<Ident>,
    /// The function name as written.
    pub name: Ident,
    pub args: Vec<Expr>,
    /// `COUNT(*)`
    pub star: bool,
    pub distinct: bool,
    /// `GROUP_CONCAT(… ORDER BY …)`
    pub order_by: Vec<OrderItem>,
    /// `GROUP_CONCAT(… SEPARATOR '…')`
    pub separator: Option<Vec<u8>>,
    pub over: Option<Over>,
}

impl Function {
    /// Returns whether a built-in function has this name.
    pub fn is_native(name: &str) -> bool {
        let name = name.to_ascii_lowercase();
        function_names::is_scalar(&name)
            || function_names::is_aggregate(&name)
            || function_names::REWRITTEN.contains(&name.as_str())
    }

    /// Returns the quoted name, qualified if it was written so, if this is a call of a stored function.
    pub fn stored_name(&self) -> Option<String> {
        match &self.schema {
            Some(schema) => Some(format!("{}.{}", quote_name(schema), quote_name(&self.name))),
            None => (self.over.is_none() && !Function::is_native(&self.name)).then(|| quote_name(&self.name)),
        }
    }

    /// Creates a call with no modifiers.
    pub fn call(name: impl Into<String>, args: Vec<Expr>) -> Expr {
        Expr::Function(Box::new(Function {
            schema: None,
            name: name.into(),
            args,
            star: false,
            distinct: false,
            order_by: Vec::new(),
            separator: None,
            over: None,
        }))
    }
}

/// The `OVER` clause: a window name or specification.
#[derive(Debug, Clone, PartialEq)]
pub enum Over {
    Name(Ident),
    Window(Window),
}

/// One key of `ORDER BY`.
#[derive(Debug, Clone, PartialEq)]
pub struct OrderItem {
    pub expr: Expr,
    pub desc: bool,
}

/// A unary operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum UnaryOp {
    Not,
    Neg,
    Plus,
    BitNot,
}

/// A binary operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum BinaryOp {
    Or,
    Xor,
    And,
    Eq,
    /// `<=>`
    NullSafeEq,
    Ne,
    Lt,
    Le,
    Gt,
    Ge,
    BitOr,
    BitAnd,
    BitXor,
    ShiftLeft,
    ShiftRight,
    Add,
    Sub,
    Mul,
    Div,
    /// `DIV`
    IntDiv,
    Mod,
    /// `||` under PIPES_AS_CONCAT
    Concat,
    /// `->`
    JsonExtract,
    /// `->>`
    JsonUnquote,
    SoundsLike,
}

impl BinaryOp {
    /// Returns whether this is a comparison operator.
    pub fn is_comparison(self) -> bool {
        use BinaryOp::*;
        matches!(self, Eq | NullSafeEq | Ne | Lt | Le | Gt | Ge)
    }

    /// Returns the operator's SQL spelling.
    pub fn symbol(self) -> &'static str {
        use BinaryOp::*;
        match self {
            Or => "or",
            Xor => "xor",
            And => "and",
            Eq => "=",
            NullSafeEq => "<=>",
            Ne => "<>",
            Lt => "<",
            Le => "<=",
            Gt => ">",
            Ge => ">=",
            BitOr => "|",
            BitAnd => "&",
            BitXor => "^",
            ShiftLeft => "<<",
            ShiftRight => ">>",
            Add => "+",
            Sub => "-",
            Mul => "*",
            Div => "/",
            IntDiv => "DIV",
            Mod => "%",
            Concat => "||",
            JsonExtract => "->",
            JsonUnquote => "->>",
            SoundsLike => "sounds like",
        }
    }
}

/// The truth value in `IS [NOT] TRUE | FALSE | UNKNOWN`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Truth {
    True,
    False,
    Unknown,
}

/// The side from which `TRIM` removes characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrimSide {
    Both,
    Leading,
    Trailing,
}

/// The search modifier of `MATCH … AGAINST`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MatchMode {
    NaturalLanguage,
    NaturalLanguageWithExpansion,
    Boolean,
    QueryExpansion,
}

/// The scope of a system variable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum VarScope {
    Global,
    Session,
    Persist,
    PersistOnly,
}
