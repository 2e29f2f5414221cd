-- Data for the `VERSION` archives, loaded by scripts/release-data.sh.
CREATE DATABASE shop;
USE shop;
CREATE TABLE item (
  id INT PRIMARY KEY AUTO_INCREMENT, name VARCHAR(40) UNIQUE, price DECIMAL(10, 2) CHECK (price >= 0), made DATETIME(3), facts JSON,
  kind ENUM('food', 'tool'), about TEXT, gross DECIMAL(10, 2) AS (price * 1.2));
CREATE TABLE note (item INT, author VARCHAR(10) CHARACTER SET latin1, PRIMARY KEY (author, item), FOREIGN KEY (item) REFERENCES item (id) ON DELETE CASCADE);
CREATE TABLE sale (item INT, weight DOUBLE, KEY (weight DESC)) PARTITION BY HASH (item) PARTITIONS 3;
CREATE VIEW cheap AS SELECT name FROM item WHERE price < 10;
SET cte_max_recursion_depth = 3000;
INSERT INTO item (id, name, price, made, facts, kind, about)
  WITH RECURSIVE r AS (SELECT CAST(1 AS SIGNED) AS n UNION ALL SELECT n + 1 FROM r WHERE n < 2100)
  SELECT n, CONCAT('Zürich ', n), n % 50, '2026-01-01' + INTERVAL n HOUR, JSON_OBJECT('n', n % 3), 1 + n % 2, IF(n % 100, NULL, REPEAT('long ', 100)) FROM r;
ALTER TABLE item ADD INDEX (price), ADD COLUMN stock INT DEFAULT 7;
INSERT INTO note SELECT id, 'René' FROM item WHERE id < 50;
INSERT INTO sale SELECT id, id / 4 FROM item WHERE id < 50;
CREATE USER clerk IDENTIFIED BY 'clerk';
GRANT SELECT ON shop.* TO clerk;
