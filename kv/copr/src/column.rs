//! A column of a cached block, with its minimum and maximum (a zone map). It is dictionary-encoded if it has
//! few distinct values, and may be in memory or spilled.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, ArrowNumericType, AsArray, PrimitiveArray};
use arrow::compute::{max, min};
use arrow::datatypes::{DataType, Decimal128Type, Int64Type, UInt64Type};
use rutile_expr::expr::dictionary;
use rutile_expr::{Call, EvalContext, EvalValue, Expr, registry};
use rutile_types::scan::ScanSpec;

use super::error::Error;
use super::spill::{SpillFiles, SpillLocation};

/// One column's values for consecutive rows.
#[derive(Debug, Clone)]
pub struct CachedColumn {
    values: Values,
    /// Minimum and maximum, for numeric and temporal columns that are not all NULL.
    bounds: Option<ArrayRef>,
    has_nulls: bool,
}

#[derive(Debug, Clone)]
enum Values {
    InMemory(ArrayRef),
    InFile(SpillLocation),
}

fn min_max<T: ArrowNumericType>(array: &ArrayRef) -> Option<ArrayRef> {
    let values = array.as_primitive::<T>();
    let bounds = PrimitiveArray::<T>::from_iter_values([min(values)?, max(values)?]);
    Some(Arc::new(bounds.with_data_type(array.data_type().clone())))
}

impl CachedColumn {
    /// Creates a column from plain values, dictionary-encoding them if worthwhile.
    #[must_use]
    pub fn new(plain: ArrayRef) -> CachedColumn {
        let has_nulls = plain.null_count() > 0;
        let array = dictionary::encode(plain);
        let distinct = array.as_any_dictionary_opt().map_or(&array, |dictionary| dictionary.values());
        let bounds = match distinct.data_type() {
            DataType::Int64 => min_max::<Int64Type>(distinct),
            DataType::UInt64 => min_max::<UInt64Type>(distinct),
            DataType::Decimal128(..) => min_max::<Decimal128Type>(distinct),
            _ => None,
        };
        CachedColumn { bounds, has_nulls, ..CachedColumn::unencoded(array) }
    }

    /// Creates a column without encoding or bounds.
    #[must_use]
    pub fn unencoded(mut array: ArrayRef) -> CachedColumn {
        array.shrink_to_fit();
        CachedColumn { values: Values::InMemory(array), bounds: None, has_nulls: true }
    }

    /// Returns the values, which may be dictionary-encoded.
    ///
    /// # Errors
    ///
    /// Returns `Error::Unreadable` if the spill file cannot be read.
    pub fn read(&self) -> Result<ArrayRef, Error> {
        match &self.values {
            Values::InMemory(array) => Ok(Arc::clone(array)),
            Values::InFile(location) => location.read().map_err(Error::Unreadable),
        }
    }

    /// Returns a copy spilled to a file, or `None` if there is no space.
    #[must_use]
    pub fn spill(&self, files: &SpillFiles) -> Option<CachedColumn> {
        let Values::InMemory(array) = &self.values else { return Some(self.clone()) };
        Some(CachedColumn { values: Values::InFile(files.write(array)?), ..self.clone() })
    }

    /// Returns whether the values are in a spill file.
    #[must_use]
    pub fn is_spilled(&self) -> bool {
        matches!(self.values, Values::InFile(_))
    }

    /// Returns the memory usage in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        let values = if let Values::InMemory(array) = &self.values { Some(array) } else { None };
        let arrays = values.into_iter().chain(&self.bounds);
        size_of::<CachedColumn>() + arrays.map(|array| array.get_array_memory_size()).sum::<usize>()
    }
}

/// A comparison of a column with a constant, expressed as monotonic tests that can be evaluated on the
/// column's minimum and maximum.
pub struct ZoneMapFilter {
    /// Index of the column in the scan.
    pub column: usize,
    value: EvalValue,
    tests: Vec<Call>,
}

impl ZoneMapFilter {
    /// Builds the filter for a condition, or returns `None` if the condition has another form.
    #[must_use]
    pub fn from_condition(condition: &Expr, spec: &ScanSpec, ctx: &EvalContext) -> Option<ZoneMapFilter> {
        let Expr::Call(call) = condition else { return None };
        let [Expr::Column { index, .. }, value @ (Expr::Literal { .. } | Expr::Param { .. })] =
            &call.args[..]
        else {
            return None;
        };
        let ty = &spec.columns.get(*index)?.field_type;
        if ty.has_charset() {
            return None;
        }
        let names = match call.func.name {
            "=" => vec!["<=", ">="],
            name @ ("<" | "<=" | ">" | ">=") => vec![name],
            _ => return None,
        };
        let test = |name| {
            let mut test = Call::clone(call);
            test.func = &registry::lookup(name)?.function;
            Some(test)
        };
        let tests = names.into_iter().map(test).collect::<Option<_>>()?;
        Some(ZoneMapFilter { column: *index, value: EvalValue::Scalar(value.eval_scalar(ctx).ok()?), tests })
    }

    /// Returns `Some(true)` if all rows pass, `Some(false)` if none do, and `None` if they must be checked
    /// individually.
    #[must_use]
    pub fn evaluate(&self, column: &CachedColumn, ctx: &EvalContext) -> Option<bool> {
        let args = [EvalValue::Array(Arc::clone(column.bounds.as_ref()?)), self.value.clone()];
        let mut all_pass = !column.has_nulls;
        for test in &self.tests {
            let passes = test.apply(ctx, &args, 2).ok()?;
            match rutile_expr::expr::eval::to_bool_array(ctx, &passes, &test.field_type, 2).ok()?.true_count()
            {
                0 => return Some(false),
                passing_bounds => all_pass &= passing_bounds == 2,
            }
        }
        all_pass.then_some(true)
    }
}
