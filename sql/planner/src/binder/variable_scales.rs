//! The scale at which a statement reads a DECIMAL user variable that it also assigns.
//!
//! In MySQL each value has its own scale, but in Rutile the type of an expression fixes the scale. A read
//! must therefore have room for whatever the statement assigns, even later in its text. In
//! `SELECT @previous, @previous := price`, the read needs scale 2 if `price` is a DECIMAL(10, 2).

use std::collections::HashMap;

use rutile_types::FieldType;
use rutile_types::decimal::DECIMAL_SCALE_MAX;
use rutile_types::field_type::Family;

/// Scales by lower-case variable name.
#[derive(Default)]
pub(super) struct VariableScales {
    /// The largest scale that is assigned, in this or an earlier pass of the binder.
    assigned: HashMap<String, u8>,
    /// The scale of the first read in this pass, which is the smallest.
    read: HashMap<String, u8>,
}

impl VariableScales {
    pub(super) fn record_assignment(&mut self, name: &str, ty: &FieldType) {
        let scale = match ty.family() {
            Family::Decimal => ty.decimals.min(DECIMAL_SCALE_MAX),
            Family::Double | Family::String | Family::Json => DECIMAL_SCALE_MAX,
            _ => return,
        };
        let largest = self.assigned.entry(name.to_lowercase()).or_default();
        *largest = scale.max(*largest);
    }

    /// Raises the scale of a read to the largest scale that is known to be assigned to the variable.
    pub(super) fn widen_read(&mut self, name: &str, ty: &mut FieldType) {
        if ty.family() == Family::Decimal {
            let name = name.to_lowercase();
            ty.decimals = ty.decimals.max(self.assigned.get(&name).copied().unwrap_or(0));
            self.read.entry(name).or_insert(ty.decimals);
        }
    }

    /// Returns the scales for another pass, if a read would round a value.
    pub(super) fn for_next_pass(&self) -> Option<VariableScales> {
        let rounds = self.read.iter().any(|(name, scale)| self.assigned.get(name) > Some(scale));
        rounds.then(|| VariableScales { assigned: self.assigned.clone(), read: HashMap::new() })
    }
}
