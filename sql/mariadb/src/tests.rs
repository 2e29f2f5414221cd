use super::*;

const HASH_OF_T: &str = "(UNHEX(SHA2(WEIGHT_STRING(RTRIM(`t`)), 256)))";

fn context(origin: Origin) -> Context<'static> {
    Context { origin, database: "d", ..Context::default() }
}

/// Returns the translated statements, separated by semicolons.
fn translated(statement: &str, context: Context<'_>) -> String {
    let translation =
        translate(statement.as_bytes(), context).unwrap_or_else(|error| panic!("{statement}: {error}"));
    let texts: Vec<_> = translation.statements.iter().map(|text| String::from_utf8_lossy(text)).collect();
    texts.join("; ")
}

fn check(context: Context<'_>, cases: &[(&str, &str)]) {
    for (statement, expected) in cases {
        assert_eq!(translated(statement, context), expected.replace("{t}", HASH_OF_T));
    }
}

#[test]
fn translates_printed_definitions() {
    check(
        context(Origin::Definition),
        &[
            (
                "CREATE TABLE x (a text DEFAULT 'uuid' COMMENT 'COLLATE uca1400_ai_ci', b date DEFAULT curdate(), \
                 c int DEFAULT `e`, uuid uuid DEFAULT sys_guid(), f text DEFAULT 'é') COLLATE=utf8mb4_uca1400_ai_ci",
                "CREATE TABLE x (a text DEFAULT ('uuid') COMMENT 'COLLATE uca1400_ai_ci', b date DEFAULT (curdate()), \
                 c int DEFAULT (`e`), uuid CHAR(36) CHARACTER SET ascii DEFAULT (UUID()), \
                 f text DEFAULT (_utf8mb4'é')) COLLATE=utf8mb4_0900_ai_ci",
            ),
            (
                "CREATE TABLE x (a int, KEY (a) IGNORED) ENGINE=Aria PAGE_CHECKSUM=1 ROW_FORMAT=PAGE \
                 `encrypted`='no' COMMENT='TRANSACTIONAL=1' PARTITION BY HASH (a) (PARTITION p ENGINE = Aria)",
                "CREATE TABLE x (a int, KEY (a) INVISIBLE) ENGINE=InnoDB COMMENT='TRANSACTIONAL=1' \
                 PARTITION BY HASH (a) (PARTITION p ENGINE = InnoDB)",
            ),
            (
                "CREATE TABLE x (k int, t text, b blob, UNIQUE KEY u (k,t) USING HASH, UNIQUE KEY b (b(4000)) USING HASH)",
                "CREATE TABLE x (k int, t text, b blob, UNIQUE KEY u (k,{t}), \
                 UNIQUE KEY b ((UNHEX(SHA2(LEFT(`b`, 4000), 256)))))",
            ),
            (
                "CREATE TABLE x (t text COLLATE utf8mb4_nopad_bin, UNIQUE KEY t (t) USING HASH)",
                "CREATE TABLE x (t text COLLATE utf8mb4_0900_bin, UNIQUE KEY t ((UNHEX(SHA2(WEIGHT_STRING(`t`), 256)))))",
            ),
            (
                "CREATE TABLE x (t text /*M!100301 COMPRESSED*/, s date, e date, PERIOD FOR p (s, e))",
                "CREATE TABLE x (t text /*!  */, s date, e date, CONSTRAINT `p` CHECK (`s` < `e`))",
            ),
            (
                "/*!50003 SET sql_mode = 'NO_AUTO_CREATE_USER,ANSI_QUOTES', collation_connection = utf8mb3_uca1400_ai_ci */",
                "/*!50003 SET sql_mode = 'ANSI_QUOTES', collation_connection = utf8mb3_unicode_520_ci */",
            ),
            ("CREATE DATABASE d COMMENT 'x'", "CREATE DATABASE d"),
            (
                "CREATE PROCEDURE p(uuid INT, OUT a INET4) BEGIN /* uuid */ \
                 CREATE OR REPLACE TEMPORARY TABLE x (t TEXT DEFAULT ''); SELECT nvl(uuid, 1), d.nvl(1); END",
                "CREATE PROCEDURE p(uuid INT, OUT a VARCHAR(15) CHARACTER SET ascii) BEGIN /* uuid */ \
                 BEGIN DROP TEMPORARY TABLE IF EXISTS x; CREATE TEMPORARY TABLE x (t TEXT DEFAULT ('')); END; \
                 SELECT IFNULL(uuid, 1), d.nvl(1); END",
            ),
            (
                "CREATE USER u@h IDENTIFIED VIA unix_socket WITH MAX_STATEMENT_TIME 2.0",
                "CREATE USER u@h IDENTIFIED WITH mysql_native_password AS '*0000000000000000000000000000000000000000'",
            ),
            (
                "GRANT BINLOG MONITOR, SELECT ON *.* TO u@h IDENTIFIED BY PASSWORD '*1' WITH GRANT OPTION",
                "GRANT REPLICATION CLIENT, SELECT ON *.* TO u@h WITH GRANT OPTION",
            ),
            ("CHANGE MASTER TO MASTER_USE_GTID=slave_pos", ""),
        ],
    );
}

