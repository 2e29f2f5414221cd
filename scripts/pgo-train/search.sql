-- Full-text, spatial and vector searches, and changes of their indexes. workload.py describes the format.

-- case 10: lyrics
SELECT track, MATCH (text) AGAINST ({title}) FROM lyrics WHERE MATCH (text) AGAINST ({title}) LIMIT 20;

-- case 5: lyrics with operators
SELECT COUNT(*) FROM lyrics WHERE MATCH (text) AGAINST (CONCAT('+', {word}, ' -', {word2}, ' ', LEFT({word3}, 5), '*') IN BOOLEAN MODE);

-- case 15: venues on a map
SET @view = ST_SRID(ST_MakeEnvelope(POINT({degrees}, {degrees2}), POINT({degrees} + 0.2, {degrees2} + 0.2)), 4326);
SELECT id, ST_AsText(location), ST_Distance_Sphere(location, ST_SRID(POINT({degrees}, {degrees2}), 4326)) AS metres
  FROM venue WHERE ST_Intersects(location, @view) ORDER BY metres LIMIT 10;
SELECT COUNT(*) FROM venue WHERE MBRWithin(location, @view);

-- case 10: similar sounds
SELECT track FROM sound ORDER BY VEC_DISTANCE_EUCLIDEAN(embedding, VEC_FromText({vector})) LIMIT 12;

-- case 2: similar sounds, exactly
SELECT track FROM sound WHERE track % 3 = 0 ORDER BY VEC_DISTANCE_COSINE(embedding, VEC_FromText({vector})) LIMIT 5;

-- case 8: new release
INSERT INTO lyrics VALUES ({serial}, {text});
INSERT INTO sound VALUES ({serial}, VEC_FromText({vector}));
UPDATE lyrics SET text = {text2} WHERE track = {album};
UPDATE venue SET location = ST_SRID(POINT({degrees}, {degrees2}), 4326) WHERE id = {venue};
