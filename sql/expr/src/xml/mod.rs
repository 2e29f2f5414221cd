//! XML parsing and XPath for EXTRACTVALUE and UPDATEXML.
//!
//! MySQL implements a subset of XPath 1.0 with its own quirks, which are reproduced here: node type tests
//! such as `text()` do not filter, and the sibling axes behave like the child axis.

mod document;
mod parse;

use std::cmp::Ordering;

pub use document::{Document, XmlError, XmlNode, XmlNodeKind};
pub use parse::parse;

/// The axis of an XPath location step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Axis {
    Child,
    Descendant,
    DescendantOrSelf,
    Parent,
    Ancestor,
    AncestorOrSelf,
    SelfNode,
    Attribute,
}

/// An XPath expression that evaluates to a node set.
#[derive(Debug, Clone, PartialEq)]
pub enum NodeSetExpr {
    /// The document root.
    Root,
    /// The context node of a predicate.
    Context,
    /// A location step. The name `*` matches any name.
    Step {
        from: Box<NodeSetExpr>,
        axis: Axis,
        name: String,
    },
    /// The nodes for which a predicate is true.
    Where(Box<NodeSetExpr>, Box<XPathExpr>),
    /// The nodes at the position given by an expression, counted per parent.
    At(Box<NodeSetExpr>, Box<XPathExpr>),
    Union(Box<NodeSetExpr>, Box<NodeSetExpr>),
}

/// An XPath arithmetic operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arithmetic {
    Add,
    Subtract,
    Multiply,
    /// `div`, which is integer division in MySQL.
    Divide,
    Modulo,
}

/// An XPath comparison operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Comparison {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

impl Comparison {
    /// Returns true if operands with this ordering satisfy the comparison.
    #[must_use]
    pub fn holds(self, order: Ordering) -> bool {
        match self {
            Comparison::Equal => order.is_eq(),
            Comparison::NotEqual => order.is_ne(),
            Comparison::Less => order.is_lt(),
            Comparison::LessOrEqual => order.is_le(),
            Comparison::Greater => order.is_gt(),
            Comparison::GreaterOrEqual => order.is_ge(),
        }
    }
}

/// Supported functions, as (name, minimum arguments, maximum arguments).
const FUNCTIONS: &[(&str, usize, usize)] = &[
    ("boolean", 1, 1),
    ("ceiling", 1, 1),
    ("concat", 2, 255),
    ("contains", 2, 2),
    ("count", 1, 1),
    ("false", 0, 0),
    ("floor", 1, 1),
    ("last", 0, 0),
    ("not", 1, 1),
    ("number", 1, 1),
    ("position", 0, 0),
    ("round", 1, 1),
    ("string-length", 1, 1),
    ("substring", 2, 3),
    ("sum", 1, 1),
    ("true", 0, 0),
];

/// An XPath expression.
#[derive(Debug, Clone, PartialEq)]
pub enum XPathExpr {
    Nodes(NodeSetExpr),
    Number(f64),
    Text(String),
    /// `$@name`
    Variable(String),
    Or(Box<XPathExpr>, Box<XPathExpr>),
    And(Box<XPathExpr>, Box<XPathExpr>),
    Compare(Comparison, Box<XPathExpr>, Box<XPathExpr>),
    Calculate(Arithmetic, Box<XPathExpr>, Box<XPathExpr>),
    Negate(Box<XPathExpr>),
    Call(&'static str, Vec<XPathExpr>),
}

impl XPathExpr {
    /// Returns true if the expression has a boolean result.
    #[must_use]
    pub fn is_boolean(&self) -> bool {
        match self {
            XPathExpr::Or(..) | XPathExpr::And(..) | XPathExpr::Compare(..) => true,
            XPathExpr::Call(name, _) => matches!(*name, "boolean" | "contains" | "false" | "not" | "true"),
            _ => false,
        }
    }
}
