//! Definitions of all system variables: name, scopes, type and default. Names and defaults are MySQL's unless
//! a comment says otherwise, or the variable has a description.

use std::sync::LazyLock;

use ahash::AHashMap;
use rutile_planner::context::FastPaths;

/// The scopes in which a variable exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scopes {
    /// One value for the server.
    Global,
    /// One value per session, with no global value.
    Session,
    /// A global value that is copied into each new session.
    Both,
}

/// The type of a variable.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum VariableKind {
    /// ON or OFF.
    Bool,
    /// An integer within bounds. Values outside them are clamped, with a warning.
    UInt(u64, u64),
    /// A floating point number within bounds.
    Double(f64, f64),
    /// One of these words, or its index.
    Enum(&'static [&'static str]),
    /// Any text.
    Text,
    /// Like `Text`, but may be NULL.
    TextOrNull,
    /// A non-empty subset of these words, or its bit mask.
    Set(&'static [&'static str]),
    /// Switches in the form `a=on,b=off`. SET changes only those that it names.
    Flags,
    /// A character set's name.
    Charset,
    /// Like `Charset`, but may be NULL.
    CharsetOrNull,
    /// A collation's name.
    Collation,
    /// A storage engine's name.
    Engine,
    /// `sql_mode`
    SqlMode,
    /// `lc_time_names`
    Locale,
    /// `time_zone`
    TimeZone,
    /// `system_time_zone`
    SystemZone,
    /// `transaction_isolation`
    Isolation,
    /// ON or OFF, and only the default is supported.
    FixedBool,
    /// Text, and only the default is supported.
    FixedText,
}

/// Default of MySQL's `optimizer_switch`. The value is stored for clients that read it back, but the
/// optimizer ignores it and uses hints instead.
const OPTIMIZER_SWITCH: &str = "index_merge=on,index_merge_union=on,index_merge_sort_union=on,\
    index_merge_intersection=on,engine_condition_pushdown=on,index_condition_pushdown=on,mrr=on,\
    mrr_cost_based=on,block_nested_loop=on,batched_key_access=off,materialization=on,semijoin=on,loosescan=on,\
    firstmatch=on,duplicateweedout=on,subquery_materialization_cost_based=on,use_index_extensions=on,\
    condition_fanout_filter=on,derived_merge=on,use_invisible_indexes=off,skip_scan=on,hash_join=on,\
    subquery_to_derived=off,prefer_ordering_index=on,hypergraph_optimizer=off,derived_condition_pushdown=on,\
    hash_set_operations=on";

/// Listed in MySQL's order, because SET also accepts an index.
const BLOCK_ENCRYPTION_MODES: &[&str] = &[
    "aes-128-ecb",
    "aes-192-ecb",
    "aes-256-ecb",
    "aes-128-cbc",
    "aes-192-cbc",
    "aes-256-cbc",
    "aes-128-cfb1",
    "aes-192-cfb1",
    "aes-256-cfb1",
    "aes-128-cfb8",
    "aes-192-cfb8",
    "aes-256-cfb8",
    "aes-128-cfb128",
    "aes-192-cfb128",
    "aes-256-cfb128",
    "aes-128-ofb",
    "aes-192-ofb",
    "aes-256-ofb",
];

/// One system variable.
#[derive(Debug)]
pub struct Variable {
    /// Lowercase name.
    pub name: &'static str,
    /// Scopes in which the variable exists.
    pub scopes: Scopes,
    /// Type of the variable.
    pub kind: VariableKind,
    /// Default value, formatted as in SHOW VARIABLES.
    pub default: &'static str,
    /// The variable cannot be changed with SET.
    pub read_only: bool,
    /// The meaning and unit of a variable that MySQL lacks, for `docs/reference/variables.md`. It is Markdown,
    /// with links relative to that page. Empty for MySQL's variables.
    pub description: &'static str,
}

impl Variable {
    const fn described(self, description: &'static str) -> Variable {
        Variable { description, ..self }
    }

    /// Returns whether each server has its own global value, because it is a path or a memory size. Addresses
    /// are read-only.
    pub fn is_per_node(&self) -> bool {
        const SUFFIXES: [&str; 6] =
            ["_file", "_tmpdir", "_buffer_size", "_mem_size", "_block_size", "_prealloc_size"];
        const NAMES: [&str; 8] = [
            "binlog_cache_size",
            "binlog_stmt_cache_size",
            "max_heap_table_size",
            "mhnsw_max_cache_size",
            "rutile_mem_quota_query",
            "temptable_max_mmap",
            "temptable_max_ram",
            "tmp_table_size",
        ];
        SUFFIXES.iter().any(|suffix| self.name.ends_with(suffix)) || NAMES.contains(&self.name)
    }
}

