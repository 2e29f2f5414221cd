-- Changes that a MySQL replica must be able to apply from the binary log.
CREATE DATABASE logged;
USE logged;

CREATE TABLE every_type (
  id INT PRIMARY KEY, i1 TINYINT, u1 TINYINT UNSIGNED, i2 SMALLINT, i3 MEDIUMINT, u3 MEDIUMINT UNSIGNED, i8 BIGINT,
  u8 BIGINT UNSIGNED, f FLOAT, d DOUBLE, n1 DECIMAL(65,30), n2 DECIMAL(5,0), b1 BIT(1), b64 BIT(64), y YEAR, dt DATE,
  t0 TIME, t3 TIME(3), t6 TIME(6), dt0 DATETIME, dt6 DATETIME(6), ts0 TIMESTAMP NULL, ts4 TIMESTAMP(4) NULL,
  c CHAR(3), c255 CHAR(255), l1 VARCHAR(10) CHARSET latin1, u16 VARCHAR(10) CHARSET utf16, gb CHAR(4) CHARSET gbk,
  v VARCHAR(300), bn BINARY(4), vb VARBINARY(300), tt TINYTEXT, tx TEXT, mb MEDIUMBLOB, lt LONGTEXT,
  e ENUM('a','b','c'), s SET('a','b','c','d','e','f','g','h','i'), j JSON, vec VECTOR(2),
  virt BIGINT AS (i2 + 1), kept VARCHAR(20) AS (UPPER(c)) STORED, hidden INT INVISIBLE DEFAULT 7);
SET time_zone = '+05:30';
INSERT INTO every_type VALUES
  (1, -128, 255, -32768, -8388608, 16777215, -9223372036854775808, 18446744073709551615, 1.5, -2.5e-300,
   -12345678901234567890123456789012345.123456789012345678901234567890, -99999, 1, b'0100000101000010', 2155, '9999-12-31',
   '-838:59:59', '-00:00:00.001', '-01:02:03.000004', '1000-01-01', '2024-02-29 23:59:59.999999', '2038-01-19 03:14:07',
   '2001-02-03 04:05:06.7891', 'é', REPEAT('💎', 255), 'ÿ€', '💎x', '中文', REPEAT('ü', 300), 'ab', 'xyz', 't', 'text',
   REPEAT('b', 70000), 'long', 'c', 'a,i', '{"k": [1, -2, 3.5, "s", true, null, {"big": 18446744073709551615}]}',
   STRING_TO_VECTOR('[3.1415927, 2.7182817]'), DEFAULT, DEFAULT);
INSERT INTO every_type (id) VALUES (2), (3);
INSERT INTO every_type (id, j) VALUES (4, JSON_OBJECT('d', 1.25, 'day', DATE '2020-01-02', 'long', REPEAT('x', 70000))), (5, 'null');
SET sql_mode = '';
INSERT INTO every_type (id, y, dt, dt0, ts0, e, s, c) VALUES (6, 0, 0, 0, 0, '', '', '');
SET time_zone = DEFAULT;
UPDATE every_type SET i2 = 5, j = JSON_SET(j, '$.new', 1) WHERE id IN (1, 2, 4);
DELETE FROM every_type WHERE id = 3;

-- Without a key, the replica finds rows by comparing all columns.
CREATE TABLE keyless SELECT id, n1, dt6, ts4, c255, l1, bn, e, s FROM every_type;
INSERT INTO keyless SELECT * FROM keyless;
UPDATE keyless SET id = id + 10 WHERE id < 3;
DELETE FROM keyless WHERE id = 11 LIMIT 1;
SET sql_mode = DEFAULT;

-- Unique values that swap, primary keys that move, and cascades.
CREATE TABLE parent (id INT PRIMARY KEY, name VARCHAR(9) UNIQUE);
CREATE TABLE child (id INT PRIMARY KEY, parent INT, FOREIGN KEY (parent) REFERENCES parent (id) ON DELETE CASCADE ON UPDATE CASCADE);
BEGIN;
INSERT INTO parent VALUES (1, 'a'), (2, 'b'), (3, 'c'), (4, 'd');
INSERT INTO child VALUES (1, 1), (2, 2), (3, 3), (4, 4);
COMMIT;
BEGIN;
UPDATE parent SET name = NULL WHERE id = 1;
UPDATE parent SET name = 'A' WHERE id = 2;
UPDATE parent SET name = 'b' WHERE id = 1;
COMMIT;
UPDATE parent SET id = id + 1 WHERE id > 2 ORDER BY id DESC;
DELETE FROM parent WHERE id = 5;
XA START 'logged';
INSERT INTO parent VALUES (9, 'xa');
XA END 'logged';
XA PREPARE 'logged';
XA COMMIT 'logged';

