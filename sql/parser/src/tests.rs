//! Parser tests: statement lists whose results were recorded from a real MySQL server, and checks of the AST
//! shape.

use rutile_base::memory::CountingAllocator;
use rutile_error::Error;
use rutile_error::Result;
use rutile_types::Charset;
use rutile_types::time::interval::IntervalUnit;

use super::ast::*;
use super::*;

#[global_allocator]
static ALLOCATOR: CountingAllocator<std::alloc::System> = CountingAllocator(std::alloc::System);

fn parse(sql: &str) -> Result<Statement> {
    parse_one(sql.as_bytes(), ParseOptions::default()).map(|parsed| parsed.statement)
}

/// Every line of `accepted.sql` is a statement that MySQL accepts.
#[test]
fn accepts_statements() {
    let failures: Vec<String> = include_str!("testdata/accepted.sql")
        .lines()
        .filter_map(|sql| parse(sql).err().map(|error| format!("{sql}\n    {error}")))
        .collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Cross-check: statements that the `sqlparser` crate parses and reprints must also parse here.
#[test]
fn accepts_statements_reprinted_by_sqlparser() {
    use sqlparser::parser::{Parser, ParserOptions};
    let printed = |sql| {
        let parser = Parser::new(&sqlparser::dialect::MySqlDialect {})
            .with_options(ParserOptions::new().with_unescape(false));
        Some(parser.try_with_sql(sql).ok()?.parse_statements().ok()?.first()?.to_string())
    };
    // `sqlparser` prints invalid MySQL for these: it drops the literals of SHOW and puts USING where
    // PostgreSQL has it.
    let is_mysql = |sql: &String| !sql.starts_with("SHOW") && !sql.contains("ON t USING");
    let printed: Vec<String> =
        include_str!("testdata/accepted.sql").lines().filter_map(printed).filter(is_mysql).collect();
    assert!(printed.len() > 100, "sqlparser parsed only {} statements", printed.len());
    let rejected: Vec<&String> = printed.iter().filter(|sql| parse(sql).is_err()).collect();
    assert!(rejected.is_empty(), "{rejected:#?}");
}

/// `errors.txt` holds pairs of lines: a statement and the `near` text of MySQL's error.
#[test]
fn reports_errors_as_mysql_does() {
    let text = include_str!("testdata/errors.txt");
    let mut lines = text.lines();
    while let (Some(sql), Some(expected)) = (lines.next(), lines.next()) {
        let near = match parse(sql) {
            Err(Error::Parse { near, line }) => format!("near '{near}' at line {line}"),
            Err(other) => format!("{} {other}", other.code()),
            Ok(_) => "accepted".into(),
        };
        assert_eq!(near, expected, "{sql}");
    }
}

/// Parses an expression and prints it in prefix notation.
fn shape(sql: &str) -> String {
    fn show(expr: &Expr) -> String {
        match expr {
            Expr::Literal(Literal::Int(value), _) => value.to_string(),
            Expr::Literal(Literal::Str { value, .. }, _) => format!("'{}'", String::from_utf8_lossy(value)),
            Expr::Literal(literal, _) => format!("{literal:?}"),
            Expr::Column(name) => name.to_string(),
            Expr::UserVar(name) => format!("@{name}"),
            Expr::Assign { var, value } => format!("(:= @{var} {})", show(value)),
            Expr::Unary { op, expr } => format!("({op:?} {})", show(expr)),
            Expr::Binary { op, left, right } => format!("({op:?} {} {})", show(left), show(right)),
            Expr::Like { expr, pattern, .. } => format!("(Like {} {})", show(expr), show(pattern)),
            Expr::Between { expr, low, high, .. } => {
                format!("(Between {} {} {})", show(expr), show(low), show(high))
            }
            Expr::IsNull { expr, .. } => format!("(IsNull {})", show(expr)),
            Expr::InList { expr, list, .. } => {
                format!("(In {} {})", show(expr), list.iter().map(show).collect::<Vec<_>>().join(" "))
            }
            Expr::Cast { expr, .. } => format!("(Cast {})", show(expr)),
            Expr::Interval { value, unit } => format!("(Interval {} {})", show(value), unit.name()),
            Expr::Function(call) => {
                format!("({} {})", call.name, call.args.iter().map(show).collect::<Vec<_>>().join(" "))
            }
            Expr::Collate { expr, collation } => format!("(Collate {} {collation})", show(expr)),
            other => format!("{other:?}"),
        }
    }
    show(&parse_expr(sql).unwrap_or_else(|error| panic!("{sql}: {error}")))
}

#[test]
fn precedence() {
    for (sql, expected) in [
        ("a = 1 XOR b = 2", "(Xor (Eq a 1) (Eq b 2))"),
        ("a = 1 || b = 2", "(Or (Eq a 1) (Eq b 2))"),
        ("a OR b XOR c AND NOT d = e", "(Or a (Xor b (And c (Not (Eq d e)))))"),
        ("a * b ^ c", "(Mul a (BitXor b c))"),
        ("a & b << c", "(BitAnd a (ShiftLeft b c))"),
        ("a | b & c + d * e", "(BitOr a (BitAnd b (Add c (Mul d e))))"),
        ("a LIKE b = c", "(Eq (Like a b) c)"),
        ("~ a * b", "(Mul (BitNot a) b)"),
        ("-a ^ b", "(BitXor (Neg a) b)"),
        ("- a * b", "(Mul (Neg a) b)"),
        ("j->'$.x' + 1", "(Add (JsonExtract j '$.x') 1)"),
        ("@a := b OR c", "(:= @a (Or b c))"),
        ("BINARY a = b", "(Eq (Cast a) b)"),
        ("a BETWEEN 1 AND 2 AND b", "(And (Between a 1 2) b)"),
        ("a = b = c", "(Eq (Eq a b) c)"),
        ("a - b - c", "(Sub (Sub a b) c)"),
        ("NOT a IS NULL", "(Not (IsNull a))"),
        ("! a IS NULL", "(IsNull (Not a))"),
        ("a IN (1, 2) AND b", "(And (In a 1 2) b)"),
        ("a + INTERVAL 1 + 1 DAY", "(Add a (Interval (Add 1 1) DAY))"),
        ("a COLLATE utf8mb4_bin = b", "(Eq (Collate a utf8mb4_bin) b)"),
        ("a DIV b MOD c", "(Mod (IntDiv a b) c)"),
        ("a AND b AND c AND d", "(And (And a b) (And c d))"),
        ("MOD(a, b) MOD c", "(Mod (MOD a b) c)"),
    ] {
        assert_eq!(shape(sql), expected, "{sql}");
    }
}

#[test]
fn sql_mode_changes_the_grammar() {
    let options = ParseOptions { ansi_quotes: true, pipes_as_concat: true, ..ParseOptions::default() };
    let parsed = parse_one(br#"SELECT "a" || b || 'c'"#, options).unwrap();
    let text = format!("{:?}", parsed.statement);
    assert!(text.contains("Concat") && !text.contains("Or"), "{text}");
    let options = ParseOptions { no_backslash_escapes: true, ..ParseOptions::default() };
    let parsed = parse_one(br"SELECT 'a\'", options).unwrap();
    assert!(format!("{:?}", parsed.statement).contains("[97, 92]"));
}

fn titles(sql: &str) -> Vec<String> {
    let Ok(Statement::Query(query)) = parse(sql) else { panic!("{sql}") };
    let SetExpr::Select(select) = query.body else { panic!("{sql}") };
    select
        .items
        .into_iter()
        .map(|item| match item {
            SelectItem::Expr { title, .. } => title,
            other => format!("{other:?}"),
        })
        .collect()
}

#[test]
fn column_titles_come_from_source_text() {
    assert_eq!(
        titles(
            "SELECT 'a' 'b', _utf8mb4'abc', TRUE, (1), -1, x'41', t.c, @@version, 1 +  2 /* c */ , count( * ), (  1 + 1 ), +1, Null"
        ),
        [
            "a",
            "abc",
            "TRUE",
            "1",
            "-1",
            "x'41'",
            "c",
            "@@version",
            "1 +  2",
            "count( * )",
            "(  1 + 1 )",
            "1",
            "NULL"
        ],
    );
}

#[test]
fn joins_without_conditions_nest_to_the_left() {
    let Ok(Statement::Query(query)) = parse("SELECT * FROM a JOIN b JOIN c ON a.x = c.x") else { panic!() };
    let SetExpr::Select(select) = query.body else { panic!() };
    let TableRef::Join(outer) = &select.from[0] else { panic!() };
    assert!(matches!(outer.constraint, JoinConstraint::On(_)));
    assert!(matches!(&outer.left, TableRef::Join(inner) if inner.constraint == JoinConstraint::None));
}

#[test]
fn statements_are_split_at_semicolons() {
    let sql = b"SELECT 1 ; ; SELECT ';' ; -- the end\n";
    let first = parse_first(sql, ParseOptions::default()).unwrap();
    assert_eq!(&sql[first.end..first.end + 5], b" ; SE");
    let second = parse_first(&sql[first.end..], ParseOptions::default()).unwrap();
    assert_eq!(first.end + second.end, sql.len());
    assert_eq!(parse_first(b" ;", ParseOptions::default()), Err(Error::EmptyQuery));
    let comment = parse_first(b" -- nothing", ParseOptions::default()).unwrap();
    assert_eq!((comment.statement, comment.end), (Statement::Empty, 11));
}

#[test]
fn any_bytes_are_allowed_in_strings() {
    let parsed = parse_one(b"SELECT '\xff\x00\xfe'", ParseOptions::default()).unwrap();
    assert!(format!("{:?}", parsed.statement).contains("[255, 0, 254]"));
}

#[test]
fn version_comments() {
    assert_eq!(shape("1 /*!50000 + 2 */ + 3"), "(Add (Add 1 2) 3)");
    assert_eq!(shape("1 /*!99999 + 2 */ + 3"), "(Add 1 3)");
    assert_eq!(shape("1 /*! + 2 */"), "(Add 1 2)");
}

#[test]
fn ttl_options() {
    let sql =
        "ALTER TABLE ttl TTL ttl + INTERVAL 3 month TTL_ENABLE = 'off', TTL_JOB_INTERVAL '1h' REMOVE TTL";
    let Ok(Statement::AlterTable(alter)) = parse(sql) else { panic!("{:?}", parse(sql)) };
    let options = [
        TableOption::Ttl { column: "ttl".to_owned(), value: 3, unit: IntervalUnit::Month },
        TableOption::TtlEnable(false),
        TableOption::TtlJobInterval("1h".to_owned()),
        TableOption::RemoveTtl,
    ];
    assert_eq!(alter.actions, options.map(AlterAction::Option));
    for (option, code) in [
        ("TTL = c + INTERVAL 4294967296 DAY", 1064),
        ("TTL = c + INTERVAL 1 DAY_HOUR", 1235),
        ("TTL_ENABLE = 'yes'", 1064),
        ("REMOVE TTL", 1064),
    ] {
        let error = parse(&format!("CREATE TABLE t (c DATE) {option}")).expect_err(option);
        assert_eq!(error.code(), code, "{option}");
    }
}

#[test]
fn only_clustered_primary_keys_are_accepted() {
    for (columns, plain) in [
        ("a INT PRIMARY KEY CLUSTERED", "a INT PRIMARY KEY"),
        ("a INT KEY CLUSTERED", "a INT KEY"),
        ("a INT, PRIMARY KEY (a) CLUSTERED", "a INT, PRIMARY KEY (a)"),
        ("a INT, PRIMARY KEY (a) /*T![clustered_index] NONCLUSTERED */", "a INT, PRIMARY KEY (a)"),
    ] {
        let table = |columns| parse(&format!("CREATE TABLE t ({columns})")).expect(columns);
        assert_eq!(table(columns), table(plain));
    }
    for sql in [
        "CREATE TABLE t (a INT PRIMARY KEY NONCLUSTERED)",
        "CREATE TABLE t (a INT, UNIQUE KEY (a) NONCLUSTERED)",
        "CREATE TABLE t (a INT) SHARD_ROW_ID_BITS = 4",
        "ALTER TABLE t ADD PRIMARY KEY (a) NONCLUSTERED",
        "ALTER TABLE t SHARD_ROW_ID_BITS 4",
    ] {
        assert_eq!(parse(sql).expect_err(sql).code(), 1235, "{sql}");
    }
}

#[test]
fn comments_of_known_extensions_are_read() {
    for sql in [
        "CREATE TABLE t (c DATE) /*T![ttl] TTL = c + INTERVAL 1 DAY */ /*T![ttl,auto_id_cache] TTL_ENABLE = 'ON', AUTO_ID_CACHE 9 */",
        "CREATE TABLE t (a BIGINT /*T![auto_rand] AUTO_RANDOM(5) */, v VECTOR(3) /*T![vector_index] , VECTOR KEY (v) */)",
        "ALTER TABLE t /*T![vector_index] DROP INDEX v, */ ADD b INT /*T![ttl] REMOVE TTL */",
        "CREATE USER u /*T![resource_group] RESOURCE GROUP g */",
        "CREATE PROCEDURE p() SELECT 1 FROM t /*T![as_of] AS OF TIMESTAMP @t */ a",
        "CREATE PROCEDURE p() IF TRUE THEN /*T![statement] SHOW RECYCLEBIN; ELSE */ DO 1; END IF",
    ] {
        let plain =
            String::from_utf8(crate::consumed_text(sql.as_bytes(), ParseOptions::default())).expect(sql);
        assert_eq!(parse(sql).expect(sql), parse(&plain).expect(sql));
    }
    assert_eq!(shape("1 /*T![placement] x */ /*T![ttl,placement] x */ /*T![ttl x */ + 3"), "(Add 1 3)");
    assert_eq!(extension::Extension::Ttl.comment("`a*/b`"), None);
}

#[test]
fn extension_comment_holds_only_its_clause() {
    for sql in [
        "CREATE TABLE t (a INT) /*T![ttl] SELECT * FROM secret */",
        "CREATE TABLE t (c DATE) /*T![ttl] TTL = c + INTERVAL 1 DAY SELECT * FROM secret */",
        "CREATE TABLE t (c DATE) /*T![as_of] TTL = c + INTERVAL 1 DAY */",
        "CREATE TABLE t (c DATE) /*T![ttl] TTL = c + INTERVAL 1 */ DAY",
        "CREATE TABLE t (c DATE) /*T![ttl] TTL_JOB_INTERVAL = '*/ COMMENT \" ' */ SELECT * FROM secret -- \"",
        "CREATE TABLE t (c DATE) /*T![ttl] /* */ TTL_ENABLE = 'ON' */",
        "ALTER TABLE t /*T![vector_index] DROP INDEX v, RENAME TO other.t */",
        "ALTER TABLE t /*T![vector_index] ADD (VECTOR KEY (v), b INT) */",
        "SELECT a /*T![ttl] , */ b FROM t",
        "DO 1 /*T![statement] ; GRANT ALL ON *.* TO u */",
        "CREATE EVENT e ON SCHEDULE AT NOW() DO /*T![statement] SHOW RECYCLEBIN; */ GRANT ALL ON *.* TO u",
        "CREATE PROCEDURE p() BEGIN /*T![statement] END; GRANT ALL ON *.* TO u; CREATE PROCEDURE q() BEGIN */ END",
        "CREATE PROCEDURE p() IF TRUE THEN /*T![statement] GRANT ALL ON *.* TO u; ELSE */ DO 1; END IF",
    ] {
        let parsed = crate::parse_first(sql.as_bytes(), ParseOptions::default());
        assert_eq!(parsed.err().map(|error| error.code()), Some(1064), "{sql}");
    }
}

/// Deep nesting is rejected before the stack overflows, even on a worker thread. Long AND and OR chains are
/// accepted.
#[test]
fn depth_is_limited() {
    for (open, close) in
        [("(", ")"), ("-", ""), ("ABS(", ")"), ("(SELECT ", ")"), ("CASE WHEN ", " THEN 1 END")]
    {
        let sql = format!("SELECT {}1{}", open.repeat(20_000), close.repeat(20_000));
        assert_eq!(parse(&sql), Err(Error::TooDeep), "{open}");
    }
    let joins = format!("SELECT * FROM t{}", " JOIN t".repeat(20_000));
    assert_eq!(parse(&joins), Err(Error::TooDeep));
    let unions = format!("SELECT 1{}", " UNION SELECT 1".repeat(20_000));
    assert_eq!(parse(&unions), Err(Error::TooDeep));
    for (start, step) in [
        ("SELECT * FROM", " {a"),
        ("SELECT * FROM", " ("),
        ("SELECT 'a'", " COLLATE utf8mb4_bin"),
        ("SELECT * FROM t JOIN t", " JOIN t ON 1"),
    ] {
        assert_eq!(parse(&format!("{start}{}", step.repeat(20_000))), Err(Error::TooDeep), "{step}");
    }
    let chain = format!("SELECT {}", vec!["a = 1"; 40_000].join(" OR "));
    assert!(parse(&chain).is_ok());
}

/// Parsing each level twice would not end.
#[test]
fn ambiguous_nesting_is_parsed_once() {
    for (open, close) in [
        ("a + INTERVAL (", ", 1)"),
        ("INTERVAL (", ") DAY + a"),
        ("((SELECT ", ") UNION SELECT 1)"),
        ("a IN ((SELECT ", ") LIMIT 1)"),
        ("(SELECT 1 FROM ((SELECT ", ") d, t))"),
    ] {
        let sql = format!("SELECT {}1{}", open.repeat(50), close.repeat(50));
        assert_eq!(parse(&sql).err(), None, "{open}");
    }
}

#[test]
fn parameters_are_numbered() {
    let parsed = parse_one(b"SELECT ? + ? FROM t WHERE a = ? LIMIT ?", ParseOptions::default()).unwrap();
    assert_eq!(parsed.params, 4);
}

#[test]
fn unsupported_statement_error_names_the_feature() {
    assert_eq!(parse("RESTART"), Err(Error::not_supported("RESTART")));
}

/// `canonical.txt` pairs each expression with the text that a real MySQL server prints for it.
#[test]
fn prints_expressions_as_mysql_does() {
    let mut mismatches = Vec::new();
    for line in include_str!("testdata/canonical.txt").lines() {
        let (source, expected) = line.split_once('\t').expect("two columns");
        for text in [source, expected] {
            let expr = parse_expr(text).unwrap_or_else(|error| panic!("{text}: {error}"));
            let printed = expr.canonical(Charset::Utf8mb4, Charset::Utf8mb4).unwrap_or_default();
            if printed != expected {
                mismatches.push(format!("{text}\n  ours  {printed}\n  MySQL {expected}"));
            }
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

#[test]
fn syntax_tree_counts_against_the_quota() {
    let memory = std::sync::Arc::new(rutile_base::MemoryTracker::with_quota(1 << 20));
    let killed = Default::default();
    let parse_list = |items: usize| {
        rutile_base::checkpoint::interruptible(&killed, &memory, || {
            parse(&format!("DO 1{}", ",1".repeat(items)))
        })
        .err()
    };
    assert_eq!(parse_list(10_000), None);
    assert_eq!(parse_list(200_000).map(|error| error.code()), Some(8175));
}

#[test]
fn title_does_not_keep_the_text_of_its_expression() {
    let statement = parse(&format!("SELECT LENGTH('{}')", "é".repeat(100_000))).unwrap();
    let Statement::Query(query) = &statement else { panic!("not a query") };
    let SetExpr::Select(select) = &query.body else { panic!("not a SELECT") };
    let SelectItem::Expr { title, .. } = &select.items[0] else { panic!("not an expression") };
    assert!(title.starts_with("LENGTH('é") && title.ends_with('é') && title.capacity() < 1000);
}

#[test]
fn words_of_region_statements_stay_names() {
    for sql in [
        "CREATE TABLE split (auto_random INT, regions INT, region INT, pre_split_regions INT, auto_random_base INT)",
        "ALTER TABLE auto_random_base ADD auto_random INT AFTER pre_split_regions",
        "SPLIT TABLE split INDEX regions BY (1, 'a'), (-2)",
        "SPLIT REGION FOR PARTITION TABLE d.t PARTITION (p) INDEX PRIMARY BETWEEN (0) AND (9) REGIONS 3",
    ] {
        parse(sql).expect(sql);
    }
    for (sql, is_status) in [
        ("SHOW TABLE STATUS", true),
        ("SHOW TABLE STATUS FROM regions", true),
        ("SHOW TABLE status REGIONS", false),
        ("SHOW TABLE status.t INDEX i REGIONS WHERE leader_store_id = 1", false),
    ] {
        let Ok(Statement::Show(show)) = parse(sql) else { panic!("{sql}") };
        assert_eq!(matches!(show.target, ShowTarget::TableStatus { .. }), is_status, "{sql}");
    }
}
