-- Bulk loads, large transactions and schema changes. workload.py describes the format.

-- case: import
CREATE TABLE sale (id BIGINT PRIMARY KEY, track BIGINT, day DATE, amount DECIMAL(8, 2), shop VARCHAR(60), KEY (track));
LOAD DATA LOCAL INFILE 'sales.csv' INTO TABLE sale FIELDS TERMINATED BY ',' ENCLOSED BY '"';

-- case: schema changes
ALTER TABLE sale ADD INDEX (shop, day), ADD COLUMN is_refunded BOOLEAN NOT NULL DEFAULT FALSE;
ALTER TABLE sale ADD UNIQUE (day, id);
ALTER TABLE sale MODIFY track INT NOT NULL;
ANALYZE TABLE sale;
CHECK TABLE sale;

-- case: large transactions
BEGIN;
UPDATE sale SET amount = amount * 1.1, is_refunded = TRUE WHERE day < '2025-06-01';
DELETE FROM sale WHERE amount < 4;
COMMIT;
INSERT INTO chart SELECT * FROM (SELECT MONTH(day) AS m, track AS t, COUNT(*) AS sold FROM sale GROUP BY m, t) AS sales
  ON DUPLICATE KEY UPDATE plays = plays + sold;
CREATE TABLE play_archive AS SELECT * FROM play WHERE at < '2025-04-01';
TRUNCATE TABLE play_archive;
DROP TABLE sale, play_archive;