-- Schema changes between row changes.
CREATE TABLE changing (id INT AUTO_INCREMENT PRIMARY KEY, a INT, b VARCHAR(9));
INSERT INTO changing (a, b) VALUES (1, '1'), (2, '2');
ALTER TABLE changing ADD c DATETIME NOT NULL DEFAULT '2020-01-01' AFTER id, ADD INDEX (a), ADD INDEX ((a + 1));
UPDATE changing SET a = a + 10;
ALTER TABLE changing MODIFY b BIGINT;
UPDATE changing SET b = b + 1;
ALTER TABLE changing DROP c;
RENAME TABLE changing TO changed;
INSERT INTO changed (a, b) VALUES (3, 3);
CREATE TABLE parts (id INT PRIMARY KEY, v INT) PARTITION BY RANGE (id) (PARTITION p0 VALUES LESS THAN (10), PARTITION p1 VALUES LESS THAN (20));
CREATE TABLE swapped (id INT PRIMARY KEY, v INT);
INSERT INTO parts VALUES (1, 1), (2, 2), (11, 11);
INSERT INTO swapped VALUES (5, 5);
UPDATE parts SET id = 12 WHERE id = 2;
ALTER TABLE parts EXCHANGE PARTITION p0 WITH TABLE swapped;
UPDATE parts SET v = v + 1;
ALTER TABLE parts TRUNCATE PARTITION p1;
CREATE TABLE emptied LIKE swapped;
INSERT INTO emptied SELECT * FROM swapped;
TRUNCATE emptied;
INSERT INTO emptied VALUES (7, 7);
CREATE TEMPORARY TABLE scratch (id INT);
INSERT INTO scratch VALUES (1);
CREATE TABLE dropped (id INT);
DROP TABLE scratch, dropped;

-- A change that MySQL cannot make online, and a generated invisible primary key.
ALTER TABLE logged.changed MODIFY a BIGINT, ALGORITHM = INPLACE, LOCK = NONE;
SET sql_generate_invisible_primary_key = ON;
CREATE TABLE generated_key (a INT);
SET sql_generate_invisible_primary_key = OFF;
INSERT INTO generated_key VALUES (1), (2);
UPDATE generated_key SET a = a + 1;

-- Settings that change a definition. The replica must have them too.
SET explicit_defaults_for_timestamp = OFF;
CREATE TABLE implicit_times (id INT PRIMARY KEY, changed TIMESTAMP);
INSERT INTO implicit_times VALUES (1, NULL);
SET explicit_defaults_for_timestamp = ON, default_collation_for_utf8mb4 = utf8mb4_general_ci;
CREATE TABLE implicit_collation (name VARCHAR(5) PRIMARY KEY) CHARSET utf8mb4;
SET default_collation_for_utf8mb4 = DEFAULT;

-- Geometry columns, with a SPATIAL index.
CREATE TABLE shapes (id INT PRIMARY KEY, p POINT NOT NULL SRID 4326, g GEOMETRY, c GEOMCOLLECTION, SPATIAL KEY (p));
INSERT INTO shapes VALUES (1, ST_GeomFromText('POINT(0 0)', 4326), LineString(Point(0, 0), Point(2, 2)), GeomCollection()),
  (2, ST_GeomFromText('POINT(2 8)', 4326), NULL, MultiPoint(Point(2, 2)));
UPDATE shapes SET g = ST_Envelope(g);
DELETE FROM shapes WHERE id = 2;

-- Stored programs, views and accounts. The replica must not fire the trigger again.
CREATE FUNCTION twice(x INT) RETURNS INT DETERMINISTIC SQL SECURITY INVOKER RETURN x * 2;
CREATE SQL SECURITY INVOKER VIEW names AS SELECT id, name FROM parent;
CREATE TRIGGER copied AFTER INSERT ON swapped FOR EACH ROW INSERT INTO emptied VALUES (NEW.id, NEW.v * 2);
INSERT INTO swapped VALUES (8, 8);
CREATE USER logged_user IDENTIFIED BY 'secret';
GRANT SELECT, INSERT ON logged.* TO logged_user;
REVOKE INSERT ON logged.* FROM logged_user;
