//! Extension comments, such as `/*T![ttl] TTL_ENABLE='ON' */`. MySQL ignores them, and Rutile reads them like
//! version comments, provided that they hold only the clauses that they name. The syntax is TiDB's.

use std::ops::Range;

use crate::ast::{
    AlterAction, GroupAction, GroupOption, KeyKind, ReplicaStatement, ShowTarget, SourceOption, Statement,
    TableConstraint,
};

const OPENING: &[u8] = b"/*T![";
/// Bounds the search for the end of the list of names.
const NAMES_BYTES_MAX: usize = 64;

/// Syntax that MySQL cannot parse.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Extension {
    AsOf,
    AutoIdCache,
    AutoRandom,
    AutoRandomBase,
    ResourceGroup,
    /// A whole statement in the body of a stored program.
    Statement,
    Ttl,
    VectorIndex,
}

impl Extension {
    const ALL: [Extension; 8] = [
        Self::AsOf,
        Self::AutoIdCache,
        Self::AutoRandom,
        Self::AutoRandomBase,
        Self::ResourceGroup,
        Self::Statement,
        Self::Ttl,
        Self::VectorIndex,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::AsOf => "as_of",
            Self::AutoIdCache => "auto_id_cache",
            Self::AutoRandom => "auto_rand",
            Self::AutoRandomBase => "auto_rand_base",
            Self::ResourceGroup => "resource_group",
            Self::Statement => "statement",
            Self::Ttl => "ttl",
            Self::VectorIndex => "vector_index",
        }
    }

    /// Returns whether the opening `/*T![name,…]` lists this extension.
    pub(crate) fn is_named_by(self, opening: &[u8]) -> bool {
        opening.split(|byte| b"[,]".contains(byte)).any(|name| name == self.name().as_bytes())
    }

    /// Returns `text` in a comment for this extension, or `None` if it contains `*/`. Even in a quoted name,
    /// that would end the comment in MySQL, which would run the rest as SQL. Nothing else may build such
    /// comments.
    pub fn comment(self, text: &str) -> Option<String> {
        (!text.contains("*/")).then(|| format!("/*T![{}] {text} */", self.name()))
    }
}

/// The parts of a statement that MySQL cannot parse, as byte offsets in its text. Backtracking may repeat
/// some.
#[derive(Debug, Default)]
pub struct ExtensionSpans {
    /// The statements in the body of a stored program that must be hidden as a whole.
    pub statements: Vec<Range<usize>>,
    /// The clauses that an extension comment may hold.
    pub clauses: Vec<(Extension, Range<usize>)>,
    /// Words that MySQL spells differently, with its spelling. That is empty if they have no effect.
    pub respellings: Vec<(Range<usize>, &'static str)>,
}

fn is_vector_index(constraint: &TableConstraint) -> bool {
    matches!(constraint, TableConstraint::Index(index) if index.kind == KeyKind::Vector)
}

impl Statement {
    /// Returns whether MySQL lacks this kind of statement, or a clause that a stored program cannot do
    /// without. For example, later statements may name a VECTOR index, and the outcome of `IF EXISTS` is not
    /// known before the program runs.
    pub(crate) fn is_extension(&self) -> bool {
        use {GroupOption as G, ShowTarget as T, Statement as S};
        match self {
            S::Admin(_)
            | S::Backup(_)
            | S::Bind(_)
            | S::CreateClone(_)
            | S::RecycleBin(_)
            | S::SplitTable(_)
            | S::Undo(_) => true,
            S::AlterTable(alter) => alter.actions.iter().any(|action| match action {
                AlterAction::Condition | AlterAction::TiFlashReplica => true,
                AlterAction::AddConstraint(constraint) => is_vector_index(constraint),
                _ => false,
            }),
            S::Begin(begin) => begin.as_of.is_some(),
            S::CreateIndex(create) => create.if_not_exists || create.index.kind == KeyKind::Vector,
            S::CreateTable(create) => create.constraints.iter().any(is_vector_index),
            S::DropIndex(drop) => drop.if_exists,
            S::Explain(explain) => {
                !matches!(explain.format.as_deref(), None | Some("TRADITIONAL" | "JSON" | "TREE"))
            }
            S::Replica(replica) => replica.is_extension(),
            S::ResourceGroup(group) => {
                // MySQL takes its options in a fixed order, and a type only from CREATE.
                let options = match &group.action {
                    GroupAction::Create(options) => match options.as_slice() {
                        [G::System(_), rest @ ..] => rest,
                        _ => return true,
                    },
                    GroupAction::Alter(options) => options.as_slice(),
                    GroupAction::Drop { .. } => &[],
                };
                group.is_conditional
                    || !matches!(
                        options,
                        [] | [G::ThreadPriority(_) | G::Enabled(_)] | [G::ThreadPriority(_), G::Enabled(_)]
                    )
            }
            S::Show(show) => matches!(
                show.target,
                T::Bindings { .. }
                    | T::CreateResourceGroup(_)
                    | T::DdlJobs { .. }
                    | T::Jobs
                    | T::RecycleBin
                    | T::Regions(_)
                    | T::ReplicaJob
                    | T::StatsHealthy
                    | T::StatsHistograms
                    | T::StatsMeta
                    | T::Tasks { .. }
            ),
            _ => false,
        }
    }
}

impl ReplicaStatement {
    /// Returns whether MySQL lacks this statement or one of its options. It lists what MySQL has, so that a
    /// new statement or option counts as an extension.
    fn is_extension(&self) -> bool {
        use SourceOption as O;
        match self {
            Self::ChangeSource(options) => !options.iter().all(|option| {
                matches!(
                    option,
                    O::Host(_)
                        | O::Port(_)
                        | O::User(_)
                        | O::Password(_)
                        | O::Ssl(_)
                        | O::SslCa(_)
                        | O::SslVerifyServerCert(_)
                        | O::GetPublicKey
                        | O::LogFile(_)
                        | O::LogPos(_)
                        | O::AutoPosition(_)
                )
            }),
            Self::ChangeFilter(_) | Self::Start | Self::Stop | Self::Reset => false,
            _ => true,
        }
    }
}

/// Returns the length of `/*T![name,…]` at the start of `text`, if all of these extensions are known.
pub(crate) fn opening_len(text: &[u8]) -> Option<usize> {
    let rest = text.strip_prefix(OPENING)?;
    let len = rest.iter().take(NAMES_BYTES_MAX).position(|byte| *byte == b']')?;
    let is_known = |name: &[u8]| Extension::ALL.iter().any(|known| known.name().as_bytes() == name);
    rest[..len].split(|byte| *byte == b',').all(is_known).then_some(OPENING.len() + len + 1)
}
