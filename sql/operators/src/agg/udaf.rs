//! Presents the accumulators of this module to DataFusion as user-defined aggregate functions.

use std::hash::{Hash, Hasher};
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray};
use arrow::datatypes::{DataType, Field, FieldRef};
use datafusion_common::{Result, internal_err};
use datafusion_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, GroupsAccumulator, Signature, Volatility,
};

use super::single_group::{SingleGroup, VectorizedAccumulator};

/// Creates an empty accumulator.
type Factory<A> = Box<dyn Fn() -> Box<A> + Send + Sync>;

/// An aggregate function for one resolved call. It is equal only to itself.
pub struct Udaf {
    name: &'static str,
    result: DataType,
    /// The types of the columns that a partial aggregation passes on.
    state: Vec<DataType>,
    signature: Signature,
    single: Option<Factory<dyn Accumulator>>,
    groups: Option<Factory<dyn GroupsAccumulator>>,
}

impl Udaf {
    fn new(name: &'static str, result: DataType, state: Vec<DataType>) -> Udaf {
        let signature = Signature::variadic_any(Volatility::Immutable);
        Udaf { name, result, state, signature, single: None, groups: None }
    }

    /// Returns a function that has an accumulator for each group, whose state is one binary string.
    pub fn collecting<A: Accumulator + 'static>(
        name: &'static str,
        result: DataType,
        new: impl Fn() -> A + Send + Sync + 'static,
    ) -> Arc<AggregateUDF> {
        Udaf::per_group(name, result, vec![DataType::Binary], new)
    }

    /// Returns a function that has an accumulator for each group, whose state has columns of the types
    /// `state`.
    pub fn per_group<A: Accumulator + 'static>(
        name: &'static str,
        result: DataType,
        state: Vec<DataType>,
        new: impl Fn() -> A + Send + Sync + 'static,
    ) -> Arc<AggregateUDF> {
        let mut udaf = Udaf::new(name, result, state);
        udaf.single = Some(Box::new(move || -> Box<dyn Accumulator> { Box::new(new()) }));
        Arc::new(AggregateUDF::from(udaf))
    }

    /// Returns a function that accumulates one or all groups in a copy of `empty`.
    pub fn vectorized<G: VectorizedAccumulator>(
        name: &'static str,
        result: DataType,
        state: Vec<DataType>,
        empty: G,
    ) -> Arc<AggregateUDF> {
        let mut udaf = Udaf::new(name, result, state);
        let copy = empty.clone();
        udaf.single = Some(Box::new(move || -> Box<dyn Accumulator> { Box::new(SingleGroup(copy.clone())) }));
        udaf.groups = Some(Box::new(move || -> Box<dyn GroupsAccumulator> { Box::new(empty.clone()) }));
        Arc::new(AggregateUDF::from(udaf))
    }

    /// Returns a function that requires group keys, and whose state is its result.
    pub fn grouped<G: GroupsAccumulator + 'static>(
        name: &'static str,
        result: DataType,
        new: impl Fn() -> G + Send + Sync + 'static,
    ) -> Arc<AggregateUDF> {
        let mut udaf = Udaf::new(name, result.clone(), vec![result]);
        udaf.groups = Some(Box::new(move || -> Box<dyn GroupsAccumulator> { Box::new(new()) }));
        Arc::new(AggregateUDF::from(udaf))
    }
}

/// Returns the states of a [collecting](Udaf::collecting) function that are not NULL.
pub fn state_bytes(states: &[ArrayRef]) -> Vec<&[u8]> {
    states[0].as_binary::<i32>().iter().flatten().collect()
}

impl AggregateUDFImpl for Udaf {
    fn name(&self) -> &str {
        self.name
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(self.result.clone())
    }

    fn state_fields(&self, args: StateFieldsArgs) -> Result<Vec<FieldRef>> {
        let types = self.state.iter().cloned().enumerate();
        Ok(types.map(|(i, ty)| Arc::new(Field::new(format!("{}[{i}]", args.name), ty, true))).collect())
    }

    fn accumulator(&self, _: AccumulatorArgs) -> Result<Box<dyn Accumulator>> {
        let Some(new) = &self.single else { return internal_err!("the aggregate requires group keys") };
        Ok(new())
    }

    fn groups_accumulator_supported(&self, _: AccumulatorArgs) -> bool {
        self.groups.is_some()
    }

    fn create_groups_accumulator(&self, _: AccumulatorArgs) -> Result<Box<dyn GroupsAccumulator>> {
        let Some(new) = &self.groups else { return internal_err!("the aggregate is not vectorized") };
        Ok(new())
    }
}

impl std::fmt::Debug for Udaf {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

impl PartialEq for Udaf {
    fn eq(&self, other: &Udaf) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for Udaf {}

impl Hash for Udaf {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.name.hash(state);
    }
}
