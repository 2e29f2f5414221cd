//! Random expressions, represented as trees so that they can be shrunk.

use rand::RngExt;
use rand::rngs::StdRng;

/// An expression: a template with a `{}` placeholder for each argument.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FuzzExpr {
    template: String,
    args: Vec<FuzzExpr>,
}

/// The approximate type of an expression. Conversions between types are part of what is tested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExprKind {
    Number,
    Text,
    Time,
    Bool,
}

/// Edge-case values for each type.
const NUMBERS: [&str; 15] = [
    "0",
    "1",
    "-1",
    "2",
    "0.5",
    "-0.5",
    "1.0000",
    "1e2",
    "127",
    "255",
    "32768",
    "2147483648",
    "9223372036854775807",
    "18446744073709551615",
    "NULL",
];
const TEXTS: [&str; 13] = [
    "''",
    "'a'",
    "'A'",
    "'b '",
    "'ab%'",
    "'1'",
    "'1a'",
    "' 7'",
    "'-0.5'",
    "'é'",
    "'2020-02-29'",
    "'_'",
    "NULL",
];
const TIMES: [&str; 8] = [
    "DATE '2020-02-29'",
    "DATE '1999-12-31'",
    "TIMESTAMP '2020-02-29 23:59:59'",
    "TIMESTAMP '2001-01-01 00:00:00.5'",
    "TIME '12:00:00'",
    "TIME '-01:30:00'",
    "'2020-02-29'",
    "NULL",
];

const NUMERIC: [&str; 22] = [
    "({n} + {n})",
    "({n} - {n})",
    "({n} * {n})",
    "({n} / {n})",
    "({n} DIV {n})",
    "({n} % {n})",
    "(-{n})",
    "ABS({n})",
    "ROUND({n}, 1)",
    "TRUNCATE({n}, 1)",
    "FLOOR({n})",
    "SIGN({n})",
    "LENGTH({t})",
    "CHAR_LENGTH({t})",
    "LOCATE({t}, {t})",
    "YEAR({d})",
    "DATEDIFF({d}, {d})",
    "COALESCE({n}, {n})",
    "IF({b}, {n}, {n})",
    "CAST({t} AS SIGNED)",
    "CAST({n} AS DECIMAL(20, 3))",
    "({n} & {n})",
];
const TEXTUAL: [&str; 14] = [
    "CONCAT({t}, {t})",
    "UPPER({t})",
    "LOWER({t})",
    "TRIM({t})",
    "LEFT({t}, 2)",
    "SUBSTRING({t}, {n}, 2)",
    "REPLACE({t}, {t}, 'x')",
    "REVERSE({t})",
    "LPAD({t}, 4, 'z')",
    "COALESCE({t}, {t})",
    "IF({b}, {t}, {t})",
    "CAST({n} AS CHAR)",
    "HEX({t})",
    "NULLIF({t}, {t})",
];
const TEMPORAL: [&str; 6] = [
    "DATE({d})",
    "({d} + INTERVAL 1 DAY)",
    "DATE_SUB({d}, INTERVAL 1 MONTH)",
    "COALESCE({d}, {d})",
    "IF({b}, {d}, {d})",
    "LAST_DAY({d})",
];
const LOGICAL: [&str; 24] = [
    "({n} = {n})",
    "({n} < {n})",
    "({n} <= {t})",
    "({t} = {t})",
    "({t} < {t})",
    "({t} = {n})",
    "({d} = {d})",
    "({d} > {t})",
    "({d} <= {d})",
    "({n} <=> {n})",
    "({t} <=> {t})",
    "({n} <> {n})",
    "({b} AND {b})",
    "({b} OR {b})",
    "(NOT {b})",
    "({b} XOR {b})",
    "({n} IS NULL)",
    "({t} IS NOT NULL)",
    "({b} IS TRUE)",
    "({n} BETWEEN {n} AND {n})",
    "({t} BETWEEN {t} AND {t})",
    "({n} IN ({n}, {n}))",
    "({t} IN ({t}, {t}))",
    "({t} LIKE {t})",
];

impl FuzzExpr {
    /// Creates an expression without arguments.
    pub fn leaf(text: impl Into<String>) -> FuzzExpr {
        FuzzExpr { template: text.into(), args: Vec::new() }
    }

    /// Generates a random expression over `columns`, at most `depth` levels deep.
    pub fn random(
        rng: &mut StdRng,
        kind: ExprKind,
        columns: &[(String, ExprKind)],
        depth: usize,
    ) -> FuzzExpr {
        let candidates: Vec<&String> =
            columns.iter().filter(|(_, other)| *other == kind).map(|(name, _)| name).collect();
        if depth == 0 || rng.random_ratio(1, 4) {
            if kind != ExprKind::Bool && !candidates.is_empty() && rng.random_ratio(2, 3) {
                return FuzzExpr::leaf(candidates[rng.random_range(0..candidates.len())]);
            }
            let values: &[&str] = match kind {
                ExprKind::Number => &NUMBERS,
                ExprKind::Text => &TEXTS,
                ExprKind::Time => &TIMES,
                ExprKind::Bool => &["TRUE", "FALSE", "NULL"],
            };
            return FuzzExpr::leaf(values[rng.random_range(0..values.len())]);
        }
        let templates: &[&str] = match kind {
            ExprKind::Number => &NUMERIC,
            ExprKind::Text => &TEXTUAL,
            ExprKind::Time => &TEMPORAL,
            ExprKind::Bool => &LOGICAL,
        };
        let mut template = String::new();
        let mut args = Vec::new();
        let mut parts = templates[rng.random_range(0..templates.len())].split('{');
        template.push_str(parts.next().unwrap_or_default());
        for part in parts {
            let kind = match part.as_bytes().first() {
                Some(b'n') => ExprKind::Number,
                Some(b't') => ExprKind::Text,
                Some(b'd') => ExprKind::Time,
                _ => ExprKind::Bool,
            };
            args.push(FuzzExpr::random(rng, kind, columns, depth - 1));
            template.push_str("{}");
            template.push_str(&part[2..]);
        }
        FuzzExpr { template, args }
    }

    /// Returns smaller variants: each argument on its own, and the expression with one argument shrunk.
    pub fn shrink(&self) -> Vec<FuzzExpr> {
        let mut variants = self.args.clone();
        for (index, arg) in self.args.iter().enumerate() {
            for smaller in arg.shrink() {
                let mut copy = self.clone();
                copy.args[index] = smaller;
                variants.push(copy);
            }
        }
        variants
    }
}

impl std::fmt::Display for FuzzExpr {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut parts = self.template.split("{}");
        f.write_str(parts.next().unwrap_or_default())?;
        for (part, arg) in parts.zip(&self.args) {
            write!(f, "{arg}{part}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn shrinking_never_grows_an_expression() {
        let columns = [("a".to_owned(), ExprKind::Number), ("s".to_owned(), ExprKind::Text)];
        for seed in 0..200 {
            let expr = FuzzExpr::random(&mut StdRng::seed_from_u64(seed), ExprKind::Bool, &columns, 4);
            let text = expr.to_string();
            assert_eq!(text.matches('(').count(), text.matches(')').count(), "{text}");
            assert!(expr.shrink().iter().all(|smaller| smaller.to_string().len() <= text.len()), "{text}");
        }
    }
}
