-- The shapes of the everyday benchmark. Each is modelled on the statements of the application that it names.
--
--   {post}, {item}, …   a random id of that kind, the same throughout one execution
--   {digit}             a random digit
--   {serial}            a number that is never repeated
--   [20: text]          20 copies of the text, separated by commas, each with its own values

-- shape: WordPress: autoloaded options
SELECT name, value FROM options WHERE autoload IN ('yes', 'on', 'auto-on', 'auto');

-- shape: WordPress: one option
SELECT value FROM options WHERE name = 'option_{option}' LIMIT 1;

-- shape: WordPress: post by slug
SELECT posts.* FROM posts WHERE 1 = 1 AND posts.slug = 'post-{post}' AND posts.type = 'post' ORDER BY posts.date DESC;

-- shape: WordPress: front page
SELECT SQL_CALC_FOUND_ROWS posts.id FROM posts
WHERE 1 = 1 AND ((posts.type = 'post' AND (posts.status = 'publish' OR posts.status = 'private')))
ORDER BY posts.date DESC LIMIT {digit}0, 10;
SELECT FOUND_ROWS();

-- shape: WordPress: posts by id
SELECT posts.* FROM posts WHERE id IN ([10: {post}]);

-- shape: WordPress: metadata of posts
SELECT post, name, value FROM post_meta WHERE post IN ([10: {post}]) ORDER BY id ASC;

-- shape: WordPress: terms of posts
SELECT DISTINCT t.id, pt.post FROM terms AS t INNER JOIN post_terms AS pt ON pt.term = t.id
WHERE t.taxonomy IN ('category', 'tag') AND pt.post IN ([10: {post}]);

-- shape: WordPress: tag archive
SELECT posts.id FROM posts LEFT JOIN post_terms ON (posts.id = post_terms.post)
WHERE 1 = 1 AND (post_terms.term IN ({term})) AND posts.type = 'post' AND posts.status = 'publish'
GROUP BY posts.id ORDER BY posts.date DESC LIMIT 0, 10;

-- shape: WordPress: previous post
SELECT p.id FROM posts AS p
WHERE p.date < '2020-01-01' + INTERVAL {post} HOUR AND p.type = 'post' AND p.status = 'publish'
ORDER BY p.date DESC LIMIT 1;

-- shape: WordPress: recent comments
SELECT comments.id FROM comments JOIN posts ON posts.id = comments.post
WHERE (approved = '1') AND posts.status IN ('publish') ORDER BY comments.date DESC LIMIT 0, 5;

-- shape: WordPress: a page of comments
SELECT c.id, c.email, p.title FROM comments c LEFT JOIN posts p ON p.id = c.post ORDER BY c.id DESC LIMIT {digit}00, 20;

-- shape: WordPress: terms in use
SELECT t.id, EXISTS (SELECT 1 FROM post_terms pt WHERE pt.term = t.id) FROM terms t WHERE t.id IN ([10: {term}]);

-- shape: WordPress: posts with two attributes
SELECT p.id, m1.value, m2.value FROM posts p
LEFT JOIN post_meta m1 ON m1.post = p.id AND m1.name = 'views'
LEFT JOIN post_meta m2 ON m2.post = p.id AND m2.name = 'color' WHERE p.id IN ([20: {post}]);

-- shape: WordPress: posts by status
SELECT status, COUNT(*) AS num_posts FROM posts WHERE type = 'post' GROUP BY status;

-- shape: WordPress: posts with a term
SELECT COUNT(*) FROM post_terms, posts
WHERE posts.id = post_terms.post AND status IN ('publish') AND type IN ('post') AND term = {term};

-- shape: WordPress: update an option
UPDATE options SET value = 'value {serial}' WHERE name = 'option_{option}';

-- shape: WordPress: add an option
INSERT INTO options (name, value, autoload) VALUES ('option_{option}', 'value {serial}', 'off')
ON DUPLICATE KEY UPDATE name = VALUES(name), value = VALUES(value);

-- shape: WordPress: update metadata
SELECT id FROM post_meta WHERE name = '_edit_lock' AND post = {post};
UPDATE post_meta SET value = '{serial}:1' WHERE post = {post} AND name = '_edit_lock';

-- shape: WordPress: add a comment
INSERT INTO comments (post, email, date, content, approved)
VALUES ({post}, '{author}@example.org', '2030-01-01' + INTERVAL {serial} SECOND, 'A comment', '1');
SELECT COUNT(*) FROM comments WHERE post = {post} AND approved = '1';
UPDATE posts SET comment_count = comment_count + 1 WHERE id = {post};

-- shape: Zabbix: items of a host
SELECT i.id, i.name, h.name FROM items i, hosts h WHERE i.host = h.id AND h.id = {host} AND i.status = 0;

-- shape: Zabbix: items with a tag
SELECT i.id FROM items i WHERE i.host IN ([3: {host}])
AND EXISTS (SELECT NULL FROM item_tags t WHERE i.id = t.item AND t.tag = 'component' AND t.value = 'v{digit}');

-- shape: Zabbix: configuration sync
SELECT i.id, i.host FROM items i INNER JOIN hosts h ON i.host = h.id WHERE h.status = 1;

