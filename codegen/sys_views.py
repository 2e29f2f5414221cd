"""The queries of Rutile's `sys` views, for system_schema.py.

An entry gives the expressions of the columns that Rutile has data for, and the rest of the query. It serves both forms
of a view: the one without `x$` formats times and sizes, and shortens statements. The other columns are NULL, or 0 if
they cannot be NULL. A view without an entry is empty.
"""
import re

STATEMENT_CHARS_MAX = 64
# The columns that are shortened. Those of `innodb_lock_waits` are not.
STATEMENT_COLUMNS = {"query", "current_statement", "last_statement", "waiting_query"}
PS = "performance_schema"
VIEWS = {}


def view(name, rest, /, **columns):
    """Defines a view. With `all=ALIAS`, a column without an expression is that table's column of the same name."""
    VIEWS[name] = (columns, " ".join(rest.split()))


def per_execution(total):
    return f"{total} / s.COUNT_STAR"


# Sessions

RUNNING = "s.END_EVENT_ID IS NULL"
for name in ["processlist", "session"]:
    view(name, f"""
        FROM {PS}.threads t
        LEFT JOIN {PS}.events_statements_current s ON s.THREAD_ID = t.THREAD_ID
        LEFT JOIN {PS}.events_transactions_current x ON x.THREAD_ID = t.THREAD_ID
        LEFT JOIN (
            SELECT PROCESSLIST_ID AS id, MAX(IF(ATTR_NAME = '_pid', ATTR_VALUE, NULL)) AS pid,
                MAX(IF(ATTR_NAME = 'program_name', ATTR_VALUE, NULL)) AS program
            FROM {PS}.session_connect_attrs GROUP BY 1) a ON a.id = t.PROCESSLIST_ID
        ORDER BY t.PROCESSLIST_TIME DESC""",
        thd_id="t.THREAD_ID", conn_id="t.PROCESSLIST_ID", user="CONCAT(t.PROCESSLIST_USER, '@', t.PROCESSLIST_HOST)",
        db="t.PROCESSLIST_DB", command="t.PROCESSLIST_COMMAND", state="t.PROCESSLIST_STATE", time="t.PROCESSLIST_TIME",
        current_statement="t.PROCESSLIST_INFO", execution_engine="t.EXECUTION_ENGINE",
        statement_latency=f"IF({RUNNING}, s.TIMER_WAIT, NULL)", rows_examined="s.ROWS_EXAMINED", rows_sent="s.ROWS_SENT",
        rows_affected="s.ROWS_AFFECTED", tmp_tables="s.CREATED_TMP_TABLES", tmp_disk_tables="s.CREATED_TMP_DISK_TABLES",
        full_scan="IF(s.NO_INDEX_USED, 'YES', 'NO')", last_statement=f"IF({RUNNING}, NULL, s.SQL_TEXT)",
        last_statement_latency=f"IF({RUNNING}, NULL, s.TIMER_WAIT)", current_memory="t.TOTAL_MEMORY",
        trx_latency="x.TIMER_WAIT", trx_state="x.STATE", trx_autocommit="x.AUTOCOMMIT", pid="a.pid",
        program_name="a.program")

status = lambda name: f"MAX(IF(s.VARIABLE_NAME = '{name}', s.VARIABLE_VALUE, NULL))"
view("session_ssl_status", f"FROM {PS}.status_by_thread s GROUP BY s.THREAD_ID",
     thread_id="s.THREAD_ID", ssl_version=status("Ssl_version"), ssl_cipher=status("Ssl_cipher"),
     ssl_sessions_reused=status("Ssl_sessions_reused"))

# Users and hosts

MEMORY = dict(current_count_used="m.CURRENT_COUNT_USED", current_allocated="m.CURRENT_NUMBER_OF_BYTES_USED",
              current_avg_alloc="m.CURRENT_NUMBER_OF_BYTES_USED / m.CURRENT_COUNT_USED",
              current_max_alloc="m.CURRENT_NUMBER_OF_BYTES_USED")
BY_MEMORY = "ORDER BY m.CURRENT_NUMBER_OF_BYTES_USED DESC"
STATEMENT_SUMS = dict(total="s.COUNT_STAR", total_latency="s.SUM_TIMER_WAIT", lock_latency="s.SUM_LOCK_TIME",
                      cpu_latency="s.SUM_CPU_TIME", rows_sent="s.SUM_ROWS_SENT", rows_examined="s.SUM_ROWS_EXAMINED",
                      rows_affected="s.SUM_ROWS_AFFECTED", full_scans="s.SUM_NO_INDEX_USED")
