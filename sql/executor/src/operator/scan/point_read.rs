//! The fast path for a prepared SELECT of stored columns by an integer primary key parameter.
//!
//! It encodes one key, gets one value and copies its cells to the client, without a statement context, Arrow
//! or futures. Every other case falls back to `point_get`, which returns the same result.

use bytes::Bytes;
use rutile_client::ReadView;
use rutile_expr::Expr;
use rutile_types::field_type::Family;
use rutile_types::row::{Cell, RowView};
use rutile_types::{Datum, FieldType, MysqlType};

use rutile_error::Result;
use rutile_planner::plan::{PhysicalNode, Plan, PlanBody, SchemaRef};
use rutile_schema::model::{HandleKind, TableId};
use rutile_schema::table::row::{Handle, row_key};

/// A plan that qualifies for the fast path, reduced to what that needs.
#[derive(Debug)]
pub struct PointRead {
    table: TableId,
    /// Index of the parameter that holds the key.
    param: usize,
    /// Whether the key column is unsigned.
    unsigned: bool,
    /// For each output column, the stored column's id, or `None` for the handle.
    sources: Vec<Option<i64>>,
    /// The result set's columns.
    pub schema: SchemaRef,
}

/// A row that was read.
pub struct PointRow {
    handle: Handle,
    value: Bytes,
}

/// One cell of a row, as it is stored.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum PointCell<'a> {
    Null,
    Int(i64),
    UInt(u64),
    /// Text in UTF-8, or bytes.
    Bytes(&'a [u8]),
}

impl PointRead {
    /// Returns the ID of the table that is read.
    pub fn table(&self) -> TableId {
        self.table
    }

    /// Returns the fast path for a plan, if it qualifies.
    pub fn from_plan(plan: &Plan) -> Option<PointRead> {
        let PlanBody::Query(query) = &plan.body else { return None };
        let PhysicalNode::PointGet(get) = &query.node else { return None };
        let plain = plan.subqueries.is_empty()
            && plan.routines.is_empty()
            && !plan.from_binding
            && get.filter.is_empty()
            && get.access.lock.is_none()
            && get.key.index.is_none()
            && get.access.partitions.is_none();
        if !plain {
            return None;
        }
        let HandleKind::Int { offset: key } = &get.access.table.handle else { return None };
        let [Expr::Param { index, field_type, .. }] = &get.key.values[..] else { return None };
        let columns = &get.access.table.columns;
        if field_type.family() != Family::Int {
            return None;
        }
        let source = |offset: &usize| {
            let column = columns.get(*offset).filter(|column| is_plain(&column.ty))?;
            Some((offset != key).then_some(column.id.0))
        };
        let read = &get.access.offsets;
        let column_offset = |expr: &Expr| match expr {
            Expr::Column { index, .. } => read.get(*index).copied(),
            _ => None,
        };
        let offsets = match &get.project {
            None => read.clone(),
            Some(exprs) => exprs.iter().map(column_offset).collect::<Option<Vec<_>>>()?,
        };
        // This path charges nothing, so its result must not be much larger than the stored row.
        if offsets.len() > read.len() + 1 {
            return None;
        }
        Some(PointRead {
            table: get.access.table.id,
            param: *index,
            unsigned: columns[*key].ty.unsigned,
            sources: offsets.iter().map(source).collect::<Option<_>>()?,
            schema: query.schema.clone(),
        })
    }

    /// Reads the row; `Some(None)` means that it does not exist. Returns `None` if the fast path cannot
    /// handle these parameters or this row, or the read would block.
    pub fn read(&self, params: &[Datum], view: &ReadView) -> Option<Option<PointRow>> {
        let handle = match (self.unsigned, params.get(self.param)?) {
            (false, Datum::Int(value)) => Handle::from_i64(*value),
            (true, Datum::UInt(value)) => Handle::Int(*value),
            (true, Datum::Int(value)) => Handle::Int(u64::try_from(*value).ok()?),
            _ => return None,
        };
        let Some(value) = view.try_get(&row_key(self.table, &handle))? else { return Some(None) };
        let row = PointRow { handle, value };
        // A row written before a column was added needs that column's default, which only the general path
        // supplies.
        let stored = RowView::new(&row.value).ok()?;
        let is_stored = |id: &i64| matches!(stored.cell(*id), Ok(Cell::Null | Cell::Value(_)));
        self.sources.iter().flatten().all(is_stored).then_some(Some(row))
    }

    /// Calls `put` with the position and the value of each cell of a row.
    ///
    /// # Errors
    ///
    /// Fails if the stored row is corrupt.
    pub fn cells(&self, row: &PointRow, mut put: impl FnMut(usize, PointCell<'_>)) -> Result<()> {
        let stored = RowView::new(&row.value)?;
        for (index, (source, column)) in self.sources.iter().zip(&self.schema.columns).enumerate() {
            let ty = &column.ty;
            let cell = match source {
                None => match row.handle.to_datum(self.unsigned) {
                    Some(Datum::Int(value)) => PointCell::Int(value),
                    Some(Datum::UInt(value)) => PointCell::UInt(value),
                    _ => PointCell::Null,
                },
                Some(id) => match stored.cell(*id)? {
                    Cell::Missing | Cell::Null => PointCell::Null,
                    Cell::Value(bytes) => match ty.family() {
                        Family::Int if ty.unsigned => PointCell::UInt(rutile_types::row::decode_uint(bytes)?),
                        Family::Int => PointCell::Int(rutile_types::row::decode_int(bytes)?),
                        _ => PointCell::Bytes(bytes),
                    },
                },
            };
            put(index, cell);
        }
        Ok(())
    }
}

/// Returns whether a column's stored form can be sent to the client as it is, apart from integer width.
fn is_plain(ty: &FieldType) -> bool {
    match ty.family() {
        Family::Int => !ty.zerofill && !matches!(ty.tp, MysqlType::Year | MysqlType::Bit),
        Family::String => true,
        _ => false,
    }
}
