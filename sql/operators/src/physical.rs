//! Adapts an expression to DataFusion's `PhysicalExpr`.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use arrow::datatypes::{DataType, FieldRef, Schema};
use arrow::record_batch::RecordBatch;
use datafusion_common::Result as DfResult;
use datafusion_expr::ColumnarValue;
use datafusion_physical_expr_common::physical_expr::PhysicalExpr;
use rutile_expr::context::EvalContext;
use rutile_expr::expr::{Expr, Volatility};
use rutile_types::FieldType;

use crate::error::to_datafusion;

/// An expression together with its evaluation context. Equality ignores the context, which all plans of a
/// statement share.
#[derive(Clone)]
pub struct PhysicalExpression {
    expr: Arc<Expr>,
    ctx: Arc<EvalContext>,
    /// If set, the result is `Boolean` rather than 1 or 0.
    predicate: bool,
}

impl PhysicalExpression {
    /// Wraps a value expression. A plain column becomes DataFusion's native column expression, which its
    /// operators can optimize.
    #[must_use]
    pub fn value(expr: Expr, ctx: &Arc<EvalContext>) -> Arc<dyn PhysicalExpr> {
        if let Expr::Column { index, name, .. } = &expr {
            return Arc::new(datafusion_physical_expr::expressions::Column::new(name, *index));
        }
        Arc::new(PhysicalExpression { expr: Arc::new(expr), ctx: ctx.clone(), predicate: false })
    }

    /// Wraps a value expression, taking the name of a plain column from the `input` schema.
    #[must_use]
    pub fn with_schema(expr: Expr, input: &Schema, ctx: &Arc<EvalContext>) -> Arc<dyn PhysicalExpr> {
        match &expr {
            Expr::Column { index, .. } if *index < input.fields().len() => {
                let name = input.field(*index).name();
                Arc::new(datafusion_physical_expr::expressions::Column::new(name, *index))
            }
            _ => PhysicalExpression::value(expr, ctx),
        }
    }

    /// Wraps a predicate, whose result is `Boolean`.
    #[must_use]
    pub fn predicate(expr: Expr, ctx: &Arc<EvalContext>) -> Arc<dyn PhysicalExpr> {
        Arc::new(PhysicalExpression { expr: Arc::new(expr), ctx: ctx.clone(), predicate: true })
    }

    /// Wraps a grouping, join or sort key: the value itself if its Arrow type compares as in MySQL, otherwise
    /// its sort key.
    #[must_use]
    pub fn key(expr: Expr, ctx: &Arc<EvalContext>) -> Arc<dyn PhysicalExpr> {
        PhysicalExpression::value(rutile_expr::registry::sort_key(expr), ctx)
    }

    /// Returns the wrapped expression.
    #[must_use]
    pub fn expr(&self) -> &Expr {
        &self.expr
    }

    /// Returns the MySQL type of the result.
    #[must_use]
    pub fn field_type(&self) -> &FieldType {
        self.expr.field_type()
    }
}

impl fmt::Debug for PhysicalExpression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.expr)
    }
}

impl fmt::Display for PhysicalExpression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.expr)
    }
}

impl PartialEq for PhysicalExpression {
    fn eq(&self, other: &PhysicalExpression) -> bool {
        self.predicate == other.predicate
            && self.expr == other.expr
            && self.expr.volatility() < Volatility::Volatile
    }
}

impl Eq for PhysicalExpression {}

impl Hash for PhysicalExpression {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.expr.hash(state);
    }
}

impl PhysicalExpr for PhysicalExpression {
    fn data_type(&self, _input_schema: &Schema) -> DfResult<DataType> {
        Ok(if self.predicate { DataType::Boolean } else { self.expr.field_type().arrow() })
    }

    fn nullable(&self, _input_schema: &Schema) -> DfResult<bool> {
        // Outer joins and lenient conversions can produce NULL even for NOT NULL types.
        Ok(true)
    }

    fn evaluate(&self, batch: &RecordBatch) -> DfResult<ColumnarValue> {
        // A join may evaluate this many times before it polls its input again.
        self.ctx.check_killed().map_err(to_datafusion)?;
        if self.predicate {
            let matches = self.expr.eval_predicate(&self.ctx, batch).map_err(to_datafusion)?;
            return Ok(ColumnarValue::Array(Arc::new(matches)));
        }
        self.expr.eval(&self.ctx, batch).map(ColumnarValue::Array).map_err(to_datafusion)
    }

    fn return_field(&self, input_schema: &Schema) -> DfResult<FieldRef> {
        let data_type = self.data_type(input_schema)?;
        let nullable = self.nullable(input_schema)?;
        Ok(Arc::new(arrow::datatypes::Field::new(self.expr.to_string(), data_type, nullable)))
    }

    fn children(&self) -> Vec<&Arc<dyn PhysicalExpr>> {
        Vec::new()
    }

    fn with_new_children(
        self: Arc<Self>,
        _children: Vec<Arc<dyn PhysicalExpr>>,
    ) -> DfResult<Arc<dyn PhysicalExpr>> {
        Ok(self)
    }

    fn fmt_sql(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.expr)
    }

    fn is_volatile_node(&self) -> bool {
        self.expr.volatility() == Volatility::Volatile
    }
}
