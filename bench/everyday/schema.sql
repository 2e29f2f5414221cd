-- The tables of the everyday benchmark, modelled on those of WordPress, Zabbix and Airflow. A name in braces is a
-- row count from run.py.

CREATE TABLE hundred (n INT PRIMARY KEY);
INSERT INTO hundred WITH RECURSIVE r (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM r WHERE n < 99) SELECT n FROM r;
CREATE TABLE numbers (n INT PRIMARY KEY);
INSERT INTO numbers SELECT 1 + a.n + 100 * b.n + 10000 * c.n FROM hundred a, hundred b, hundred c WHERE c.n < 10;

-- A blog: wide rows, string keys, attribute tables and no foreign keys.

CREATE TABLE options (
  id BIGINT UNSIGNED PRIMARY KEY AUTO_INCREMENT, name VARCHAR(191) NOT NULL, value LONGTEXT NOT NULL,
  autoload VARCHAR(20) NOT NULL, UNIQUE KEY (name), KEY (autoload));
INSERT INTO options
  SELECT n, CONCAT('option_', n), REPEAT('v', n % 200), IF(n % 16 = 0, 'on', 'off') FROM numbers WHERE n <= {option};

CREATE TABLE posts (
  id BIGINT UNSIGNED PRIMARY KEY AUTO_INCREMENT, author BIGINT UNSIGNED NOT NULL, date DATETIME NOT NULL,
  title TEXT NOT NULL, content LONGTEXT NOT NULL, status VARCHAR(20) NOT NULL, slug VARCHAR(200) NOT NULL,
  type VARCHAR(20) NOT NULL, comment_count BIGINT NOT NULL DEFAULT 0,
  KEY (slug(191)), KEY type_status_date (type, status, date, id), KEY (author));
INSERT INTO posts
  SELECT n, 1 + n * n % {author}, '2020-01-01' + INTERVAL n HOUR, CONCAT('Title ', n), REPEAT(SHA2(n, 224), 4 + n % 30),
    IF(n % 25 = 1, 'draft', 'publish'), CONCAT('post-', n), IF(n % 3 = 0, 'attachment', 'post'), 0
  FROM numbers WHERE n <= {post};

CREATE TABLE post_meta (
  id BIGINT UNSIGNED PRIMARY KEY AUTO_INCREMENT, post BIGINT UNSIGNED NOT NULL, name VARCHAR(255), value LONGTEXT,
  KEY (post), KEY (name(191)));
INSERT INTO post_meta
  SELECT 4 * (p.n - 1) + k.n + 1, p.n, ELT(1 + k.n, '_edit_lock', '_thumbnail', 'views', 'color'), p.n * 31 % 997
  FROM numbers p, hundred k WHERE p.n <= {post} AND k.n < 4;

CREATE TABLE terms (
  id BIGINT UNSIGNED PRIMARY KEY, name VARCHAR(200) NOT NULL, taxonomy VARCHAR(32) NOT NULL, count BIGINT NOT NULL,
  KEY (name(191)), KEY (taxonomy));
INSERT INTO terms SELECT n, CONCAT('Term ', n), IF(n % 20 = 0, 'category', 'tag'), 0 FROM numbers WHERE n <= {term};

CREATE TABLE post_terms (post BIGINT UNSIGNED, term BIGINT UNSIGNED, PRIMARY KEY (post, term), KEY (term));
INSERT INTO post_terms
  SELECT p.n, 1 + (p.n * 7 + k.n) % {term} FROM numbers p, hundred k WHERE p.n <= {post} AND k.n < 3;

CREATE TABLE comments (
  id BIGINT UNSIGNED PRIMARY KEY AUTO_INCREMENT, post BIGINT UNSIGNED NOT NULL, email VARCHAR(100) NOT NULL,
  date DATETIME NOT NULL, content TEXT NOT NULL, approved VARCHAR(20) NOT NULL,
  KEY (post), KEY (approved, date), KEY (date), KEY (email(10)));
INSERT INTO comments
  SELECT n, 1 + n * n % {post}, CONCAT(n % 5000, '@example.org'), '2020-01-01' + INTERVAL n HOUR, SHA2(n, 224),
    IF(n % 50 = 0, '0', '1')
  FROM numbers WHERE n <= {post};

-- A monitoring system: time series, batches, and configuration with cascading foreign keys.