for key, other in [("user", "host"), ("host", "user")]:
    statements = f"{PS}.events_statements_summary_by_{key}_by_event_name"
    memory = f"{PS}.memory_summary_by_{key}_by_event_name"
    view(f"{key}_summary", f"""
        FROM (SELECT {key} AS id, SUM(CURRENT_CONNECTIONS) AS connected, SUM(TOTAL_CONNECTIONS) AS total,
                COUNT({other}) AS others
            FROM {PS}.accounts GROUP BY 1) a
        LEFT JOIN (SELECT {key} AS id, SUM(COUNT_STAR) AS total, SUM(SUM_TIMER_WAIT) AS picos,
                SUM(SUM_NO_INDEX_USED) AS scans
            FROM {statements} GROUP BY 1) s ON s.id <=> a.id
        LEFT JOIN {memory} m ON m.{key} <=> a.id
        ORDER BY s.picos DESC""",
        **{key: "a.id", f"unique_{other}s": "a.others"}, statements="IFNULL(s.total, 0)",
        statement_latency="IFNULL(s.picos, 0)", statement_avg_latency="IFNULL(s.picos / s.total, 0)",
        table_scans="IFNULL(s.scans, 0)", file_ios="0", file_io_latency="0", current_connections="a.connected",
        total_connections="a.total", current_memory="IFNULL(m.CURRENT_NUMBER_OF_BYTES_USED, 0)",
        total_memory_allocated="0")
    view(f"{key}_summary_by_statement_latency", f"FROM {statements} s GROUP BY s.{key} ORDER BY SUM(s.SUM_TIMER_WAIT) DESC",
         **{key: f"s.{key}"}, **{column: f"SUM({value})" for column, value in STATEMENT_SUMS.items()},
         max_latency="MAX(s.MAX_TIMER_WAIT)")
    view(f"{key}_summary_by_statement_type", f"FROM {statements} s ORDER BY s.{key}, s.SUM_TIMER_WAIT DESC",
         **{key: f"s.{key}"}, **STATEMENT_SUMS, statement="SUBSTRING_INDEX(s.EVENT_NAME, '/', -1)",
         max_latency="s.MAX_TIMER_WAIT")
    view(f"memory_by_{key}_by_current_bytes", f"FROM {memory} m {BY_MEMORY}", **{key: f"m.{key}"}, **MEMORY)

view("memory_by_thread_by_current_bytes",
     f"FROM {PS}.memory_summary_by_thread_by_event_name m JOIN {PS}.threads t ON t.THREAD_ID = m.THREAD_ID {BY_MEMORY}",
     thread_id="m.THREAD_ID", user="CONCAT(t.PROCESSLIST_USER, '@', t.PROCESSLIST_HOST)", **MEMORY)
view("memory_global_by_current_bytes", f"FROM {PS}.memory_summary_global_by_event_name m {BY_MEMORY}",
     event_name="m.EVENT_NAME", current_count=MEMORY["current_count_used"], current_alloc=MEMORY["current_allocated"],
     current_avg_alloc=MEMORY["current_avg_alloc"], high_alloc="0", high_avg_alloc="0")
view("memory_global_total", f"FROM {PS}.memory_summary_global_by_event_name m",
     total_allocated="SUM(m.CURRENT_NUMBER_OF_BYTES_USED)")

# Statements

DIGESTS = f"{PS}.events_statements_summary_by_digest"
DIGEST = dict(
    query="s.DIGEST_TEXT", db="s.SCHEMA_NAME", digest="s.DIGEST", first_seen="s.FIRST_SEEN", last_seen="s.LAST_SEEN",
    exec_count="s.COUNT_STAR", full_scan="IF(s.SUM_NO_INDEX_USED, '*', '')",
    err_count="s.SUM_ERRORS", errors="s.SUM_ERRORS", error_pct=per_execution("100 * s.SUM_ERRORS"),
    warn_count="s.SUM_WARNINGS", warnings="s.SUM_WARNINGS", warning_pct=per_execution("100 * s.SUM_WARNINGS"),
    total_latency="s.SUM_TIMER_WAIT", max_latency="s.MAX_TIMER_WAIT", avg_latency="s.AVG_TIMER_WAIT",
    lock_latency="s.SUM_LOCK_TIME", cpu_latency="s.SUM_CPU_TIME",
    rows_sent="s.SUM_ROWS_SENT", rows_sent_avg=per_execution("s.SUM_ROWS_SENT"),
    rows_examined="s.SUM_ROWS_EXAMINED", rows_examined_avg=per_execution("s.SUM_ROWS_EXAMINED"),
    rows_affected="s.SUM_ROWS_AFFECTED", rows_affected_avg=per_execution("s.SUM_ROWS_AFFECTED"),
    tmp_tables="s.SUM_CREATED_TMP_TABLES", memory_tmp_tables="s.SUM_CREATED_TMP_TABLES",
    avg_tmp_tables_per_query=per_execution("s.SUM_CREATED_TMP_TABLES"),
    rows_sorted="s.SUM_SORT_ROWS", avg_rows_sorted=per_execution("s.SUM_SORT_ROWS"),
    no_index_used_count="s.SUM_NO_INDEX_USED", no_index_used_pct=per_execution("100 * s.SUM_NO_INDEX_USED"),
    max_controlled_memory="s.MAX_CONTROLLED_MEMORY", max_total_memory="s.MAX_TOTAL_MEMORY")
