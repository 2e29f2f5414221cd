-- The tables of search.sql. workload.py describes the format.

-- case: lyrics
CREATE TABLE verse (id INT AUTO_INCREMENT PRIMARY KEY, text TEXT NOT NULL);
INSERT INTO verse (text) VALUES [300: ({text})];
CREATE TABLE lyrics (track BIGINT PRIMARY KEY, text TEXT NOT NULL);
INSERT INTO lyrics SELECT n, CONCAT(a.text, ' ', b.text) FROM seq JOIN verse a ON a.id = 1 + n % 300
  JOIN word b ON b.id = 1 + n % 499 WHERE n <= {albums};
CREATE FULLTEXT INDEX words ON lyrics (text);

-- case: venues
CREATE TABLE venue (id INT PRIMARY KEY, location POINT NOT NULL SRID 4326);
INSERT INTO venue SELECT n, ST_SRID(POINT(10 + CRC32(n) % 4000 / 1000, 10 + CRC32(-n) % 4000 / 1000), 4326)
  FROM seq WHERE n <= {venues};
CREATE SPATIAL INDEX location ON venue (location);

-- case: sounds
CREATE TABLE sound (track BIGINT PRIMARY KEY, embedding VECTOR(48) NOT NULL);
INSERT INTO sound SELECT t.n, VEC_FromText(JSON_ARRAYAGG(CRC32(t.n * 48 + d.n) % 2000 / 1000 - 1)) FROM seq t, seq d
  WHERE t.n <= {albums} AND d.n <= 48 GROUP BY t.n;
CREATE VECTOR INDEX embedding ON sound (embedding);
ANALYZE TABLE lyrics, venue, sound;
