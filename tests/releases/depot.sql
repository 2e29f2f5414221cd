-- Metadata for the `VERSION-metadata` archives: TIMESTAMP defaults, statistics, a plan binding and accounts.
-- scripts/release-data.sh loads it, and then pauses a DDL job on each of `indexed`, `rebuilt` and `child`.
SET time_zone = '+02:00', cte_max_recursion_depth = 6000;
CREATE DATABASE depot;
USE depot;
CREATE TABLE event (
  id INT PRIMARY KEY,
  kind INT,
  due TIMESTAMP NOT NULL DEFAULT '2026-03-01 12:00:00',
  created TIMESTAMP(3) NOT NULL DEFAULT CURRENT_TIMESTAMP(3) ON UPDATE CURRENT_TIMESTAMP(3),
  KEY (kind));
INSERT INTO event (id, kind, created)
  WITH RECURSIVE r AS (SELECT CAST(1 AS SIGNED) AS n UNION ALL SELECT n + 1 FROM r WHERE n < 5000)
  SELECT n, n % 7, '2026-01-01' + INTERVAL n MINUTE FROM r;
-- Existing rows do not store this column, so they are read with its original default.
ALTER TABLE event ADD COLUMN expires TIMESTAMP NULL DEFAULT '2030-06-01 08:30:00';
CREATE TABLE archive (id INT, year INT) PARTITION BY RANGE (year) SUBPARTITION BY HASH (id) SUBPARTITIONS 2
  (PARTITION old VALUES LESS THAN (2020), PARTITION recent VALUES LESS THAN MAXVALUE);
INSERT INTO archive VALUES (1, 2010), (2, 2026);
CREATE VIEW kinds (kind, events) AS SELECT kind, COUNT(*) FROM event GROUP BY kind;
CREATE TABLE indexed (id INT PRIMARY KEY, v INT);
CREATE TABLE rebuilt LIKE indexed;
CREATE TABLE parent (id INT PRIMARY KEY);
CREATE TABLE child (id INT PRIMARY KEY, v INT, KEY (v));
INSERT INTO indexed SELECT id, id * 3 FROM event;
INSERT INTO rebuilt SELECT id, id * 3 FROM event;
INSERT INTO parent SELECT id FROM event;
INSERT INTO child SELECT id, id FROM event;
ANALYZE TABLE event;
ANALYZE TABLE event UPDATE HISTOGRAM ON kind WITH 4 BUCKETS;
CREATE GLOBAL BINDING FOR SELECT * FROM event WHERE kind = 1
  USING SELECT * FROM event IGNORE INDEX (kind) WHERE kind = 1;
CREATE ROLE reader;
GRANT SELECT ON depot.* TO reader;
CREATE USER porter IDENTIFIED BY 'porter' DEFAULT ROLE reader WITH MAX_USER_CONNECTIONS 5 PASSWORD HISTORY 2;
