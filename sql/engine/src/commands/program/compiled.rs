//! Compiled programs, and their cache.

use std::sync::{Arc, OnceLock};

use ahash::AHashMap;
use bytes::Bytes;
use parking_lot::Mutex;
use rutile_base::checkpoint::interruptible;
use rutile_base::memory::measure;
use rutile_base::{MemoryTracker, Reservation};
use rutile_error::{Error, Result};
use rutile_expr::Expr;
use rutile_parser::NameCase;
use rutile_parser::ast::{Program, Statement, VariableKind};
use rutile_schema::model::{StoredProgram, TableId, TableInfo};
use rutile_schema::types::{DefaultCollations, variable_type};
use rutile_types::FieldType;

use super::environment::EnvironmentCache;
use crate::plan_cache::RetiredDefinitions;
use crate::plan_cache::program::{FragmentPlans, cache_bytes_max};
use crate::runner::Frame;
use crate::variables::SessionSettings;

/// Maximum number of compiled programs of a session, which is MySQL's default for `stored_program_cache`.
const PROGRAMS_MAX: usize = 256;
/// Size of the dropped definitions from which the cache is emptied.
const RETIRED_BYTES_MAX: usize = 4 << 20;

/// A program that is ready to run.
pub(super) struct Compiled {
    pub definition: Arc<StoredProgram>,
    pub database: String,
    pub program: Program,
    /// The type of each variable.
    pub types: Vec<FieldType>,
    /// The state of each of the program's fragments.
    pub fragments: Vec<CompiledFragment>,
    /// For a trigger, its table's name, id and version.
    pub table: Option<(String, TableId, i64)>,
    /// The columns of OLD and NEW that a trigger uses.
    pub columns: Vec<TriggerColumn>,
    pub environment: EnvironmentCache,
    /// The memory of the session's programs.
    pub memory: Arc<MemoryTracker>,
    reservation: Reservation,
}

/// A variable that stands for a column of OLD or NEW.
pub(super) struct TriggerColumn {
    pub slot: usize,
    pub offset: usize,
    pub is_new: bool,
}

/// The reusable state of one statement or expression.
pub(super) struct CompiledFragment {
    pub text: Bytes,
    /// The types of the fragment's parameters.
    pub types: Arc<[FieldType]>,
    pub plan: Arc<FragmentPlans>,
    pub scalar: Mutex<Option<Arc<BoundScalar>>>,
}

/// An expression that is bound to the slots of the variables.
pub(super) struct BoundScalar {
    /// The settings with which it was bound.
    pub settings: Arc<SessionSettings>,
    /// `None` if the expression needs a plan.
    pub expr: Option<Expr>,
    /// Whether the expression reads only its operands, so that any context with these settings can evaluate
    /// it.
    pub is_immutable: bool,
    /// The memory of the expression, if the program keeps it.
    pub reservation: Option<Reservation>,
}

impl Compiled {
    fn new(
        case: NameCase,
        database: &str,
        definition: &Arc<StoredProgram>,
        table: Option<&TableInfo>,
        memory: &Arc<MemoryTracker>,
    ) -> Result<Compiled> {
        let program = definition.parse_with(case)?;
        let defaults = DefaultCollations {
            inherited: definition.database_collation,
            utf8mb4: definition.utf8mb4_collation,
        };
        let mut types = Vec::with_capacity(program.variables.len());
        let mut columns = Vec::new();
        for (slot, variable) in program.variables.iter().enumerate() {
            let ty = match &variable.kind {
                VariableKind::Parameter => definition.parameters()[slot].ty.clone(),
                VariableKind::Local(ty) => variable_type(ty, defaults)?,
                kind @ (VariableKind::OldColumn | VariableKind::NewColumn { .. }) => {
                    let is_new = *kind != VariableKind::OldColumn;
                    let found = table.and_then(|table| table.column(&variable.name));
                    let (offset, column) = found.ok_or_else(|| {
                        Error::bad_field(&variable.name, if is_new { "NEW" } else { "OLD" })
                    })?;
                    columns.push(TriggerColumn { slot, offset, is_new });
                    column.ty.clone()
                }
            };
            types.push(ty.with_not_null(false));
        }
        let fragments = program.fragments.iter().map(|fragment| CompiledFragment {
            // Each assignment is a fragment of its own. It needs its keyword to be redacted and logged as a
            // statement.
            text: match *fragment.statement {
                Statement::Set(_) => format!("SET {}", fragment.text).into(),
                _ => fragment.text.clone().into(),
            },
            types: fragment.slots.iter().map(|slot| types[*slot].clone()).collect(),
            plan: Arc::new(FragmentPlans::new(memory)),
            scalar: Mutex::default(),
        });
        Ok(Compiled {
            definition: Arc::clone(definition),
            database: database.to_owned(),
            fragments: fragments.collect(),
            program,
            types,
            table: table.map(|table| (table.name.clone(), table.id, table.version)),
            columns,
            environment: EnvironmentCache::default(),
            memory: Arc::clone(memory),
            reservation: memory.reserve(),
        })
    }

    /// Returns the name with its database, as error messages show it.
    pub fn qualified_name(&self) -> String {
        format!("{}.{}", self.database, self.definition.name)
    }
}

/// The programs that a session has run.
#[derive(Default)]
pub(crate) struct ProgramCache {
    /// By the address of the definition, which each entry keeps alive. A changed definition has another
    /// address.
    programs: Mutex<AHashMap<usize, Arc<Compiled>>>,
    /// Is charged for the cached and the running programs, with their plans.
    memory: OnceLock<Arc<MemoryTracker>>,
    retired: RetiredDefinitions,
}

impl ProgramCache {
    /// Returns the compiled form of a program. `table` is that of a trigger.
    pub(super) fn get(
        &self,
        frame: &Frame,
        database: &str,
        definition: &Arc<StoredProgram>,
        table: Option<&TableInfo>,
    ) -> Result<Arc<Compiled>> {
        let key = Arc::as_ptr(definition).addr();
        let mut programs = self.programs.lock();
        let is_current = |compiled: &&Arc<Compiled>| {
            compiled.database == database
                && compiled.table.as_ref().map(|(_, id, version)| (*id, *version))
                    == table.map(|table| (table.id, table.version))
        };
        if let Some(compiled) = programs.get(&key).filter(is_current) {
            return Ok(Arc::clone(compiled));
        }
        let connection = &frame.state.connection;
        let tracker =
            |quota_bytes| Arc::new(MemoryTracker::with_budget(&connection.memory_budget(), quota_bytes));
        let memory = self.memory.get_or_init(|| tracker(frame.state.memory.quota_bytes()));
        if self.retired.exceed(RETIRED_BYTES_MAX, &frame.instance().catalog.snapshot())
            || programs.len() >= PROGRAMS_MAX
            || memory.used_bytes() > cache_bytes_max(memory)
        {
            programs.clear();
        }
        let working_memory = tracker(frame.settings().memory_quota_bytes);
        let compile = || Compiled::new(frame.name_case(), database, definition, table, memory);
        let (compiled, bytes) = measure(|| interruptible(&connection.killed, &working_memory, compile));
        let mut compiled = compiled?;
        // The definition stays alive here even after it has been dropped.
        compiled.reservation.grow(bytes + definition.definition_bytes())?;
        let compiled = Arc::new(compiled);
        programs.insert(key, Arc::clone(&compiled));
        Ok(compiled)
    }
}