#[test]
fn translates_typed_statements() {
    let table = "CREATE TABLE `x` (`t` varchar(9), `h` text, `j` longtext, UNIQUE KEY `t` (`t`), \
                 UNIQUE KEY `h` ((unhex(sha2(weight_string(`h`),256)))), \
                 CONSTRAINT `x_chk_1` CHECK (json_valid(`j`))) CHARSET=latin1";
    check(
        Context { table: Some(table.as_bytes()), ..context(Origin::Binlog) },
        &[
            (
                "create or replace table y (t text unique, j json, n datetime(3) default now(), check (n > 0))",
                "DROP TABLE IF EXISTS y; create table y (t text, j LONGTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin \
                 CHECK (JSON_VALID(`j`)), n datetime(3) default CURRENT_TIMESTAMP(3), \
                 CONSTRAINT `CONSTRAINT_1` CHECK (n > 0), UNIQUE KEY `t` ({t}))",
            ),
            (
                "set statement max_statement_time=1 for alter online table x wait 3 algorithm=nocopy, add index (h)",
                "alter table x add index `h_2` (`h`(3072))",
            ),
            (
                "alter table x modify t text",
                "alter table x modify t text, DROP INDEX `t`, ADD UNIQUE KEY `t` ({t})",
            ),
            ("alter table x drop h", "alter table x drop h, DROP INDEX `h`"),
            (
                "alter table x rename column j to k",
                "alter table x rename column j to k, DROP CHECK `x_chk_1`, ADD CONSTRAINT `x_chk_1` CHECK (json_valid(`k`))",
            ),
            (
                "alter table x drop foreign key if exists t, modify if exists t char(9), add if not exists h int",
                "alter table x modify t char(9)",
            ),
            (
                "alter table x add a inet4 not null",
                "alter table x add a VARCHAR(15) CHARACTER SET ascii DEFAULT '0.0.0.0' not null; \
                 ALTER TABLE x ALTER COLUMN a DROP DEFAULT",
            ),
            (
                "create unique index u on x (j) lock=none",
                "ALTER TABLE x ADD unique index u ((UNHEX(SHA2(WEIGHT_STRING(RTRIM(`j`)), 256))))",
            ),
            ("truncate x nowait", "truncate x"),
        ],
    );
}

#[test]
fn leaves_statements_of_mysql_alone() {
    for statement in [
        "CREATE TABLE x (j json DEFAULT NULL, t text DEFAULT (_utf8mb4'a'), a int DEFAULT -1, v varchar(767), \
         n datetime(3) DEFAULT CURRENT_TIMESTAMP(3) ON UPDATE CURRENT_TIMESTAMP(3), g point NOT NULL, \
         UNIQUE KEY (v, a) USING HASH, KEY (g), KEY (t(9)), FULLTEXT (t), KEY ((a + 1)), CHECK (a > 0), \
         FOREIGN KEY (a) REFERENCES y (a) ON DELETE SET DEFAULT) ENGINE=MyISAM ROW_FORMAT=FIXED CHARSET=utf8mb4",
        "ALTER TABLE x ADD COLUMN compressed int AFTER persistent, ALGORITHM=INPLACE",
        "CREATE OR REPLACE VIEW v AS SELECT to_char(1)",
        "INSERT IGNORE INTO x VALUES ('a' COLLATE utf8mb4_uca1400_ai_ci)",
        "CHANGE MASTER TO MASTER_LOG_POS = 4",
    ] {
        let translation = translate(statement.as_bytes(), context(Origin::Unknown)).expect(statement);
        assert_eq!(translation.statements, [statement.as_bytes()]);
        assert!(translation.notes.is_empty(), "{:?}", translation.notes);
    }
}