for name, rest in {
    "statement_analysis": "ORDER BY s.SUM_TIMER_WAIT DESC",
    "statements_with_errors_or_warnings":
        "WHERE s.SUM_ERRORS + s.SUM_WARNINGS > 0 ORDER BY s.SUM_ERRORS DESC, s.SUM_WARNINGS DESC",
    "statements_with_full_table_scans":
        f"WHERE s.SUM_NO_INDEX_USED > 0 AND s.DIGEST_TEXT NOT LIKE 'SHOW%' "
        f"ORDER BY {DIGEST['no_index_used_pct']} DESC, s.SUM_TIMER_WAIT DESC",
    "statements_with_sorting": "WHERE s.SUM_SORT_ROWS > 0 ORDER BY s.SUM_TIMER_WAIT DESC",
    "statements_with_temp_tables": "WHERE s.SUM_CREATED_TMP_TABLES > 0 ORDER BY s.SUM_CREATED_TMP_TABLES DESC",
}.items():
    view(name, f"FROM {DIGESTS} s {rest}", **DIGEST)

MICROS = "ROUND(s.AVG_TIMER_WAIT / 1000000)"
RANKED = f"(SELECT s.*, {MICROS} AS micros, CUME_DIST() OVER (ORDER BY {MICROS}) AS share FROM {DIGESTS} s) s"
view("statements_with_runtimes_in_95th_percentile", f"FROM {RANKED} WHERE s.share > 0.95 ORDER BY s.AVG_TIMER_WAIT DESC",
     **DIGEST)
view("ps_digest_95th_percentile_by_avg_us", f"FROM {RANKED} WHERE s.share > 0.95 ORDER BY s.micros LIMIT 1",
     avg_us="s.micros", percentile="s.share")
view("ps_digest_avg_latency_distribution", f"FROM (SELECT {MICROS} AS micros FROM {DIGESTS} s) s GROUP BY s.micros",
     cnt="COUNT(*)", avg_us="s.micros")

# Locks

view("innodb_lock_waits", f"FROM {PS}.rutile_lock_waits w", all="w")
view("schema_table_lock_waits", f"""
    FROM {PS}.metadata_locks wanted
    JOIN {PS}.metadata_locks held ON held.OBJECT_SCHEMA = wanted.OBJECT_SCHEMA AND held.OBJECT_NAME = wanted.OBJECT_NAME
    JOIN {PS}.threads waiting ON waiting.THREAD_ID = wanted.OWNER_THREAD_ID
    LEFT JOIN {PS}.threads blocking ON blocking.THREAD_ID = held.OWNER_THREAD_ID
    WHERE wanted.LOCK_STATUS = 'PENDING' AND held.LOCK_STATUS = 'GRANTED'
        AND NOT (held.OWNER_THREAD_ID <=> wanted.OWNER_THREAD_ID)""",
    object_schema="held.OBJECT_SCHEMA", object_name="held.OBJECT_NAME", waiting_query="waiting.PROCESSLIST_INFO",
    waiting_query_secs="waiting.PROCESSLIST_TIME", sql_kill_blocking_query="CONCAT('KILL QUERY ', blocking.PROCESSLIST_ID)",
    sql_kill_blocking_connection="CONCAT('KILL ', blocking.PROCESSLIST_ID)",
    **{f"{side}_{column}": value for side, lock in [("waiting", "wanted"), ("blocking", "held")] for column, value in {
        "thread_id": f"{side}.THREAD_ID", "pid": f"{side}.PROCESSLIST_ID",
        "account": f"CONCAT({side}.PROCESSLIST_USER, '@', {side}.PROCESSLIST_HOST)",
        "lock_type": f"{lock}.LOCK_TYPE", "lock_duration": f"{lock}.LOCK_DURATION"}.items()})

