-- Features of MariaDB that `rutile import` translates.
CREATE DATABASE shop COLLATE utf8mb4_uca1400_ai_ci COMMENT 'goods';
USE shop;
SET NAMES utf8mb4 COLLATE utf8mb4_uca1400_ai_ci;
CREATE TABLE item (
  id UUID PRIMARY KEY DEFAULT UUID(), kind INT, url TEXT UNIQUE, host INET6, doc JSON,
  note TEXT COMPRESSED DEFAULT 'ENGINE=Aria', added DATE DEFAULT CURDATE(), hidden INT INVISIBLE DEFAULT 3,
  KEY (kind), KEY (added) IGNORED
) PAGE_COMPRESSED=1;
CREATE TABLE discount (kind INT, FOREIGN KEY (kind) REFERENCES item (kind));
CREATE TABLE log (entry VARCHAR(40)) ENGINE=Aria TRANSACTIONAL=1;
CREATE TRIGGER logged AFTER INSERT ON item FOR EACH ROW INSERT INTO log VALUES (NVL(NEW.url, '-'));
CREATE VIEW exact AS SELECT url COLLATE utf8mb4_uca1400_as_cs AS url FROM item;
INSERT INTO item (id, kind, url, host, doc, hidden) VALUES
  ('123e4567-e89b-12d3-a456-426655440000', 1, 'a', '::ffff:1.2.3.4', '{"b":1,  "a":2}', 4),
  ('223e4567-e89b-12d3-a456-426655440000', 1, 'COLLATE utf8mb4_uca1400_ai_ci', NULL, NULL, 5);
INSERT INTO discount VALUES (1);
CREATE ROLE reader;
GRANT SELECT, DELETE HISTORY ON shop.* TO reader;
CREATE USER clerk IDENTIFIED BY 'secret';
GRANT reader TO clerk;
SET DEFAULT ROLE reader FOR clerk;
