//! JSON_TABLE and JSON_VALUE.

use super::{DataType, Expr, Ident};

/// `JSON_TABLE(document, path COLUMNS (…)) AS alias`
#[derive(Debug, Clone, PartialEq)]
pub struct JsonTable {
    pub document: Expr,
    pub path: String,
    pub columns: Vec<JsonColumn>,
    pub alias: Ident,
}

/// One column definition of JSON_TABLE.
#[derive(Debug, Clone, PartialEq)]
pub enum JsonColumn {
    /// `name FOR ORDINALITY`
    Ordinality(Ident),
    /// `name type EXISTS PATH path`
    Exists { name: Ident, ty: DataType, path: String },
    /// `name type PATH path [… ON EMPTY] [… ON ERROR]`
    Value { name: Ident, ty: DataType, path: String, on_empty: JsonFallback, on_error: JsonFallback },
    /// `NESTED PATH path COLUMNS (…)`
    Nested { path: String, columns: Vec<JsonColumn> },
}

/// The behavior specified by `ON EMPTY` or `ON ERROR`.
#[derive(Debug, Clone, PartialEq, Default)]
pub enum JsonFallback {
    #[default]
    Null,
    Error,
    /// `DEFAULT literal`; the literal may have a sign.
    Default(Expr),
}

/// `JSON_VALUE(document, path [RETURNING type] [… ON EMPTY] [… ON ERROR])`
#[derive(Debug, Clone, PartialEq)]
pub struct JsonValue {
    pub document: Expr,
    pub path: String,
    pub returning: Option<DataType>,
    pub on_empty: JsonFallback,
    pub on_error: JsonFallback,
}