# Tables and indexes

BY_INDEX = f"{PS}.table_io_waits_summary_by_index_usage"
TABLE_IO = dict(
    table_schema="i.OBJECT_SCHEMA", object_schema="i.OBJECT_SCHEMA", table_name="i.OBJECT_NAME",
    object_name="i.OBJECT_NAME", index_name="i.INDEX_NAME", total_latency="i.SUM_TIMER_WAIT", latency="i.SUM_TIMER_WAIT",
    rows_fetched="i.COUNT_FETCH", rows_selected="i.COUNT_FETCH", rows_full_scanned="i.COUNT_FETCH",
    fetch_latency="i.SUM_TIMER_FETCH", select_latency="i.SUM_TIMER_FETCH",
    rows_inserted="i.COUNT_INSERT", insert_latency="i.SUM_TIMER_INSERT", rows_updated="i.COUNT_UPDATE",
    update_latency="i.SUM_TIMER_UPDATE", rows_deleted="i.COUNT_DELETE", delete_latency="i.SUM_TIMER_DELETE")
for name in ["schema_table_statistics", "schema_table_statistics_with_buffer"]:
    view(name, f"FROM {PS}.table_io_waits_summary_by_table i ORDER BY i.COUNT_STAR DESC", **TABLE_IO)
view("schema_index_statistics", f"FROM {BY_INDEX} i WHERE i.INDEX_NAME IS NOT NULL ORDER BY i.COUNT_STAR DESC", **TABLE_IO)
view("schema_tables_with_full_table_scans",
     f"FROM {BY_INDEX} i WHERE i.INDEX_NAME IS NULL AND i.COUNT_FETCH > 0 ORDER BY i.COUNT_FETCH DESC", **TABLE_IO)
view("schema_unused_indexes", f"""
    FROM {BY_INDEX} i JOIN information_schema.STATISTICS k
        ON k.TABLE_SCHEMA = i.OBJECT_SCHEMA AND k.TABLE_NAME = i.OBJECT_NAME AND k.INDEX_NAME = i.INDEX_NAME
    WHERE i.COUNT_STAR = 0 AND k.NON_UNIQUE = 1 AND k.SEQ_IN_INDEX = 1 ORDER BY 1, 2, 3""", **TABLE_IO)

view("schema_flattened_keys", """
    FROM information_schema.STATISTICS k WHERE k.INDEX_TYPE = 'BTREE' GROUP BY k.TABLE_SCHEMA, k.TABLE_NAME, k.INDEX_NAME""",
    all="k", non_unique="MAX(k.NON_UNIQUE)", subpart_exists="COUNT(k.SUB_PART) > 0",
    index_columns="GROUP_CONCAT(k.COLUMN_NAME ORDER BY k.SEQ_IN_INDEX)")
starts_with = lambda long, short: f"INSTR({long}.index_columns, CONCAT({short}.index_columns, ',')) = 1"
rank = lambda key: f"({key}.non_unique, {key}.index_name <> 'PRIMARY', {key}.index_name)"
# Of two indexes on the same columns, the one with the lower rank stays.
view("schema_redundant_indexes", f"""
    FROM sys.`x$schema_flattened_keys` redundant
    JOIN sys.`x$schema_flattened_keys` dominant USING (table_schema, table_name)
    WHERE CASE
        WHEN redundant.index_columns = dominant.index_columns THEN {rank("redundant")} > {rank("dominant")}
        WHEN {starts_with("dominant", "redundant")} THEN redundant.non_unique
        WHEN {starts_with("redundant", "dominant")} THEN NOT dominant.non_unique END""",
    all="redundant", subpart_exists="redundant.subpart_exists OR dominant.subpart_exists",
    sql_drop_index="CONCAT('ALTER TABLE `', redundant.table_schema, '`.`', redundant.table_name, '` DROP INDEX `', "
                   "redundant.index_name, '`')",
    **{f"{key}_index_{column}": f"{key}.{source}" for key in ["redundant", "dominant"]
       for column, source in [("name", "index_name"), ("columns", "index_columns"), ("non_unique", "non_unique")]})

