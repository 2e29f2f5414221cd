-- Three parts: the source schema before replication starts; rows, which are loaded once by the initial copy
-- and once through the binlog; and further changes.
DROP DATABASE IF EXISTS moving;
CREATE DATABASE moving CHARACTER SET utf8mb4;
USE moving;
CREATE TABLE kinds (
  ti TINYINT UNSIGNED, mi MEDIUMINT, mu MEDIUMINT UNSIGNED, bi BIGINT UNSIGNED, de DECIMAL(30, 10), fl FLOAT, db DOUBLE, bt BIT(10), ye YEAR, da DATE,
  t0 TIME, t2 TIME(2), t4 TIME(4), t6 TIME(6), dt DATETIME(6), ts TIMESTAMP(3) NULL, ch CHAR(100), la VARCHAR(300) CHARACTER SET latin1, bn BINARY(4),
  bl BLOB, en ENUM('2', '1', 'x'), st SET('a', 'b', 'c', 'd', 'e', 'f', 'g', 'h', 'i'), js JSON, ge INT AS (ti + 1));
CREATE TABLE parent (id INT PRIMARY KEY);
CREATE TABLE child (parent INT, FOREIGN KEY (parent) REFERENCES parent (id) ON DELETE CASCADE ON UPDATE CASCADE);
CREATE TABLE twins (name VARCHAR(5));
CREATE SQL SECURITY INVOKER VIEW seen AS SELECT COUNT(*) AS n FROM kinds;
CREATE TABLE audit (note VARCHAR(10));
CREATE TRIGGER noted AFTER INSERT ON kinds FOR EACH ROW INSERT INTO audit VALUES ('kinds');
CREATE FUNCTION twice(n INT) RETURNS INT DETERMINISTIC SQL SECURITY INVOKER RETURN 2 * n;
CREATE EVENT copied ON SCHEDULE EVERY 1 DAY STARTS NOW() + INTERVAL 1 DAY DO DELETE FROM audit;
-- part
USE moving;
SET sql_mode = '', time_zone = '+02:00';
INSERT INTO kinds VALUES
  (255, -8388608, 16777215, 18446744073709551615, -12345678901234567890.0000000001, 1.2345678, -1e-300, 513, 2155, '9999-12-31',
   '-838:59:59', '-00:00:01.25', '-10:00:00.0001', '-00:00:00.000001', '2026-02-03 04:05:06.000007', '2038-01-01 00:00:00.5', 'tab\t''\\ 😀\n', 'René', 'a',
   X'00FF0A5C', '1', 'a,i', JSON_OBJECT('price', 1.50, 'list', JSON_ARRAY(1e0, 'é"', NULL, TRUE)), DEFAULT),
  (0, 0, 0, 0, 0, 0, 0, 0, 0, '0000-00-00', 0, '100:00:00.5', 0, 0, 0, 0, '', 'NULL', '', '', 'x', '', '{"a": [1, 2.5, "b"]}', DEFAULT);
INSERT INTO kinds () VALUES ();
-- part
UPDATE kinds SET mu = 5 LIMIT 4;
INSERT INTO twins VALUES ('a'), ('A'), ('A');
DELETE FROM twins WHERE BINARY name = 'A' LIMIT 1;
CREATE TRIGGER born BEFORE INSERT ON parent FOR EACH ROW INSERT INTO audit VALUES ('parent');
CREATE PROCEDURE notes() SQL SECURITY INVOKER SELECT twice(COUNT(*)) FROM audit;
CREATE EVENT replayed ON SCHEDULE EVERY 1 DAY STARTS NOW() + INTERVAL 1 DAY DISABLE DO DELETE FROM audit;
ALTER EVENT replayed ENABLE;
INSERT INTO parent VALUES (1), (2), (3);
INSERT INTO child VALUES (1), (2), (3);
DELETE FROM parent WHERE id = 1;
UPDATE parent SET id = 4 WHERE id = 2;
FLUSH BINARY LOGS;
CREATE INDEX by_name ON twins (name);
ALTER TABLE twins ADD COLUMN born DATETIME DEFAULT CURRENT_TIMESTAMP FIRST;
BEGIN;
INSERT INTO twins (name) VALUES ('kept');
SAVEPOINT s;
INSERT INTO twins (name) VALUES ('not');
ROLLBACK TO s;
COMMIT;
CREATE TABLE made AS SELECT * FROM twins;
RENAME TABLE made TO renamed;
CREATE DATABASE staying;
CREATE TABLE staying.t AS SELECT 1 AS n;
DROP DATABASE staying;
