//! Generates statements with wide values and long literals, in queries, schema changes and account
//! statements.

use rand::RngExt;
use rand::rngs::StdRng;

use super::tokens::pick;
use crate::fuzz::template::expand;

/// Number of statements that a script takes from each group.
const STATEMENTS_PER_GROUP: usize = 4;
/// Length of a wide value for each unit of scale.
const BYTES_PER_COUNT: usize = 200;
/// Number of rows that fit in one batch and one recursive CTE.
const ROWS_MAX: usize = 900;
/// Lengths and depths at which a name, a password or a document is likely to reach a limit.
const BOUNDARIES: [usize; 6] = [32, 64, 100, 128, 256, 1024];

const SETUP: [&str; 6] = [
    "DROP TABLE IF EXISTS wide, wide_copy",
    "CREATE TABLE wide (id INT PRIMARY KEY, k INT, t LONGTEXT, j JSON)",
    "INSERT INTO wide (id, k, t) SELECT n, 1, IF(n = 1, REPEAT('a', $bytes), '') FROM $numbers",
    "DROP USER IF EXISTS fuzz_u, fuzz_r",
    "CREATE USER fuzz_u",
    "CREATE ROLE fuzz_r",
];
const VALUES: [&str; 14] = [
    "SELECT COUNT(LEFT(a.t, b.id)) FROM wide a JOIN wide b USING (k) WHERE a.id < 3",
    "SELECT id, REPEAT(id % 10, $bytes) FROM wide ORDER BY 2, 1",
    "SELECT COUNT(DISTINCT REPEAT(id, $bytes)), LENGTH(GROUP_CONCAT(t)) FROM wide",
    "SELECT LENGTH(MAX(t) OVER (ORDER BY id)) FROM wide",
    "SELECT JSON_LENGTH(JSON_EXTRACT(CONCAT('[', REPEAT('1,', $bytes), '1]'), $paths))",
    "SELECT COUNT(*) FROM JSON_TABLE('[$list]', '$[*]' COLUMNS (n INT PATH '$')) items, wide WHERE n = id",
    "SELECT id FROM wide WHERE t = '$string' OR t LIKE '%$string%b' OR id IN ($list)",
    "SELECT $digits, 0.$digits, LENGTH(x'$digits$digits'), 1 AS `$name`",
    "SELECT REPLACE(t, 'a', '$name'), t REGEXP '$name' FROM wide WHERE id = 1",
    "UPDATE wide SET t = REPEAT(id % 10, $bytes) WHERE id % 100 = 2",
    "UPDATE wide SET j = '$document' WHERE id = 2",
    "REPLACE INTO wide (id, k, t) VALUES (3, 1, '$string')",
    "INSERT INTO wide (id, k, t) SELECT -b.id, 2, a.t FROM wide a, wide b WHERE a.id = 1 AND b.id < 9",
    "SET @wide = CONCAT('$string', REPEAT('b', $bytes))",
];
const SCHEMA_CHANGES: [&str; 16] = [
    "ALTER TABLE wide ADD $column LONGTEXT AS (REPEAT(id % 10, $bytes))",
    "ALTER TABLE wide ADD $column LONGTEXT DEFAULT (REPEAT('a', $bytes))",
    "ALTER TABLE wide ADD $column VARBINARY(2000) DEFAULT '$name' COMMENT '$name'",
    "ALTER TABLE wide ADD $column JSON DEFAULT ('$document')",
    "ALTER TABLE wide ADD $column ENUM($members)",
    "ALTER TABLE wide ADD CHECK ($nested > -1000 AND t <> '$string')",
    "ALTER TABLE wide ADD INDEX `$name` (t(700), k), COMMENT '$name'",
    "ALTER TABLE wide ADD INDEX (($nested))",
    "ALTER TABLE wide MODIFY t LONGBLOB",
    "ALTER TABLE wide PARTITION BY HASH ($nested) PARTITIONS 3",
    "CREATE TABLE wide_copy AS SELECT id, t, '$string' AS `$name` FROM wide WHERE id < 4",
    "CREATE OR REPLACE VIEW wide_view AS SELECT $nested AS n, '$string' AS s FROM wide",
    "CREATE FUNCTION `$name`(id INT) RETURNS LONGTEXT DETERMINISTIC RETURN CONCAT($nested, '$string')",
    "CREATE TRIGGER `$name` BEFORE UPDATE ON wide FOR EACH ROW SET NEW.t = '$string'",
    "CREATE EVENT `$name` ON SCHEDULE EVERY 1 DAY DISABLE COMMENT '$name' DO SET @wide = '$string'",
    "CREATE DATABASE `$name`",
];
const ACCOUNT_CHANGES: [&str; 13] = [
    "ALTER USER fuzz_u ATTRIBUTE '$document'",
    "ALTER USER fuzz_u COMMENT '$string'",
    "ALTER USER fuzz_u IDENTIFIED BY '$name' PASSWORD HISTORY $count",
    "ALTER USER fuzz_u IDENTIFIED WITH sha256_password BY '$string'",
    "ALTER USER fuzz_u IDENTIFIED WITH caching_sha2_password AS '$name'",
    "ALTER USER fuzz_u FAILED_LOGIN_ATTEMPTS $count PASSWORD_LOCK_TIME $count",
    "ALTER USER fuzz_u WITH MAX_USER_CONNECTIONS $count",
    "SET PASSWORD FOR fuzz_u = '$string'",
    "CREATE USER '$name'@'$name' DEFAULT ROLE fuzz_r ATTRIBUTE '$document'",
    "RENAME USER fuzz_u TO '$name'",
    "GRANT fuzz_r TO fuzz_u WITH ADMIN OPTION",
    "GRANT SELECT (id, t), UPDATE ON wide TO fuzz_u, fuzz_r",
    "GRANT ALL ON `$name`.* TO fuzz_u",
];

