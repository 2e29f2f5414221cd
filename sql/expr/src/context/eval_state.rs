//! Mutable state that all evaluation contexts of one statement share.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use rutile_error::{Error, Result};
use rutile_types::Datum;

use super::Warnings;
use super::live_results::LiveResults;
use crate::fulltext::Scorer;

/// The state of stateful functions, and the diagnostics of subqueries whose values have not been read yet.
#[derive(Debug, Default)]
pub struct EvalState {
    pub(crate) live_results: LiveResults,
    /// The generator of each `RAND(constant)`, by call site.
    generators: Mutex<HashMap<i64, SeededRand>>,
    /// The latest value of each volatile operand that an expression reads more than once, by call site.
    operands: Mutex<HashMap<i64, Datum>>,
    /// The full-text searches that have run, by parameter slot.
    searches: Mutex<HashMap<usize, Arc<dyn Scorer>>>,
    /// Whether `deferred` has entries, so that reading a parameter normally takes no lock.
    has_deferred: AtomicBool,
    /// By parameter slot.
    deferred: Mutex<HashMap<usize, Deferred>>,
    /// See [`EvalState::mark_execution_dependent`].
    is_execution_dependent: AtomicBool,
    /// Set once the statement has evaluated LAST_INSERT_ID(expr).
    pub(crate) has_assigned_insert_id: AtomicBool,
}

/// The diagnostics of a subquery that ran before its value was needed.
#[derive(Debug)]
struct Deferred {
    warnings: Arc<Warnings>,
    error: Option<Error>,
}

impl EvalState {
    /// Records that a value of this execution was read: a parameter, a variable, the clock or a property of
    /// the session. A plan during whose construction this happens is not cached.
    #[inline]
    pub fn mark_execution_dependent(&self) {
        // Threads that evaluate in parallel share the flag, so it is written only once.
        if !self.is_execution_dependent.load(Ordering::Relaxed) {
            self.is_execution_dependent.store(true, Ordering::Relaxed);
        }
    }

    /// Sets the flag of [`EvalState::mark_execution_dependent`] and returns its previous value.
    pub fn replace_execution_dependent(&self, is_dependent: bool) -> bool {
        self.is_execution_dependent.swap(is_dependent, Ordering::Relaxed)
    }

    /// Returns the next `count` numbers of a call site's sequence, which `seed` starts.
    pub(crate) fn next_random(&self, site: i64, seed: u64, count: usize) -> Vec<f64> {
        let mut generators = self.generators.lock().unwrap_or_else(PoisonError::into_inner);
        let generator = generators.entry(site).or_insert_with(|| SeededRand::new(seed));
        (0..count).map(|_| generator.next()).collect()
    }

    pub(crate) fn save_operand(&self, site: i64, value: Datum) {
        self.operands.lock().unwrap_or_else(PoisonError::into_inner).insert(site, value);
    }

    pub(crate) fn saved_operand(&self, site: i64) -> Datum {
        self.operands.lock().unwrap_or_else(PoisonError::into_inner).get(&site).cloned().unwrap_or_default()
    }

    /// Registers the search by which the calls of `MATCH` with this parameter slot score their rows.
    pub fn set_search(&self, slot: usize, search: Arc<dyn Scorer>) {
        self.searches.lock().unwrap_or_else(PoisonError::into_inner).insert(slot, search);
    }

    pub(crate) fn search(&self, slot: usize) -> Option<Arc<dyn Scorer>> {
        self.searches.lock().unwrap_or_else(PoisonError::into_inner).get(&slot).cloned()
    }

    /// Holds back the warnings and the error of computing the parameter in `slot` until it is read.
    pub fn defer(&self, slot: usize, warnings: Arc<Warnings>, error: Option<Error>) {
        if warnings.count() > 0 || error.is_some() {
            let mut deferred = self.deferred.lock().unwrap_or_else(PoisonError::into_inner);
            deferred.insert(slot, Deferred { warnings, error });
            self.has_deferred.store(true, Ordering::Relaxed);
        }
    }

    /// Returns whether reading some parameter raises an error or warnings. A store receives only the values
    /// of parameters, so expressions must not be pushed down meanwhile.
    #[must_use]
    pub fn has_deferred(&self) -> bool {
        self.has_deferred.load(Ordering::Relaxed)
    }

    /// Raises the deferred diagnostics of a parameter: its warnings once, and its error on every read.
    pub(crate) fn raise_deferred(&self, slot: usize, warnings: &Warnings) -> Result<()> {
        if !self.has_deferred() {
            return Ok(());
        }
        let mut deferred = self.deferred.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(entry) = deferred.get(&slot) else { return Ok(()) };
        warnings.take_from(&entry.warnings);
        if let Some(error) = &entry.error {
            return Err(error.clone());
        }
        deferred.remove(&slot);
        self.has_deferred.store(!deferred.is_empty(), Ordering::Relaxed);
        Ok(())
    }
}

const RAND_MODULUS: u64 = 0x3FFF_FFFF;

/// MySQL's generator for RAND(seed), based on two linear congruences.
#[derive(Debug)]
pub(crate) struct SeededRand {
    a: u64,
    b: u64,
}

impl SeededRand {
    pub(crate) fn new(seed: u64) -> SeededRand {
        let seed = seed & 0xFFFF_FFFF;
        let part = |factor: u64, add: u64| {
            ((seed.wrapping_mul(factor).wrapping_add(add)) & 0xFFFF_FFFF) % RAND_MODULUS
        };
        SeededRand { a: part(0x10001, 55_555_555), b: part(0x1000_0001, 0) }
    }

    pub(crate) fn next(&mut self) -> f64 {
        self.a = (self.a * 3 + self.b) % RAND_MODULUS;
        self.b = (self.a + self.b + 33) % RAND_MODULUS;
        self.a as f64 / RAND_MODULUS as f64
    }
}