SIGNED = "(INSTR(c.COLUMN_TYPE, 'unsigned') = 0)"
BITS = "CASE c.DATA_TYPE WHEN 'tinyint' THEN 8 WHEN 'smallint' THEN 16 WHEN 'mediumint' THEN 24 WHEN 'int' THEN 32 " \
       "WHEN 'bigint' THEN 64 END"
view("schema_auto_increment_columns", f"""
    FROM (SELECT c.TABLE_SCHEMA, c.TABLE_NAME, c.COLUMN_NAME, c.DATA_TYPE, c.COLUMN_TYPE, t.AUTO_INCREMENT,
            {SIGNED} AS is_signed, ~0 >> (64 - {BITS} + {SIGNED}) AS max_value
        FROM information_schema.COLUMNS c JOIN information_schema.TABLES t USING (TABLE_SCHEMA, TABLE_NAME)
        WHERE c.EXTRA = 'auto_increment' AND t.TABLE_TYPE = 'BASE TABLE') a
    ORDER BY a.AUTO_INCREMENT / a.max_value DESC, a.max_value""",
    all="a", is_unsigned="NOT a.is_signed", auto_increment_ratio="a.AUTO_INCREMENT / a.max_value")

objects = " UNION ALL ".join(f"SELECT {database} AS db, {kind} AS kind FROM information_schema.{table}" for table, database, kind in [
    ("TABLES", "TABLE_SCHEMA", "TABLE_TYPE"), ("STATISTICS", "TABLE_SCHEMA", "CONCAT('INDEX (', INDEX_TYPE, ')')"),
    ("ROUTINES", "ROUTINE_SCHEMA", "ROUTINE_TYPE"), ("TRIGGERS", "TRIGGER_SCHEMA", "'TRIGGER'"),
    ("EVENTS", "EVENT_SCHEMA", "'EVENT'")])
view("schema_object_overview", f"FROM ({objects}) o GROUP BY o.db, o.kind ORDER BY o.db, o.kind",
     db="o.db", object_type="o.kind", count="COUNT(*)")

# The server

view("metrics", f"""
    FROM (SELECT VARIABLE_NAME AS name, VARIABLE_VALUE AS amount, 'Global Status' AS kind FROM {PS}.global_status
        UNION ALL SELECT NAME, `COUNT`, CONCAT('InnoDB Metrics - ', SUBSYSTEM) FROM information_schema.INNODB_METRICS) m
    ORDER BY m.kind, m.name""",
    Variable_name="LOWER(m.name)", Variable_value="m.amount", Type="m.kind", Enabled="'YES'")
view("sys_config", "", variable="'statement_truncate_len'", value=f"'{STATEMENT_CHARS_MAX}'")
view("version", "", sys_version="'2.1.2'", mysql_version="VERSION()")


def cast(expression, column_type):
    target = next(target for pattern, target in [
        (r"decimal", column_type.removesuffix(" unsigned").upper()), (r"\w*int unsigned", "UNSIGNED"), (r"\w*int", "SIGNED"),
        (r"timestamp|datetime", "DATETIME"), (r"time", "TIME"), (r"", "CHAR")] if re.match(pattern, column_type))
    return f"CAST({expression} AS {target})"


def query(name, tables):
    """Returns the query of a view. `tables` has the columns of all views."""
    columns, rest = VIEWS.get(name.removeprefix("x$"), (None, "FROM DUAL WHERE FALSE"))
    raw_types = {column: column_type for column, column_type, *_ in tables.get("x$" + name, [])}
    items = []
    for column, column_type, is_nullable, _ in tables[name]:
        value = columns and columns.get(column, f"{columns['all']}.{column}" if "all" in columns else None)
        if value is None:
            value = cast("NULL" if is_nullable or not columns else "0", column_type)
        elif column_type.startswith("varchar") and re.match("bigint|decimal", raw_types.get(column, "")):
            value = f"{'FORMAT_PICO_TIME' if 'latency' in column else 'FORMAT_BYTES'}({value})"
        elif column in STATEMENT_COLUMNS and raw_types and "all" not in columns:
            half = STATEMENT_CHARS_MAX // 2 - 2
            ends = f"CONCAT(LEFT({value}, {half}), ' ... ', RIGHT({value}, {half}))"
            value = f"IF(CHAR_LENGTH({value}) > {STATEMENT_CHARS_MAX}, {ends}, {value})"
        elif column_type.startswith("decimal"):
            value = cast(value, column_type)
        items.append(f"{value} AS `{column}`")
    return f"SELECT {', '.join(items)} {rest}".rstrip()
