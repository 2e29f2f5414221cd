-- The tables, their first rows and the stored programs. workload.py describes the format.

-- case: helper tables
CREATE TABLE word (id INT AUTO_INCREMENT PRIMARY KEY, text VARCHAR(60) NOT NULL);
INSERT INTO word (text) VALUES [500: ({title})];
CREATE TABLE seq (n INT PRIMARY KEY);
INSERT INTO seq SELECT a.id * 500 + b.id - 500 FROM word a CROSS JOIN word b WHERE a.id <= 1 + {plays} DIV 500;

-- case: catalog
CREATE TABLE genre (id SMALLINT PRIMARY KEY, parent SMALLINT, name VARCHAR(60) NOT NULL, KEY (parent));
INSERT INTO genre SELECT id, NULLIF(id DIV 3, 0), text FROM word WHERE id <= 40;
CREATE TABLE artist (
  id INT PRIMARY KEY, name VARCHAR(80) NOT NULL, country CHAR(2) CHARACTER SET ascii NOT NULL, biography TEXT, KEY (name));
INSERT INTO artist
  SELECT n, text, ELT(1 + n % 6, 'BR', 'DE', 'IN', 'JP', 'NG', 'US'), IF(n % 4, REPEAT(CONCAT(text, '. '), n % 60), NULL)
  FROM seq JOIN word ON word.id = 1 + n % 500 WHERE n <= {artists};
CREATE TABLE album (
  id INT PRIMARY KEY, artist INT NOT NULL, title VARCHAR(120) NOT NULL, released DATE NOT NULL, price DECIMAL(6, 2) NOT NULL,
  format ENUM('single', 'ep', 'lp') NOT NULL, KEY (artist, released), FOREIGN KEY (artist) REFERENCES artist (id));
INSERT INTO album
  SELECT n, 1 + CRC32(n) % {artists}, text, DATE'1990-01-01' + INTERVAL n * 37 % 13000 DAY, 3 + n % 1700 / 100, 1 + n % 3
  FROM seq JOIN word ON word.id = 1 + n * 7 % 500 WHERE n <= {albums};
CREATE TABLE track (
  id BIGINT PRIMARY KEY, album INT NOT NULL, genre SMALLINT NOT NULL, title VARCHAR(120) NOT NULL,
  seconds SMALLINT UNSIGNED NOT NULL, loudness FLOAT, likes INT NOT NULL DEFAULT 0, code CHAR(12) COLLATE utf8mb4_bin NOT NULL,
  UNIQUE KEY (code), KEY (album), KEY (genre, likes), KEY (title));
INSERT INTO track
  SELECT n, 1 + n DIV 8 % {albums}, 1 + CRC32(n) % 40, text, 90 + n * 13 % 400, IF(n % 9, -(n % 200) / 10, NULL), n * 17 % 900,
    LPAD(HEX(n * 977), 12, 'Z')
  FROM seq JOIN word ON word.id = 1 + n * 11 % 500 WHERE n <= {tracks};

-- case: listeners
CREATE TABLE listener (
  id INT UNSIGNED AUTO_INCREMENT PRIMARY KEY, email VARCHAR(120) COLLATE utf8mb4_unicode_ci NOT NULL UNIQUE,
  name VARCHAR(80) COLLATE utf8mb4_general_ci NOT NULL, country CHAR(2) CHARACTER SET ascii NOT NULL,
  plan ENUM('free', 'solo', 'family') NOT NULL DEFAULT 'free', settings JSON, logins INT NOT NULL DEFAULT 0,
  changed TIMESTAMP NOT NULL DEFAULT CURRENT_TIMESTAMP ON UPDATE CURRENT_TIMESTAMP,
  quality INT AS (settings ->> '$.quality'), KEY (country, plan));
INSERT INTO listener (id, email, name, country, plan, settings)
  SELECT n, CONCAT('fan', n, '@example.com'), text, ELT(1 + CRC32(n) % 6, 'BR', 'DE', 'IN', 'JP', 'NG', 'US'), 1 + n % 3,
    JSON_OBJECT('quality', n % 4, 'theme', text, 'genres', JSON_ARRAY(n % 40, n % 7))
  FROM seq JOIN word ON word.id = 1 + n * 3 % 500 WHERE n <= {listeners};
CREATE TABLE device (
  token BINARY(16) PRIMARY KEY, listener INT UNSIGNED NOT NULL, agent VARCHAR(100) CHARACTER SET latin1, state BLOB,
  seen DATETIME(3) NOT NULL, KEY (listener));
CREATE TABLE wallet (
  listener INT UNSIGNED PRIMARY KEY, balance DECIMAL(14, 2) NOT NULL, version INT NOT NULL DEFAULT 0, CHECK (version >= 0));
INSERT INTO wallet (listener, balance) SELECT id, 500 + id % 300 FROM listener;
CREATE TABLE ledger (
  id BIGINT AUTO_INCREMENT PRIMARY KEY, listener INT UNSIGNED NOT NULL, amount DECIMAL(10, 2) NOT NULL, memo VARCHAR(100),
  at DATETIME NOT NULL DEFAULT CURRENT_TIMESTAMP, KEY (listener, id), FOREIGN KEY (listener) REFERENCES wallet (listener));