#[test]
fn refuses_what_has_no_translation() {
    for (sql_mode, statement, expected) in [
        ("", "CREATE SEQUENCE s start with 1", "sequence d.s: sequences are not supported"),
        ("", "CREATE TABLE e.x (a int DEFAULT nextval(`d`.`s`))", "table e.x: sequences are not supported"),
        (
            "",
            "CREATE TABLE x (a date AS (curdate())) WITH SYSTEM VERSIONING",
            "table d.x: system versioning is not supported; the generated column a is not deterministic",
        ),
        ("", "CREATE VIEW v AS SELECT to_char(1)", "view d.v: the function TO_CHAR() is not supported"),
        (
            "",
            "CREATE PROCEDURE p() FOR i IN 1..3 DO SELECT i; END FOR",
            "procedure d.p: unsupported syntax near",
        ),
        ("ORACLE", "CREATE PROCEDURE p() BEGIN END", "procedure d.p: sql_mode ORACLE is not supported"),
    ] {
        let context = Context { sql_mode, ..context(Origin::Definition) };
        let refusal = translate(statement.as_bytes(), context).expect_err(statement).to_string();
        assert!(refusal.starts_with(expected), "{refusal}");
    }
}

#[test]
fn reports_each_kind_of_translation_once() {
    let mut report = Report::default();
    let children = (10..22).map(|n| format!("CREATE TABLE c{n} (k int, FOREIGN KEY (k) REFERENCES p (k))"));
    let others = [
        "CREATE TABLE u (a int REFERENCES p (id), b int, FOREIGN KEY (a, b) REFERENCES p (k, id))",
        "CREATE TABLE p (id int PRIMARY KEY, k int, a inet4, KEY (k))",
    ];
    for statement in children.chain(others.map(String::from)) {
        report.add(&translate(statement.as_bytes(), context(Origin::Definition)).expect("translatable"));
    }
    let lines = report.translations();
    assert_eq!(lines.len(), 2, "{lines:?}");
    assert!(lines[0].starts_with("translated: a foreign key") && lines[0].ends_with("d.c19 and 3 more)"));
    assert!(lines[1].starts_with("warning: type INET4") && lines[1].ends_with("(d.p.a)"));
    assert!(report.refusals().is_empty());
}

#[test]
fn maps_collations_and_modes() {
    for (id, name, expected) in [
        (2304, "utf8mb4_uca1400_ai_ci", "utf8mb4_0900_ai_ci"),
        (2305, "utf8mb4_uca1400_ai_cs", "utf8mb4_0900_as_cs"),
        (2471, "utf8mb4_uca1400_german2_nopad_as_cs", "utf8mb4_de_pb_0900_as_cs"),
        (2432, "utf8mb4_uca1400_persian_ai_ci", "utf8mb4_persian_ci"),
        (2050, "utf8mb3_uca1400_as_ci", "utf8mb3_bin"),
        (1032, "latin1_swedish_nopad_ci", "latin1_swedish_ci"),
        (1070, "utf8mb4_nopad_bin", "utf8mb4_0900_bin"),
        (609, "utf8mb4_myanmar_ci", "utf8mb4_0900_ai_ci"),
        (45, "utf8mb4_general_ci", "utf8mb4_general_ci"),
    ] {
        assert_eq!(collation(name).map(rutile_types::Collation::name), Some(expected));
        assert_eq!(collation_by_id(id), collation(name));
    }
    assert_eq!(
        sql_mode_names(1_411_383_296),
        "STRICT_TRANS_TABLES,ERROR_FOR_DIVISION_BY_ZERO,NO_AUTO_CREATE_USER,NO_ENGINE_SUBSTITUTION"
    );
}

/// The texts are MariaDB's.
#[test]
fn converts_logged_values() {
    let logged = hex::decode("123e4567e89b12d3a45642665544").expect("hexadecimal");
    assert_eq!(PluginType::Uuid.text(&logged).as_deref(), Some("123e4567-e89b-12d3-a456-426655440000"));
    assert_eq!(PluginType::Inet4.text(&[1]).as_deref(), Some("1.0.0.0"));
    assert_eq!(PluginType::Inet4.text(&[1; 5]), None);
    for text in
        ["::", "::1.2.3.4", "::ffff:0.0.0.1", "::100", "1::2:0:0:3:4", "::1:2:3:4:5:6:0", "1:2:3:4:5:6:7:8"]
    {
        let address: std::net::Ipv6Addr = text.parse().expect(text);
        assert_eq!(PluginType::Inet6.text(&address.octets()).as_deref(), Some(text));
    }
    assert_eq!(PluginType::of_column(16, "varchar(45)"), Some(PluginType::Inet6));
    assert_eq!(PluginType::of_column(36, "char(36)"), None);
}