const fn both(name: &'static str, kind: VariableKind, default: &'static str) -> Variable {
    Variable { name, scopes: Scopes::Both, kind, default, read_only: false, description: "" }
}

const fn global(name: &'static str, kind: VariableKind, default: &'static str) -> Variable {
    Variable { scopes: Scopes::Global, ..both(name, kind, default) }
}

const fn session(name: &'static str, kind: VariableKind, default: &'static str) -> Variable {
    Variable { scopes: Scopes::Session, ..both(name, kind, default) }
}

/// Defines a read-only global variable.
const fn fixed(name: &'static str, kind: VariableKind, default: &'static str) -> Variable {
    Variable { read_only: true, ..global(name, kind, default) }
}

/// Defines a read-only session variable.
const fn reported(name: &'static str, kind: VariableKind, default: &'static str) -> Variable {
    Variable { read_only: true, ..session(name, kind, default) }
}

use VariableKind::{
    Bool, Charset, CharsetOrNull, Collation, Double, Engine, Enum, FixedBool, FixedText, Flags, Isolation,
    Locale, Set, SqlMode, SystemZone, Text, TextOrNull, TimeZone, UInt,
};

const ANY: VariableKind = UInt(0, u64::MAX);
const YEAR_SECONDS: u64 = 31_536_000;