CREATE TABLE hosts (id BIGINT UNSIGNED PRIMARY KEY, name VARCHAR(128) NOT NULL, status INT NOT NULL, KEY (name));
INSERT INTO hosts SELECT n, CONCAT('host-', n), n % 10 = 0 FROM numbers WHERE n <= {host};

CREATE TABLE items (
  id BIGINT UNSIGNED PRIMARY KEY, host BIGINT UNSIGNED NOT NULL, name VARCHAR(255) NOT NULL, status INT NOT NULL,
  error VARCHAR(2048) NOT NULL DEFAULT '', KEY (host, name), KEY (status),
  FOREIGN KEY (host) REFERENCES hosts (id) ON DELETE CASCADE);
INSERT INTO items (id, host, name, status)
  SELECT n, 1 + n % {host}, CONCAT('metric.', n DIV {host}), n % 13 = 0 FROM numbers WHERE n <= {item};

CREATE TABLE item_tags (
  id BIGINT UNSIGNED PRIMARY KEY, item BIGINT UNSIGNED NOT NULL, tag VARCHAR(255) NOT NULL,
  value VARCHAR(255) NOT NULL, KEY (item), FOREIGN KEY (item) REFERENCES items (id) ON DELETE CASCADE);
INSERT INTO item_tags
  SELECT n, (n + 1) DIV 2, IF(n % 2, 'component', 'scope'), CONCAT('v', n % 14) FROM numbers WHERE n <= 2 * {item};

CREATE TABLE history (
  item BIGINT UNSIGNED, clock INT, ns INT, value DOUBLE NOT NULL, PRIMARY KEY (item, clock, ns));
INSERT INTO history
  SELECT i.n, 1000 + 60 * t.n, 0, (i.n + t.n) % 64 FROM numbers i, hundred t WHERE i.n <= {item} AND t.n < 12;

CREATE TABLE ids (name VARCHAR(64), field VARCHAR(64), next BIGINT UNSIGNED NOT NULL, PRIMARY KEY (name, field));
INSERT INTO ids SELECT CONCAT('table_', n), 'id', 1 FROM hundred;

-- A workflow scheduler: an ORM, composite string keys, state columns and a queue.

CREATE TABLE runs (
  id INT PRIMARY KEY, flow VARCHAR(100) NOT NULL, name VARCHAR(100) NOT NULL, state VARCHAR(50) NOT NULL,
  started TIMESTAMP(6) NULL, UNIQUE KEY (flow, name), KEY (state));
INSERT INTO runs
  SELECT n, CONCAT('flow_', n % 10), CONCAT('run_', n), IF(n % 100 = 0, 'running', 'success'),
    '2024-01-01' + INTERVAL n MINUTE
  FROM numbers WHERE n <= {run};

CREATE TABLE tasks (
  flow VARCHAR(100), run VARCHAR(100), name VARCHAR(100), state VARCHAR(20), priority INT NOT NULL,
  attempts INT NOT NULL DEFAULT 0, pool VARCHAR(100) NOT NULL, config BLOB, PRIMARY KEY (flow, run, name),
  KEY (state), KEY (flow, state), KEY (pool, state, priority),
  FOREIGN KEY (flow, run) REFERENCES runs (flow, name) ON DELETE CASCADE);
INSERT INTO tasks (flow, run, name, state, priority, pool, config)
  SELECT r.flow, r.name, CONCAT('task_', t.n), IF(r.state = 'running', ELT(1 + t.n % 3, 'scheduled', 'queued', 'running'),
    'success'), 10 * r.id + t.n, CONCAT('pool_', t.n % 2), REPEAT('c', 100)
  FROM runs r, hundred t WHERE t.n < 10;

CREATE TABLE log (
  id INT PRIMARY KEY AUTO_INCREMENT, at TIMESTAMP(6) NULL, flow VARCHAR(100), event VARCHAR(60), extra TEXT,
  KEY (flow), KEY (at), KEY (event));

-- Most of the queue's messages have already been consumed.
CREATE TABLE queue (id INT PRIMARY KEY AUTO_INCREMENT, visible TINYINT NOT NULL, payload TEXT, KEY (visible));
INSERT INTO queue SELECT n, 1, SHA2(n, 224) FROM numbers WHERE n <= 4 * {run};
DELETE FROM queue WHERE id <= 4 * {run} - 100;

ANALYZE TABLE options, posts, post_meta, terms, post_terms, comments, hosts, items, item_tags, history, runs, tasks;
