-- Prints the schema and the rows of depot.sql. The output must not change between releases.
SET time_zone = '+00:00';
USE depot;
SHOW CREATE TABLE event;
SHOW CREATE TABLE archive;
SHOW CREATE VIEW kinds;
SHOW CREATE TABLE indexed;
SHOW CREATE TABLE rebuilt;
SHOW CREATE TABLE child;
SELECT * FROM event WHERE id IN (1, 5000) ORDER BY id;
SELECT * FROM kinds ORDER BY kind;
SELECT * FROM archive PARTITION (recent);
SELECT COUNT(*), SUM(v) FROM indexed;
SELECT COUNT(*), SUM(v) FROM rebuilt;
BEGIN;
INSERT INTO event (id) VALUES (0);
SELECT due, expires, created > '2026-06-01' FROM event WHERE id = 0;
ROLLBACK;
