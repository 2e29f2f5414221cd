-- Queries that read whole tables. workload.py describes the format.

-- case 2: totals
SELECT COUNT(*), SUM(royalty * seconds), AVG(rating), MAX(at) FROM play WHERE at >= {day} AND seconds BETWEEN 30 AND 250;

-- case 2: months and sources
SELECT MONTH(at), source, COUNT(*), SUM(royalty), AVG(seconds), SUM(CASE WHEN seconds < 30 THEN 1 ELSE 0 END)
  FROM play WHERE source <> 'offline' GROUP BY 1, 2 ORDER BY 1, 2;

-- case 2: royalties of artists
SELECT ar.name, SUM(p.royalty * (1 - al.price / 100)) AS earned FROM play p JOIN track t ON t.id = p.track
  JOIN album al ON al.id = t.album JOIN artist ar ON ar.id = al.artist
  WHERE ar.country = {country} AND p.at < {day} + INTERVAL 3 MONTH GROUP BY ar.id, ar.name ORDER BY earned DESC LIMIT 25;

-- case: audiences of genres
SELECT g.name, l.country, COUNT(DISTINCT p.listener), STDDEV_POP(p.seconds) FROM play p JOIN listener l ON l.id = p.listener
  JOIN track t ON t.id = p.track JOIN genre g ON g.id = t.genre WHERE l.plan IN ('solo', 'family') GROUP BY g.name, l.country;

-- case: tracks that nobody hears
SELECT t.genre, COUNT(*) FROM track t LEFT JOIN play p ON p.track = t.id AND p.seconds > 100 WHERE p.id IS NULL GROUP BY t.genre;
SELECT COUNT(*) FROM track WHERE id NOT IN (SELECT track FROM playlist_entry) AND title NOT LIKE '%ven%';

-- case: heavy listeners
SELECT l.email, totals.heard FROM listener l
  JOIN (SELECT listener, SUM(seconds) AS heard FROM play GROUP BY listener HAVING COUNT(*) > {small}) totals ON totals.listener = l.id
  WHERE totals.heard > (SELECT 8 * AVG(seconds) FROM play) AND EXISTS (SELECT 1 FROM playlist WHERE owner = l.id)
  ORDER BY totals.heard DESC LIMIT 100;

-- case: long tracks of each album
SELECT COUNT(*) FROM track t WHERE seconds > (SELECT AVG(seconds) FROM track WHERE album = t.album);

-- case: rankings
WITH ranked AS (
  SELECT genre, title, RANK() OVER (PARTITION BY genre ORDER BY likes DESC) AS place,
    SUM(seconds) OVER (PARTITION BY album ORDER BY id) AS elapsed, LAG(likes) OVER (PARTITION BY album ORDER BY id) AS earlier
  FROM track)
SELECT * FROM ranked WHERE place <= {small};

-- case: tree of genres
WITH RECURSIVE tree (id, path) AS (
  SELECT id, CAST(name AS CHAR(400)) FROM genre WHERE parent IS NULL
  UNION ALL SELECT g.id, CONCAT(path, ' / ', g.name) FROM genre g JOIN tree ON g.parent = tree.id)
SELECT path, COUNT(*) FROM tree JOIN track ON track.genre = tree.id GROUP BY path;

-- case: decades
SELECT YEAR(released) DIV 10 AS decade, format, COUNT(*), SUM(with_tax(price, 'DE')) FROM album GROUP BY decade, format WITH ROLLUP;
SELECT artist, GROUP_CONCAT(title ORDER BY released), JSON_ARRAYAGG(id) FROM album GROUP BY artist;

-- case: text
SELECT UPPER(SUBSTRING(title, 1, 3)) AS start, COUNT(*), MAX(CHAR_LENGTH(REPLACE(title, ' ', ''))), MIN(title) FROM track
  WHERE title LIKE CONCAT('%', {word}, '%') OR title REGEXP 'ri(la|zu)' GROUP BY start;
SELECT title FROM track WHERE genre < {small} UNION SELECT title FROM album UNION SELECT name FROM artist ORDER BY 1;

-- case: settings
SELECT settings ->> '$.theme' AS theme, COUNT(*), AVG(quality) FROM listener GROUP BY theme;
SELECT liked.genre, COUNT(*) FROM listener, JSON_TABLE(settings, '$.genres[*]' COLUMNS (genre INT PATH '$')) liked
  WHERE country = {country} GROUP BY liked.genre;

-- case: export
SELECT * FROM play WHERE id <= {plays} DIV 5;
SELECT name, email, changed FROM listener ORDER BY name, email;

-- case: schema browser
SELECT table_name, column_name, column_type FROM information_schema.columns WHERE table_schema = DATABASE();
SHOW CREATE TABLE listener;
