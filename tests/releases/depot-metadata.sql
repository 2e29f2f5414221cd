-- Prints the statistics, binding and accounts of depot.sql. The output must not change between releases.
SET time_zone = '+00:00';
USE depot;
SELECT COLUMN_NAME, HISTOGRAM FROM information_schema.COLUMN_STATISTICS WHERE SCHEMA_NAME = 'depot';
SHOW STATS_HISTOGRAMS WHERE Table_name = 'event';
SHOW GLOBAL BINDINGS;
SELECT * FROM event WHERE kind = 99;
SELECT @@last_plan_from_binding;
SHOW CREATE USER porter;
SHOW GRANTS FOR porter USING reader;