/// Returns the statements that create the table and the accounts of [`script`].
pub fn setup(rng: &mut StdRng, count_max: usize) -> Vec<String> {
    SETUP.iter().map(|template| fill(rng, template, count_max)).collect()
}

/// Returns statements of all groups. Their lists have up to `count_max` items, and their values grow with it.
pub fn script(rng: &mut StdRng, count_max: usize) -> Vec<String> {
    let mut script = Vec::new();
    for _ in 0..STATEMENTS_PER_GROUP {
        for group in [&VALUES[..], &SCHEMA_CHANGES[..], &ACCOUNT_CHANGES[..]] {
            script.extend(pick(rng, group).map(|template| fill(rng, template, count_max)));
        }
    }
    script
}

fn fill(rng: &mut StdRng, template: &str, count_max: usize) -> String {
    expand(template, |name| {
        let count = (count_max as f64).powf(rng.random_range(0.5..1.0)) as usize;
        let boundary = pick(rng, &BOUNDARIES)? + 1 - rng.random_range(0..5usize);
        let length = if rng.random_ratio(3, 4) { boundary } else { rng.random_range(1..=count.max(1)) };
        let list = |item: fn(usize) -> String| (0..count).map(item).collect::<Vec<_>>().join(", ");
        Some(match name {
            "count" => count.to_string(),
            "bytes" => (count * BYTES_PER_COUNT).to_string(),
            "string" => "a".repeat(count * BYTES_PER_COUNT),
            "digits" => "7".repeat(2 * count),
            "name" => pick(rng, &["n", "é"])?.repeat(length),
            "column" => format!("c{}", rng.random::<u16>()),
            "list" => list(|number| number.to_string()),
            "members" => list(|number| format!("'{number}'")),
            "paths" => list(|_| "'$'".to_owned()),
            "document" => format!("{{\"a\": {}{}}}", "[".repeat(length), "]".repeat(length)),
            "nested" => format!("{}id{}", "ABS(".repeat(length), ")".repeat(length)),
            "numbers" => format!(
                "(WITH RECURSIVE r (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM r WHERE n < {}) SELECT n FROM r) r",
                count_max.min(ROWS_MAX)
            ),
            _ => return None,
        })
    })
}
