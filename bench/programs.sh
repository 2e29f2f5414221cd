#!/usr/bin/env bash
# Runs stored programs on the Rutile playground, MariaDB and MySQL: a loop of 10 million additions, a cursor over 1 million
# rows, two functions for each of 1 million rows, and 100,000 inserts with an audit trigger. Fails if a result is wrong.
#   BENCH_SCALE=1 (divides the sizes)
set -euo pipefail
here=$(dirname "$0")
# shellcheck source=bench/lib.sh
source "$here/lib.sh"

scale=${BENCH_SCALE:-1}
additions=$((10000000 / scale)) rows=$((1000000 / scale)) inserts=$((100000 / scale))

start_rutile
start_mariadb
start_mysql

for port in "${ports[@]}"; do
  mysql --no-defaults -h127.0.0.1 -P"$port" -uroot >/dev/null <<END
DROP DATABASE IF EXISTS programs; CREATE DATABASE programs; USE programs;
CREATE TABLE digits (d INT PRIMARY KEY);
INSERT INTO digits VALUES (0), (1), (2), (3), (4), (5), (6), (7), (8), (9);
CREATE TABLE thousand (n INT PRIMARY KEY);
INSERT INTO thousand SELECT a.d * 100 + b.d * 10 + c.d FROM digits a, digits b, digits c;
CREATE TABLE numbers (id INT PRIMARY KEY, v INT NOT NULL);
INSERT INTO numbers SELECT a.n * 1000 + b.n, 1 FROM thousand a, thousand b WHERE a.n * 1000 + b.n < $rows;
ANALYZE TABLE numbers;
CREATE TABLE source (id INT PRIMARY KEY, v INT NOT NULL);
CREATE TABLE audit (n BIGINT AUTO_INCREMENT PRIMARY KEY, id INT NOT NULL, v INT NOT NULL);
CREATE TRIGGER audited AFTER INSERT ON source FOR EACH ROW INSERT INTO audit (id, v) VALUES (NEW.id, NEW.v);
CREATE FUNCTION one_liner(x INT) RETURNS INT DETERMINISTIC RETURN x * 2;
DELIMITER //
CREATE FUNCTION compound(x INT) RETURNS INT DETERMINISTIC BEGIN
  DECLARE y INT DEFAULT x * 2;
  IF y < 0 THEN RETURN 0; END IF;
  RETURN y;
END//
CREATE PROCEDURE add_up(n INT) BEGIN
  DECLARE i INT DEFAULT 0;
  WHILE i < n DO SET i = i + 1; END WHILE;
  SELECT i;
END//
CREATE PROCEDURE walk() BEGIN
  DECLARE x, total BIGINT DEFAULT 0;
  DECLARE c CURSOR FOR SELECT v FROM numbers;
  DECLARE EXIT HANDLER FOR NOT FOUND SELECT total;
  OPEN c;
  LOOP FETCH c INTO x; SET total = total + x; END LOOP;
END//
CREATE PROCEDURE fill(first_id INT, n INT) BEGIN
  DECLARE i INT DEFAULT 0;
  START TRANSACTION;
  WHILE i < n DO INSERT INTO source VALUES (first_id + i, 1); SET i = i + 1; END WHILE;
  COMMIT;
END//
END
done

# measure CASE STATEMENTS EXPECTED: reports the time that each server takes.
measure() {
  local i start result ms
  for i in "${!names[@]}"; do
    start=$(date +%s%N)
    result=$(query "${ports[i]}" "USE programs; $2")
    ms=$(elapsed "$start")
    [ "$result" = "$3" ] || { echo "${names[i]}: $1 returned $result instead of $3" >&2; exit 1; }
    report "Stored programs, $1" ms "${names[i]}" "${ms%.*}"
  done
}

note "Stored programs: $additions additions, $rows rows, $inserts inserts"
measure "loop" "CALL add_up($additions)" "$additions"
measure "cursor" "CALL walk()" "$rows"
measure "function of one expression" "SELECT SUM(one_liner(v)) FROM numbers" $((rows * 2))
measure "function with a block" "SELECT SUM(compound(v)) FROM numbers" $((rows * 2))
measure "trigger, one statement" \
  "INSERT INTO source SELECT * FROM numbers WHERE id < $inserts; SELECT COUNT(*) FROM audit" "$inserts"
measure "trigger, one statement per row" "CALL fill($inserts, $inserts); SELECT COUNT(*) FROM audit" $((inserts * 2))

for port in "${ports[@]}"; do query "$port" 'DROP DATABASE programs'; done