-- case: playlists and plays
CREATE TABLE playlist (
  id BIGINT PRIMARY KEY, owner INT UNSIGNED NOT NULL, name VARCHAR(120) NOT NULL, is_public BOOLEAN NOT NULL DEFAULT TRUE,
  edits INT NOT NULL DEFAULT 0, FOREIGN KEY (owner) REFERENCES listener (id));
INSERT INTO playlist (id, owner, name, is_public)
  SELECT n, 1 + CRC32(n) % {listeners}, text, n % 5 > 0 FROM seq JOIN word ON word.id = 1 + n % 500 WHERE n <= {playlists};
CREATE TABLE playlist_entry (
  playlist BIGINT, position INT, track BIGINT NOT NULL, note VARCHAR(100), PRIMARY KEY (playlist, position), KEY (track),
  FOREIGN KEY (playlist) REFERENCES playlist (id) ON DELETE CASCADE);
INSERT INTO playlist_entry (playlist, position, track)
  SELECT p.id, s.n, 1 + CRC32(p.id * 20 + s.n) % {tracks} FROM playlist p JOIN seq s ON s.n <= 14 WHERE s.n <= 2 + p.id % 13;
CREATE TABLE play (
  id BIGINT AUTO_INCREMENT PRIMARY KEY, listener INT UNSIGNED NOT NULL, track BIGINT NOT NULL, at DATETIME NOT NULL,
  seconds INT NOT NULL, royalty DECIMAL(9, 5) NOT NULL, rating DOUBLE, source VARCHAR(20) NOT NULL DEFAULT 'album',
  KEY (listener, at));
INSERT INTO play (listener, track, at, seconds, royalty, rating, source)
  SELECT 1 + CRC32(n) % {listeners}, 1 + CRC32(-n) % {tracks}, TIMESTAMP'2025-01-01 00:00:00' + INTERVAL n * 7919 % 525600 MINUTE,
    n % 300, n % 900 / 100000, IF(n % 3, NULL, n % 50 / 10), ELT(1 + n % 4, 'album', 'radio', 'playlist', 'search result')
  FROM seq WHERE n <= {plays};
CREATE TABLE chart (
  month TINYINT, track BIGINT, plays INT NOT NULL, PRIMARY KEY (month, track)) PARTITION BY HASH (month) PARTITIONS 4;
CREATE TABLE favorite (listener INT UNSIGNED, track BIGINT, PRIMARY KEY (listener, track));
CREATE TABLE download (id BIGINT AUTO_INCREMENT PRIMARY KEY, track BIGINT NOT NULL, worker INT, KEY (worker));
CREATE TABLE event (kind VARCHAR(20) NOT NULL, subject BIGINT, detail TEXT);
ANALYZE TABLE genre, artist, album, track, listener, wallet, playlist, playlist_entry, play;

-- case: views and stored programs
CREATE VIEW catalog AS
  SELECT t.id, t.title, t.seconds, al.id AS album, al.title AS album_title, ar.name AS artist_name
  FROM track t JOIN album al ON al.id = t.album JOIN artist ar ON ar.id = al.artist;
CREATE TRIGGER liked AFTER INSERT ON favorite FOR EACH ROW UPDATE track SET likes = likes + 1 WHERE id = NEW.track;
CREATE FUNCTION with_tax(amount DECIMAL(10, 2), country CHAR(2)) RETURNS DECIMAL(10, 2) DETERMINISTIC BEGIN
  DECLARE rate DECIMAL(4, 3) DEFAULT 0.1;
  IF country = 'DE' THEN SET rate = 0.19; ELSEIF country IN ('US', 'JP') THEN SET rate = 0.08; END IF;
  RETURN ROUND(amount * (1 + rate), 2);
END;
CREATE PROCEDURE buy_album(buyer INT, wanted INT, OUT paid DECIMAL(10, 2)) BEGIN
  DECLARE home CHAR(2);
  START TRANSACTION;
  SELECT country INTO home FROM listener WHERE id = buyer;
  SELECT with_tax(price, home) INTO paid FROM album WHERE id = wanted;
  UPDATE wallet SET balance = balance - paid, version = version + 1 WHERE listener = buyer;
  INSERT INTO ledger (listener, amount, memo) VALUES (buyer, -paid, CONCAT('album ', wanted));
  COMMIT;
END;
CREATE PROCEDURE count_breaks(list BIGINT) BEGIN
  DECLARE duration, elapsed, breaks, done INT DEFAULT 0;
  DECLARE entries CURSOR FOR
    SELECT seconds FROM playlist_entry e JOIN track t ON t.id = e.track WHERE e.playlist = list ORDER BY e.position;
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET done = 1;
  OPEN entries;
  each_entry: LOOP
    FETCH entries INTO duration;
    IF done THEN LEAVE each_entry; END IF;
    SET elapsed = elapsed + duration;
    WHILE elapsed >= 30 DO SET elapsed = elapsed - 30, breaks = breaks + 1; END WHILE;
  END LOOP;
  CLOSE entries;
  SELECT breaks, elapsed;
END;
