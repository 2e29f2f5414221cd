//! Extension comments, such as `/*T![ttl] TTL_ENABLE='ON' */`. MySQL ignores them, and Rutile reads them like version
//! comments. The syntax is TiDB's.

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
    Ttl,
    VectorIndex,
}

impl Extension {
    const ALL: [Extension; 7] = [
        Self::AsOf,
        Self::AutoIdCache,
        Self::AutoRandom,
        Self::AutoRandomBase,
        Self::ResourceGroup,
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
            Self::Ttl => "ttl",
            Self::VectorIndex => "vector_index",
        }
    }

    /// Returns `text` in a comment for this extension, or `None` if it contains `*/`. Even in a quoted name, that would
    /// end the comment in MySQL, which would run the rest as SQL. Nothing else may build such comments.
    pub fn comment(self, text: &str) -> Option<String> {
        (!text.contains("*/")).then(|| format!("/*T![{}] {text} */", self.name()))
    }
}

/// Returns the length of `/*T![name,…]` at the start of `text`, if all of these extensions are known.
pub(crate) fn opening_len(text: &[u8]) -> Option<usize> {
    let rest = text.strip_prefix(OPENING)?;
    let len = rest.iter().take(NAMES_BYTES_MAX).position(|byte| *byte == b']')?;
    let is_known = |name: &[u8]| Extension::ALL.iter().any(|known| known.name().as_bytes() == name);
    rest[..len].split(|byte| *byte == b',').all(is_known).then_some(OPENING.len() + len + 1)
}
