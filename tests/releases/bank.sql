-- Data for the `VERSION-locks` archives. scripts/release-data.sh loads it, and then kills the SQL server while it
-- holds locks.
SET GLOBAL rutile_binlog = ON;
CREATE DATABASE bank;
USE bank;
-- Accounts n and n + 8 are in different regions, and their balances always add up to 0.
CREATE TABLE account (id INT PRIMARY KEY, balance INT, KEY (balance));
INSERT INTO account
  WITH RECURSIVE r AS (SELECT 1 AS n UNION ALL SELECT n + 1 FROM r WHERE n < 16) SELECT n, 0 FROM r;
CREATE TABLE loan (id INT PRIMARY KEY, state VARCHAR(10), KEY (state));
INSERT INTO loan VALUES (1, 'open'), (2, 'open');
CREATE TABLE vault (id INT PRIMARY KEY, amount INT);
CREATE TRIGGER doubled BEFORE INSERT ON vault FOR EACH ROW SET NEW.amount = 2 * NEW.amount;
CREATE TABLE branch (id INT PRIMARY KEY, name TEXT, place POINT NOT NULL SRID 0, FULLTEXT (name));
INSERT INTO branch VALUES (1, 'harbour street', POINT(3, 4));
