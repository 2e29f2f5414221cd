-- The short statements and transactions of an application. workload.py describes the format.

-- case 90: track page
SELECT title, seconds, loudness, likes FROM track WHERE id = {track};

-- case 30: artist page
SELECT * FROM artist WHERE id = {artist};
SELECT id, title, released, price, format FROM album WHERE artist = {artist} ORDER BY released DESC;

-- case 30: log in
SELECT id, name, plan, settings, changed FROM listener WHERE email = {email};
UPDATE listener SET logins = logins + 1 WHERE id = {listener};

-- case 20: queue of a player
SELECT id, title, code FROM track WHERE id IN ([8: {track}]);

-- case 20: album page
SELECT title, seconds, album_title, artist_name FROM catalog WHERE album = {album} ORDER BY id;

-- case 20: playlist page
START TRANSACTION READ ONLY;
SELECT p.name, l.name FROM playlist p JOIN listener l ON l.id = p.owner WHERE p.id = {playlist};
SELECT e.position, t.title, f.track IS NOT NULL FROM playlist_entry e JOIN track t ON t.id = e.track
  LEFT JOIN favorite f ON f.track = t.id AND f.listener = {listener} WHERE e.playlist = {playlist} ORDER BY e.position LIMIT 50;
SELECT balance FROM wallet WHERE listener = {listener};
COMMIT;

-- case 20: browse
SELECT id, title, released FROM album WHERE id > {album} ORDER BY id LIMIT 40;
SELECT title, likes FROM track WHERE genre = {small} ORDER BY likes DESC LIMIT 15 OFFSET 15;

-- case 15: neighbours in the catalog
SELECT title, code FROM track WHERE id >= {track} AND id < {track} + 60 AND seconds > 120 ORDER BY title, id;
SELECT COUNT(*), AVG(price), MAX(released) FROM album WHERE id >= {album} AND id < {album} + 150;
SELECT DISTINCT country, name FROM listener WHERE id > {listener} AND id <= {listener} + 30;

-- case 10: complete a name
SELECT id, name FROM artist WHERE name LIKE {prefix} ORDER BY name LIMIT 8;
(SELECT 'track', id FROM track WHERE title = {word} LIMIT 5) UNION ALL (SELECT 'artist', id FROM artist WHERE name = {word});

-- case 15: recently played
SELECT DATE_FORMAT(p.at, '%e %b'), CONCAT(t.title, ' (', SEC_TO_TIME(t.seconds), ')'), COALESCE(p.rating, 0)
  FROM play p JOIN track t ON t.id = p.track WHERE p.listener = {listener} AND p.at < {day} ORDER BY p.at DESC LIMIT 10;

-- case 10: listening habits
SELECT source, COUNT(*), SUM(seconds), MIN(at) FROM play WHERE listener = {listener} GROUP BY source ORDER BY 2 DESC;

-- case 10: subqueries
SELECT al.title, (SELECT SUM(seconds) FROM track WHERE album = al.id) FROM album al WHERE al.artist = {artist}
  AND NOT EXISTS (SELECT 1 FROM track WHERE album = al.id AND likes > 890);
SELECT name FROM playlist WHERE is_public AND id IN (SELECT playlist FROM playlist_entry WHERE track = {track});

-- case 3: connection pool
SET NAMES utf8mb4;
SELECT @@session.transaction_isolation, NOW(), DATABASE();

-- case 50: record a play
INSERT INTO play (listener, track, at, seconds, royalty) VALUES ({listener}, {track}, {day}, {small} * 20, 0.004);

-- case 5: upload plays from offline
INSERT INTO play (listener, track, at, seconds, royalty, rating, source)
  VALUES [30: ({listener}, {track}, {day}, {small}, 0.003, {price}, 'offline')];

-- case 30: like
UPDATE track SET likes = likes + 1 WHERE id = {track};

-- case 20: rename
UPDATE playlist SET name = {title} WHERE id = {playlist};

-- case 20: device session
INSERT INTO device VALUES (UNHEX({token}), {listener}, {title}, {text}, NOW(3));
SELECT listener, state, seen FROM device WHERE token = UNHEX({token});
REPLACE INTO device VALUES (UNHEX({token}), {listener}, {title}, {text2}, NOW(3));
DELETE FROM device WHERE listener = {listener2};

-- case 20: forget a play
DELETE FROM play WHERE id = {play};