-- shape: Zabbix: import an item
BEGIN;
INSERT INTO items (id, host, name, status) VALUES (1000000 + {serial}, {host}, 'imported.{serial}', 0);
INSERT INTO item_tags (id, item, tag, value) VALUES (1000000 + 2 * {serial}, 1000000 + {serial}, 'component', 'cpu');
INSERT INTO item_tags (id, item, tag, value) VALUES (1000001 + 2 * {serial}, 1000000 + {serial}, 'scope', 'load');
COMMIT;

-- shape: Zabbix: latest value
SELECT * FROM history h WHERE h.item = {item} AND h.clock > 1100 ORDER BY h.clock DESC, h.ns DESC LIMIT 2;

-- shape: Zabbix: graph
SELECT item, COUNT(*), AVG(value), MIN(value), MAX(value), MAX(clock) FROM history
WHERE item IN ([5: {item}]) AND clock >= 1000 AND clock <= 1600 GROUP BY item, clock DIV 300;

-- shape: Zabbix: store values
BEGIN;
INSERT INTO history (item, clock, ns, value) VALUES [100: ({item}, 2000, {serial}, {digit}.5)];
COMMIT;

-- shape: Zabbix: allocate ids
BEGIN;
SELECT next FROM ids WHERE name = 'table_{digit}' AND field = 'id' FOR UPDATE;
UPDATE ids SET next = next + 1 WHERE name = 'table_{digit}' AND field = 'id';
COMMIT;

-- shape: Zabbix: update items
UPDATE items SET error = 'Timeout {serial}' WHERE id IN ([50: {item}]);

-- shape: Zabbix: housekeeping
DELETE FROM history WHERE item = {item} AND clock < 1300 LIMIT 5000;

-- shape: Zabbix: delete a host, undone
BEGIN;
DELETE FROM hosts WHERE id = {host};
ROLLBACK;

-- shape: Zabbix: mark a thousand items
UPDATE items SET error = 'Unreachable {serial}' WHERE id BETWEEN {item} AND {item} + 999;

-- shape: Zabbix: toggle the items of a host
UPDATE items SET status = 1 - status WHERE host = {host};

-- shape: Zabbix: correct values
INSERT INTO history (item, clock, ns, value) VALUES [50: ({item}, 1600, 0, {digit})]
ON DUPLICATE KEY UPDATE value = value + 1;

-- shape: Zabbix: clear history, undone
BEGIN;
DELETE FROM history WHERE item BETWEEN {item} AND {item} + 49;
ROLLBACK;

-- shape: Zabbix: add and delete a host
INSERT INTO hosts (id, name, status) VALUES (1000000 + {serial}, 'discovered-{serial}', 0);
INSERT INTO items (id, host, name, status)
SELECT 1000000000 + 100 * {serial} + n, 1000000 + {serial}, CONCAT('metric.', n), 0 FROM hundred WHERE n < 20;
DELETE FROM hosts WHERE id = 1000000 + {serial};

-- shape: Airflow: tasks of a run
SELECT tasks.name, tasks.state, tasks.config, runs_1.id, runs_1.state FROM tasks
INNER JOIN runs AS runs_1 ON runs_1.flow = tasks.flow AND runs_1.name = tasks.run
WHERE tasks.flow = CONCAT('flow_', {run} % 10) AND tasks.run = 'run_{run}';

-- shape: Airflow: pool usage
SELECT tasks.pool, tasks.state, COUNT(*) FROM tasks WHERE tasks.state IN ('running', 'queued')
GROUP BY tasks.pool, tasks.state;

-- shape: Airflow: latest run of each flow
SELECT runs.id FROM runs INNER JOIN (
  SELECT flow, MAX(started) AS started FROM runs WHERE flow IN ([2: 'flow_{digit}']) GROUP BY flow) AS anon_1
ON runs.flow = anon_1.flow AND runs.started = anon_1.started;

-- shape: Airflow: pick tasks
BEGIN;
SELECT tasks.flow, tasks.run, tasks.name FROM tasks INNER JOIN runs ON runs.flow = tasks.flow AND runs.name = tasks.run
WHERE runs.state = 'running' AND tasks.state = 'scheduled' ORDER BY -tasks.priority LIMIT 16 FOR UPDATE SKIP LOCKED;
COMMIT;

-- shape: Airflow: change a task's state
BEGIN;
SELECT * FROM tasks WHERE flow = CONCAT('flow_', {run} % 10) AND run = 'run_{run}' AND name = 'task_{digit}' FOR UPDATE;
UPDATE tasks SET state = 'failed', attempts = attempts + 1
WHERE flow = CONCAT('flow_', {run} % 10) AND run = 'run_{run}' AND name = 'task_{digit}';
INSERT INTO log (at, flow, event, extra) VALUES (NOW(6), 'flow_{digit}', 'failed', 'attempt {serial}');
COMMIT;

-- shape: Airflow: send and receive a message
INSERT INTO queue (visible, payload) VALUES (1, 'message {serial}');
BEGIN;
SELECT id INTO @message FROM queue WHERE visible = 1 ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED;
DELETE FROM queue WHERE id = @message;
COMMIT;