/// All system variables, in alphabetical order.
pub const VARIABLES: &[Variable] = &[
    global("activate_all_roles_on_login", Bool, "OFF"),
    both("allow_auto_random_explicit_insert", Bool, "ON").described(
        "Whether an `INSERT` may give the value of an [`AUTO_RANDOM`](../guides/hot-spots.md) column.",
    ),
    global("authentication_policy", FixedText, "*,,"),
    both("auto_increment_increment", UInt(1, 65_535), "1"),
    both("auto_increment_offset", UInt(1, 65_535), "1"),
    both("autocommit", Bool, "ON"),
    global("automatic_sp_privileges", Bool, "ON"),
    fixed("back_log", ANY, "1024"),
    fixed("basedir", Text, "/usr/"),
    both("big_tables", Bool, "OFF"),
    fixed("bind_address", Text, "*"),
    global("binlog_cache_size", ANY, "32768"),
    // While the binary log is on, it determines the values of the variables that describe it.
    global("binlog_checksum", FixedText, "CRC32"),
    global("binlog_encryption", FixedBool, "OFF"),
    global("binlog_expire_logs_seconds", UInt(0, 4_294_967_295), "2592000"),
    both("binlog_format", Enum(&["MIXED", "STATEMENT", "ROW"]), "ROW"),
    both("binlog_row_image", Enum(&["MINIMAL", "NOBLOB", "FULL"]), "FULL"),
    // MySQL's default is MINIMAL.
    global("binlog_row_metadata", FixedText, "FULL"),
    both("binlog_row_value_options", FixedText, ""),
    both("binlog_rows_query_log_events", FixedBool, "OFF"),
    global("binlog_stmt_cache_size", ANY, "32768"),
    both("binlog_transaction_compression", FixedBool, "OFF"),
    both("block_encryption_mode", Enum(BLOCK_ENCRYPTION_MODES), "aes-128-ecb"),
    both("bulk_insert_buffer_size", ANY, "8388608"),
    both("character_set_client", Charset, "utf8mb4"),
    both("character_set_connection", Charset, "utf8mb4"),
    both("character_set_database", Charset, "utf8mb4"),
    both("character_set_filesystem", Charset, "binary"),
    both("character_set_results", CharsetOrNull, "utf8mb4"),
    both("character_set_server", Charset, "utf8mb4"),
    fixed("character_set_system", Charset, "utf8mb3"),
    fixed("character_sets_dir", Text, ""),
    fixed("check_proxy_users", Bool, "OFF"),
    both("collation_connection", Collation, "utf8mb4_0900_ai_ci"),
    both("collation_database", Collation, "utf8mb4_0900_ai_ci"),
    both("collation_server", Collation, "utf8mb4_0900_ai_ci"),
    both("completion_type", Enum(&["NO_CHAIN", "CHAIN", "RELEASE"]), "NO_CHAIN"),
    global("concurrent_insert", Enum(&["NEVER", "AUTO", "ALWAYS"]), "AUTO"),
    global("connect_timeout", UInt(2, YEAR_SECONDS), "10"),
    both("cte_max_recursion_depth", UInt(0, 4_294_967_295), "1000"),
    fixed("datadir", Text, ""),
    both("default_collation_for_utf8mb4", Collation, "utf8mb4_0900_ai_ci"),
    global("default_password_lifetime", UInt(0, 65_535), "0"),
    both("default_storage_engine", Engine, "InnoDB"),
    both("default_table_encryption", FixedBool, "OFF"),
    both("default_tmp_storage_engine", Engine, "InnoDB"),
    both("default_week_format", UInt(0, 7), "0"),
    global("delay_key_write", Enum(&["OFF", "ON", "ALL"]), "ON"),
    global("delayed_insert_limit", UInt(1, u64::MAX), "100"),
    global("delayed_insert_timeout", UInt(1, YEAR_SECONDS), "300"),
    global("delayed_queue_size", UInt(1, u64::MAX), "1000"),
    fixed("disabled_storage_engines", Text, ""),
    fixed("disconnect_on_expired_password", Bool, "ON"),
    both("div_precision_increment", UInt(0, 30), "4"),
    both("end_markers_in_json", Bool, "OFF"),
    global("enforce_gtid_consistency", Enum(&["OFF", "ON", "WARN"]), "OFF"),
    both("eq_range_index_dive_limit", UInt(0, 4_294_967_295), "200"),
    session("error_count", UInt(0, 65_535), "0"),
    global("event_scheduler", Enum(&["OFF", "ON"]), "ON"),
    // ROW and BRIEF are Rutile's formats, with one row per operator.
    both(
        "explain_format",
        Enum(&["TRADITIONAL", "TREE", "JSON", "TRADITIONAL_STRICT", "ROW", "BRIEF"]),
        "TRADITIONAL",
    ),
    // Matches the advertised MySQL version, as tools expect.
    both("explain_json_format_version", UInt(1, 2), "1"),
    both("explicit_defaults_for_timestamp", Bool, "ON"),
    session("external_user", Text, ""),
    global("flush", Bool, "OFF"),
    global("flush_time", UInt(0, YEAR_SECONDS), "0"),
    both("foreign_key_checks", Bool, "ON"),
    global("ft_boolean_syntax", Text, "+ -><()~*:\"\"&|"),
    fixed("ft_max_word_len", ANY, "84"),
    fixed("ft_min_word_len", ANY, "4"),
    fixed("ft_query_expansion_limit", ANY, "20"),
    fixed("ft_stopword_file", Text, "(built-in)"),
    global("general_log", Bool, "OFF"),
    global("general_log_file", Text, ""),
    both("generated_random_password_length", UInt(5, 255), "20"),
    both("group_concat_max_len", UInt(4, u64::MAX), "1024"),
    fixed("gtid_executed", Text, ""),
    global("gtid_mode", Enum(&["OFF", "OFF_PERMISSIVE", "ON_PERMISSIVE", "ON"]), "OFF"),
    session("gtid_next", FixedText, "AUTOMATIC"),
    fixed("gtid_owned", Text, ""),
    // The value set by a dump is stored but has no effect.
    global("gtid_purged", Text, ""),
    fixed("have_compress", Text, "YES"),
    fixed("have_dynamic_loading", Text, "NO"),
    fixed("have_geometry", Text, "YES"),
    fixed("have_openssl", Text, "YES"),
    fixed("have_profiling", Text, "NO"),
    fixed("have_query_cache", Text, "NO"),
    fixed("have_rtree_keys", Text, "YES"),
    fixed("have_ssl", Text, "YES"),
    fixed("have_statement_timeout", Text, "YES"),
    fixed("have_symlink", Text, "DISABLED"),
    both("histogram_generation_max_mem_size", UInt(1_000_000, u64::MAX), "20000000"),
    global("host_cache_size", UInt(0, 65_536), "279"),
    fixed("hostname", Text, "localhost"),
    session("identity", ANY, "0"),
    session("immediate_server_version", UInt(0, 999_999), "999999"),
    both("information_schema_stats_expiry", UInt(0, YEAR_SECONDS), "86400"),
    global("init_connect", Text, ""),
    fixed("init_file", Text, ""),
    global("innodb_adaptive_hash_index", Bool, "OFF"),
    fixed("innodb_autoinc_lock_mode", ANY, "2"),
    fixed("innodb_buffer_pool_instances", ANY, "1"),
    fixed("innodb_buffer_pool_size", ANY, "134217728"),
    both("innodb_ddl_buffer_size", ANY, "1048576"),
    both("innodb_ddl_threads", UInt(1, 64), "4"),
    global("innodb_deadlock_detect", FixedBool, "ON"),
    global("innodb_default_row_format", Text, "dynamic"),
    global("innodb_fast_shutdown", UInt(0, 2), "1"),
    fixed("innodb_file_per_table", Bool, "ON"),
    fixed("innodb_flush_log_at_trx_commit", ANY, "1"),
    fixed("innodb_force_recovery", ANY, "0"),
    both("innodb_ft_enable_stopword", Bool, "ON"),
    // The token sizes, including `ngram_token_size`, are read-only in MySQL. Here each index keeps its own.
    global("innodb_ft_max_token_size", UInt(10, 84), "84"),
    global("innodb_ft_min_token_size", UInt(0, 16), "3"),
    global("innodb_ft_server_stopword_table", TextOrNull, "NULL"),
    both("innodb_ft_user_stopword_table", TextOrNull, "NULL"),
    global("innodb_io_capacity", ANY, "10000"),
    global("innodb_io_capacity_max", ANY, "20000"),
    both("innodb_lock_wait_timeout", UInt(1, 1_073_741_824), "50"),
    global("innodb_log_buffer_size", ANY, "67108864"),
    // Foreign key actions run in the SQL layer, so the binary log contains their changes.
    fixed("innodb_native_foreign_keys", Bool, "OFF"),
    global("innodb_optimize_fulltext_only", Bool, "OFF"),
    fixed("innodb_page_size", ANY, "16384"),
    both("innodb_parallel_read_threads", UInt(1, 256), "4"),
    fixed("innodb_read_only", Bool, "OFF"),
    global("innodb_redo_log_capacity", ANY, "104857600"),
    fixed("innodb_rollback_on_timeout", Bool, "OFF"),
    fixed("innodb_sort_buffer_size", ANY, "1048576"),
    global("innodb_stats_auto_recalc", Bool, "ON"),
    global("innodb_stats_on_metadata", Bool, "OFF"),
    global("innodb_stats_persistent", Bool, "ON"),
    global("innodb_stats_persistent_sample_pages", UInt(1, u64::MAX), "20"),
    global("innodb_stats_transient_sample_pages", UInt(1, u64::MAX), "8"),
    both("innodb_strict_mode", Bool, "ON"),
    both("innodb_table_locks", Bool, "ON"),
    global("innodb_thread_concurrency", UInt(0, 1000), "0"),
    both("innodb_tmpdir", TextOrNull, "NULL"),
    fixed("innodb_version", Text, "8.4.6"),
    session("insert_id", ANY, "0"),
    both("interactive_timeout", UInt(1, YEAR_SECONDS), "28800"),
    both("internal_tmp_mem_storage_engine", Enum(&["MEMORY", "TempTable"]), "TempTable"),
    both("join_buffer_size", ANY, "262144"),
    both("keep_files_on_create", Bool, "OFF"),
    global("key_buffer_size", ANY, "8388608"),
    fixed("large_files_support", Bool, "ON"),
    session("last_insert_id", ANY, "0"),
    reported("last_plan_from_binding", Bool, "OFF")
        .described("Whether the previous statement used a [plan binding](../guides/tuning.md#plan-bindings)."),
    reported("last_plan_from_cache", Bool, "OFF")
        .described("Whether the plan of the previous statement came from the plan cache."),
    both("lc_messages", Text, "en_US"),
    both("lc_time_names", Locale, "en_US"),
    fixed("license", Text, "Apache-2.0"),
    global("local_infile", Bool, "ON"),
    both("lock_wait_timeout", UInt(1, YEAR_SECONDS), "31536000"),
    fixed("log_bin", Bool, "OFF"),
    fixed("log_bin_basename", Text, ""),
    global("log_bin_trust_function_creators", Bool, "OFF"),
    fixed("log_error", Text, "stderr"),
    global("log_output", Set(&["NONE", "FILE", "TABLE"]), "FILE"),
    global("log_queries_not_using_indexes", Bool, "OFF"),
    fixed("log_replica_updates", Bool, "OFF"),
    fixed("log_slave_updates", Bool, "OFF"),
    global("log_slow_admin_statements", Bool, "OFF"),
    global("log_slow_extra", Bool, "OFF"),
    global("log_throttle_queries_not_using_indexes", ANY, "0"),
    global("log_timestamps", Enum(&["UTC", "SYSTEM"]), "UTC"),
    both("long_query_time", Double(0.0, 31_536_000.0), "10.000000"),
    both("low_priority_updates", Bool, "OFF"),
    fixed("lower_case_file_system", Bool, "OFF"),
    fixed("lower_case_table_names", ANY, "0"),
    global("mandatory_roles", Text, ""),
    both("max_allowed_packet", UInt(1024, 1 << 30), "67108864"),
    global("max_binlog_size", UInt(4096, 1 << 30), "1073741824"),
    global("max_connect_errors", ANY, "100"),
    global("max_connections", UInt(1, 100_000), "4096"),
    both("max_delayed_threads", UInt(0, 16_384), "20"),
    fixed("max_digest_length", ANY, "1024"),
    both("max_error_count", UInt(0, 65_535), "1024"),
    both("max_execution_time", UInt(0, 4_294_967_295), "0"),
    both("max_heap_table_size", ANY, "16777216"),
    both("max_insert_delayed_threads", UInt(0, 16_384), "20"),
    both("max_join_size", ANY, "18446744073709551615"),
    both("max_length_for_sort_data", ANY, "4096"),
    both("max_points_in_geometry", UInt(3, 1_048_576), "65536"),
    global("max_prepared_stmt_count", UInt(0, 4_194_304), "16382"),
    both("max_seeks_for_key", ANY, "18446744073709551615"),
    both("max_sort_length", ANY, "1024"),
    both("max_sp_recursion_depth", UInt(0, 255), "0"),
    both("max_user_connections", UInt(0, 4_294_967_295), "0"),
    global("max_write_lock_count", UInt(1, u64::MAX), "18446744073709551615"),
    // MariaDB's variables for vector indexes. Only `mhnsw_ef_search` has an effect.
    both("mhnsw_default_distance", FixedText, "euclidean"),
    both("mhnsw_default_m", UInt(3, 200), "6"),
    both("mhnsw_ef_search", UInt(1, 10_000), "20").described(
        "The effort of a search in a [vector index](../guides/vector-search.md). A larger value finds more \
         of the nearest rows, and takes longer. The name is MariaDB's.",
    ),
    global("mhnsw_max_cache_size", UInt(1 << 20, u64::MAX), "16777216"),
    both("min_examined_row_limit", ANY, "0"),
    both("myisam_sort_buffer_size", UInt(4096, u64::MAX), "8388608"),
    both("myisam_stats_method", Enum(&["nulls_unequal", "nulls_equal", "nulls_ignored"]), "nulls_unequal"),
    global("myisam_use_mmap", Bool, "OFF"),
    both("net_buffer_length", UInt(1024, 1_048_576), "16384"),
    both("net_read_timeout", UInt(1, YEAR_SECONDS), "30"),
    both("net_retry_count", ANY, "10"),
    both("net_write_timeout", UInt(1, YEAR_SECONDS), "60"),
    global("ngram_token_size", UInt(1, 10), "2"),
    global("offline_mode", Bool, "OFF"),
    both("old_alter_table", Bool, "OFF"),
    fixed("open_files_limit", ANY, "1048576"),
    both("optimizer_max_subgraph_pairs", UInt(1, 2_147_483_647), "100000"),
    both("optimizer_prune_level", UInt(0, 1), "1"),
    both("optimizer_search_depth", UInt(0, 62), "62"),
    both("optimizer_switch", Flags, OPTIMIZER_SWITCH),
    both("optimizer_trace", Flags, "enabled=off,one_line=off"),
    both("optimizer_trace_max_mem_size", ANY, "1048576"),
    session("original_commit_timestamp", UInt(0, 36_028_797_018_963_968), "36028797018963968"),
    session("original_server_version", UInt(0, 999_999), "999999"),
    both("parser_max_mem_size", UInt(10_000_000, u64::MAX), "18446744073709551615"),
    global("partial_revokes", Bool, "OFF"),
    global("password_history", UInt(0, 4_294_967_295), "0"),
    global("password_require_current", Bool, "OFF"),
    global("password_reuse_interval", UInt(0, 4_294_967_295), "0"),
    fixed("performance_schema", Bool, "ON"),
    fixed("pid_file", Text, ""),
    fixed("plugin_dir", Text, ""),
    fixed("port", ANY, "4000"),
    both("preload_buffer_size", ANY, "32768"),
    both("print_identified_with_as_hex", Bool, "OFF"),
    both("profiling", FixedBool, "OFF"),
    both("profiling_history_size", UInt(0, 100), "15"),
    global(
        "protocol_compression_algorithms",
        Set(&["zlib", "zstd", "uncompressed"]),
        "zlib,zstd,uncompressed",
    ),
    fixed("protocol_version", ANY, "10"),
    session("proxy_user", Text, ""),
    session("pseudo_replica_mode", Bool, "OFF"),
    session("pseudo_slave_mode", Bool, "OFF"),
    session("pseudo_thread_id", ANY, "0"),
    both("query_alloc_block_size", ANY, "8192"),
    both("query_prealloc_size", ANY, "8192"),
    session("rand_seed1", ANY, "0"),
    session("rand_seed2", ANY, "0"),
    both("range_alloc_block_size", ANY, "4096"),
    both("range_optimizer_max_mem_size", ANY, "8388608"),
    both("read_buffer_size", ANY, "131072"),
    global("read_only", Bool, "OFF"),
    both("read_rnd_buffer_size", ANY, "262144"),
    global("regexp_stack_limit", ANY, "8000000"),
    global("regexp_time_limit", ANY, "32"),
    session("require_row_format", FixedBool, "OFF"),
    global("require_secure_transport", Bool, "OFF"),
    both("restrict_fk_on_non_standard_key", Bool, "ON"),
    session("resultset_metadata", FixedText, "FULL"),
    global("rutile_auto_analyze", Bool, "ON").described(
        "Whether tables are analyzed in the background when their statistics are outdated.",
    ),
    global("rutile_auto_analyze_min_rows", UInt(1, u64::MAX), "1000").described(
        "The number of rows below which a table is not analyzed automatically.",
    ),
    global("rutile_auto_analyze_ratio", Double(0.0, 100.0), "0.5").described(
        "The fraction of a table's rows that must have changed before it is analyzed again.",
    ),
    global("rutile_binlog", Bool, "OFF").described(
        "Whether the cluster writes a [binary log](../guides/change-data-capture.md).",
    ),
    global("rutile_binlog_max_total_size", ANY, "0").described(
        "The size of the binary log, in bytes, above which its oldest files are purged. 0 means no limit.",
    ),
    both("rutile_coprocessor", Bool, "ON").described(
        "Whether the stores filter, aggregate and sort rows. If it is off, they send all rows to the SQL \
         server.",
    ),
    global("rutile_cutover", Text, "").described(
        "The record of [`rutile migrate cutover`](../guides/migrating-from-mysql.md), as JSON. The server \
         only stores it.",
    ),
    global("rutile_database_definitions_max_bytes", ANY, "0").described(
        "The memory, in bytes, that the [definitions](../operating/sizing.md#limits-on-definitions) of one \
         database may take. 0 means a quarter of the limit for all databases.",
    ),
    global("rutile_definitions_max_bytes", ANY, "0").described(
        "The memory, in bytes, that the [definitions](../operating/sizing.md#limits-on-definitions) of all \
         databases may take. 0 means a quarter of the smallest `memory-limit` among the SQL servers.",
    ),
    both("rutile_executor_concurrency", UInt(0, 256), "0").described(
        "The number of cores that a [large join or aggregation](../guides/tuning.md#parallel-queries) keeps \
         busy in the SQL server. 0 means all cores, and 1 turns parallel execution off.",
    ),
    session("rutile_fast_paths", Flags, FastPaths::DEFAULT).described(
        "Switches that turn [fast paths](../internals/testing.md#fast-paths) off, so that tests can compare \
         them with the general paths. It is set like `optimizer_switch`.",
    ),
    global("rutile_history_retention", UInt(1, YEAR_SECONDS), "3600").described(
        "The time, in seconds, for which [old row versions](../guides/undo.md#the-retention-of-history) \
         stay readable. The configuration key `gc-life-time` sets the default.",
    ),
    both("rutile_idle_transaction_timeout", UInt(0, YEAR_SECONDS), "3600").described(
        "The time, in seconds, after which an idle transaction is rolled back and its connection closed, \
         because it holds back [garbage collection](../guides/tuning.md#garbage-collection). 0 means no \
         limit.",
    ),
    both("rutile_keep_plans", Bool, "ON").described(
        "Whether a `SELECT` [keeps its plan](../guides/tuning.md#plan-baselines) after the statistics \
         change, until the new plan has proved faster.",
    ),
    both("rutile_local_monitoring", Bool, "OFF").described(
        "Whether the process list and the monitoring tables show only the SQL server of the session, \
         instead of the whole cluster.",
    ),
    both("rutile_mem_quota_query", UInt(1 << 20, u64::MAX), "1073741824").described(
        "The [memory quota](../guides/tuning.md#memory-limits) of one statement, in bytes. Each node has \
         its own global value, whose default is the configuration key `memory-quota-query`.",
    ),
    both("rutile_proxy_permits", Bool, "ON").described(
        "Whether a session announces each commit to its [proxy](../operating/proxy.md) beforehand, so that \
         the proxy can find the outcome after a crash. Turning it off saves a round trip, but the \
         connection then closes if its node is lost during a command.",
    ),
    global("rutile_proxy_routing", Enum(&["spread", "home"]), "spread").described(
        "Where the [proxies](../operating/proxy.md) send a session: to the node with the fewest sessions, \
         or to the home of the session's default database.",
    ),
    both("rutile_read_staleness", UInt(0, 86_400), "0").described(
        "The age, in seconds, of the data that a `SELECT` outside a transaction may read, from any replica. \
         0 turns stale reads off.",
    ),
    global("rutile_recyclebin_max_bytes", UInt(1, u64::MAX), "107374182400").described(
        "An entry leaves the [recycle bin](../guides/undo.md#the-recycle-bin) once later statements have \
         added this many bytes.",
    ),
    global("rutile_recyclebin_max_entries", UInt(1, 100_000), "1000").described(
        "An entry leaves the recycle bin once later statements have added this many entries.",
    ),
    global("rutile_recyclebin_retention", UInt(0, YEAR_SECONDS), "86400").described(
        "The time, in seconds, for which an entry stays in the recycle bin. 0 turns the bin off.",
    ),
    both("rutile_replica_read", Enum(&["leader", "follower", "leader-and-follower", "local"]), "local").described(
        "The replicas from which a `SELECT` reads. All choices see current data. `local` uses the replica \
         on the session's node where that saves round trips.",
    ),
    both("rutile_result_cache", Bool, "ON").described(
        "Whether the SQL server reuses the result that a region has returned for a scan, as long as that \
         region is unchanged.",
    ),
    both("rutile_scan_concurrency", UInt(1, 256), "8").described(
        "The number of regions that one scan reads at once.",
    ),
    session("rutile_source_version", UInt(0, 999_999), "0").described(
        "The version of the MySQL server whose statements the session runs, such as 80036, or 0. The \
         session then ignores Rutile's extension comments, and runs version comments up to that version. \
         `rutile import` and `rutile migrate` set it.",
    ),
    both("rutile_text_plan_cache", Bool, "ON").described(
        "Whether statements that are not prepared use the plan cache.",
    ),
    both("rutile_triggers", Bool, "ON").described(
        "Whether the session's writes fire [triggers](../guides/stored-programs.md#triggers). Turn it off \
         to load rows whose triggers have already fired on another server. That needs the \
         `SESSION_VARIABLES_ADMIN` privilege.",
    ),
    global("rutile_ttl_delete_rate_limit", UInt(0, u32::MAX as u64), "0").described(
        "The number of rows per second that [row expiry](../guides/row-expiry.md) may delete in the whole \
         cluster. 0 means no limit.",
    ),
    global("rutile_ttl_job_enable", Bool, "ON").described(
        "Whether [row expiry](../guides/row-expiry.md) runs.",
    ),
    both("rutile_txn_mode", Enum(&["pessimistic", "optimistic"]), "pessimistic").described(
        "How a transaction deals with other writers. A pessimistic transaction locks rows and waits, as in \
         InnoDB. An optimistic one takes no locks before its commit, which fails with [error \
         9007](errors.md#errors-to-retry) after a conflict.",
    ),
    global("schema_definition_cache", UInt(256, 524_288), "256"),
    fixed("secure_file_priv", CharsetOrNull, "NULL"),
    both("select_into_buffer_size", ANY, "131072"),
    both("select_into_disk_sync", Bool, "OFF"),
    both("select_into_disk_sync_delay", UInt(0, YEAR_SECONDS), "0"),
    // One value for the cluster. The default differs from MySQL's, because a replica must have another ID.
    global("server_id", UInt(1, 4_294_967_295), "1000004000"),
    fixed("server_id_bits", ANY, "32"),
    fixed("server_uuid", Text, "00000000-0000-0000-0000-000000000000"),
    both("session_track_gtids", Enum(&["OFF", "OWN_GTID"]), "OFF"),
    both("session_track_schema", Bool, "ON"),
    both("session_track_state_change", Bool, "OFF"),
    both(
        "session_track_system_variables",
        Text,
        "time_zone,autocommit,character_set_client,character_set_results,character_set_connection",
    ),
    both("session_track_transaction_info", Enum(&["OFF", "STATE", "CHARACTERISTICS"]), "OFF"),
    both("set_operations_buffer_size", UInt(16_384, u64::MAX), "262144"),
    session("show_create_table_skip_secondary_engine", Bool, "OFF"),
    both("show_create_table_verbosity", Bool, "OFF"),
    both("show_gipk_in_create_table_and_information_schema", Bool, "ON"),
    both("show_old_temporals", Bool, "OFF"),
    fixed("skip_external_locking", Bool, "ON"),
    fixed("skip_name_resolve", Bool, "ON"),
    fixed("skip_networking", Bool, "OFF"),
    fixed("skip_show_database", Bool, "OFF"),
    global("slow_launch_time", UInt(0, YEAR_SECONDS), "2"),
    global("slow_query_log", Bool, "OFF"),
    global("slow_query_log_file", Text, ""),
    fixed("socket", Text, ""),
    both("sort_buffer_size", ANY, "262144"),
    both("sql_auto_is_null", Bool, "OFF"),
    both("sql_big_selects", Bool, "ON"),
    both("sql_buffer_result", Bool, "OFF"),
    both("sql_generate_invisible_primary_key", Bool, "OFF"),
    session("sql_log_bin", Bool, "ON"),
    both("sql_log_off", Bool, "OFF"),
    both(
        "sql_mode",
        SqlMode,
        "ONLY_FULL_GROUP_BY,STRICT_TRANS_TABLES,NO_ZERO_IN_DATE,NO_ZERO_DATE,ERROR_FOR_DIVISION_BY_ZERO,NO_ENGINE_SUBSTITUTION",
    ),
    both("sql_notes", Bool, "ON"),
    both("sql_quote_show_create", Bool, "ON"),
    both("sql_require_primary_key", Bool, "OFF"),
    both("sql_safe_updates", Bool, "OFF"),
    both("sql_select_limit", ANY, "18446744073709551615"),
    both("sql_warnings", Bool, "OFF"),
    fixed("ssl_ca", Text, ""),
    fixed("ssl_cert", Text, ""),
    fixed("ssl_key", Text, ""),
    global("stored_program_cache", ANY, "256"),
    global("stored_program_definition_cache", UInt(256, 524_288), "256"),
    global("super_read_only", Bool, "OFF"),
    fixed("sync_binlog", ANY, "1"),
    global("system_time_zone", SystemZone, "UTC"),
    global("table_definition_cache", ANY, "2000"),
    global("table_open_cache", ANY, "4000"),
    fixed("table_open_cache_instances", ANY, "16"),
    global("temptable_max_mmap", ANY, "0"),
    global("temptable_max_ram", UInt(2_097_152, u64::MAX), "1073741824"),
    both("terminology_use_previous", Enum(&["NONE", "BEFORE_8_0_26", "BEFORE_8_2_0"]), "NONE"),
    global("thread_cache_size", ANY, "100"),
    fixed("thread_handling", Text, "one-thread-per-connection"),
    fixed("thread_stack", ANY, "1048576"),
    both("time_zone", TimeZone, "SYSTEM"),
    session("timestamp", Double(0.0, 32_536_771_199.0), "0"),
    fixed("tls_version", Text, "TLSv1.2,TLSv1.3"),
    both("tmp_table_size", ANY, "16777216"),
    fixed("tmpdir", Text, "/tmp"),
    both("transaction_alloc_block_size", ANY, "8192"),
    session("transaction_allow_batching", Bool, "OFF"),
    both("transaction_isolation", Isolation, "REPEATABLE-READ"),
    both("transaction_prealloc_size", ANY, "4096"),
    both("transaction_read_only", Bool, "OFF"),
    // MySQL 5.7 names, which older drivers still read and set.
    both("tx_isolation", Isolation, "REPEATABLE-READ"),
    both("tx_read_only", Bool, "OFF"),
    both("unique_checks", Bool, "ON"),
    both("updatable_views_with_limit", Enum(&["NO", "YES"]), "YES"),
    both("use_secondary_engine", Text, "ON"),
    fixed("version", Text, ""),
    fixed("version_comment", Text, ""),
    fixed("version_compile_machine", Text, std::env::consts::ARCH),
    fixed("version_compile_os", Text, "Linux"),
    fixed("version_compile_zlib", Text, ""),
    both("wait_timeout", UInt(1, YEAR_SECONDS), "28800"),
    session("warning_count", UInt(0, 65_535), "0"),
    both("windowing_use_high_precision", Bool, "ON"),
    both("xa_detach_on_prepare", Bool, "ON"),
];

/// Looks up a variable by name, ignoring case.
pub fn find(name: &str) -> Option<&'static Variable> {
    static BY_NAME: LazyLock<AHashMap<&'static str, &'static Variable>> =
        LazyLock::new(|| VARIABLES.iter().map(|variable| (variable.name, variable)).collect());
    BY_NAME.get(name).or_else(|| BY_NAME.get(name.to_ascii_lowercase().as_str())).copied()
}