-- case 35: gift
BEGIN;
SELECT balance, version FROM wallet WHERE listener = {listener} FOR UPDATE;
SELECT name, country FROM listener WHERE id = {listener2};
UPDATE wallet SET balance = balance - {price}, version = version + 1 WHERE listener = {listener};
UPDATE wallet SET balance = balance + {price}, version = version + 1 WHERE listener = {listener2};
INSERT INTO ledger (listener, amount, memo) VALUES ({listener}, 0 - {price}, {title}), ({listener2}, {price}, {title});
COMMIT;

-- case 30: edit a playlist
BEGIN;
SELECT owner, name FROM playlist WHERE id = {playlist};
SELECT position, track FROM playlist_entry WHERE playlist = {playlist} AND position < 30;
UPDATE playlist SET edits = edits + 1 WHERE id = {playlist};
DELETE FROM playlist_entry WHERE playlist = {playlist} AND position = {small};
INSERT INTO playlist_entry VALUES ({playlist}, {small}, {track}, {title});
UPDATE playlist_entry SET track = {track2} WHERE playlist = {playlist} AND position = {small2};
SELECT COUNT(*), MAX(position) FROM playlist_entry WHERE playlist = {playlist};
COMMIT;

-- case 10: sign up
SET autocommit = 0;
INSERT INTO listener (email, name, country, settings) VALUES ({token}, {title}, {country}, JSON_OBJECT('quality', {small}));
INSERT INTO wallet (listener, balance) VALUES (LAST_INSERT_ID(), 0);
INSERT INTO event VALUES ('welcome', LAST_INSERT_ID(), {text});
COMMIT;
SET autocommit = 1;

-- case 10: change the plan
SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
BEGIN;
SELECT balance FROM wallet WHERE listener = {listener} FOR SHARE;
UPDATE listener SET plan = 'solo', country = {country}, settings = JSON_SET(settings, '$.theme', {word}) WHERE id = {listener};
SELECT quality, settings -> '$.genres', JSON_CONTAINS(settings, '3', '$.genres') FROM listener WHERE id = {listener};
COMMIT;

-- case 15: count for the charts
INSERT INTO chart VALUES ({small}, {track}, 1) ON DUPLICATE KEY UPDATE plays = plays + 1;

-- case 10: one track is a hit
INSERT INTO chart VALUES (1, 1, 1) ON DUPLICATE KEY UPDATE plays = plays + 1;

-- case 10: favorite
INSERT IGNORE INTO favorite VALUES ({listener}, {track});

-- case 6: copy a playlist and discard it
INSERT INTO playlist (id, owner, name) VALUES ({serial}, {listener}, {title});
INSERT INTO playlist_entry SELECT {serial}, position, track, note FROM playlist_entry WHERE playlist = {playlist};
DELETE FROM playlist WHERE id = {serial};

-- case 6: correct many rows
UPDATE play SET royalty = royalty * 0.99, source = 'corrected' WHERE listener = {listener};
UPDATE track t JOIN album al ON al.id = t.album SET t.loudness = t.loudness - 0.1 WHERE al.artist = {artist};
DELETE FROM play WHERE listener = {listener2} AND at < {day} ORDER BY at LIMIT 6;

-- case 4: undo
BEGIN;
UPDATE track SET title = {title}, code = LEFT({token}, 12) WHERE id = {track};
SAVEPOINT edited;
DELETE FROM playlist_entry WHERE track = {track};
ROLLBACK TO edited;
ROLLBACK;

-- case 6: downloads
INSERT INTO download (track) VALUES ({track}), ({track2});
BEGIN;
SELECT id, track FROM download WHERE worker IS NULL ORDER BY id LIMIT 2 FOR UPDATE SKIP LOCKED;
UPDATE download SET worker = {small} WHERE worker IS NULL ORDER BY id LIMIT 2;
COMMIT;
DELETE FROM download WHERE worker = {small};

-- case 15: buy an album
CALL buy_album({listener}, {album}, @paid);

-- case 5: advertising breaks
CALL count_breaks({playlist});

-- case 2: suggestions
DROP TEMPORARY TABLE IF EXISTS candidate;
CREATE TEMPORARY TABLE candidate (track BIGINT PRIMARY KEY, score INT NOT NULL);
INSERT INTO candidate SELECT track, COUNT(*) FROM play WHERE listener IN ([4: {listener}]) GROUP BY track;
SELECT t.title FROM candidate c JOIN track t ON t.id = c.track ORDER BY c.score DESC, t.likes DESC LIMIT 10;
