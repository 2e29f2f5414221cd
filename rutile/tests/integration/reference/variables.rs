//! Declares whether each system variable is implemented, without effect or refused, and generates
//! `docs/reference/variables.md` from that.

use std::fmt::Write;
use std::path::Path;

use rutile_engine::variables::definitions::{Scopes, VARIABLES, Variable, VariableKind, find};

use super::{check_page, code_list, repository};

/// The reasons why a variable that can be set has no effect, each with its variables. One that limits or
/// protects something belongs here only if something else does that.
const WITHOUT_EFFECT: &[(&str, &str)] = &[
    (
        "Rutile has no such buffer or cache. The [memory quotas](../guides/tuning.md#memory-limits) limit \
         statements",
        "big_tables binlog_cache_size binlog_stmt_cache_size bulk_insert_buffer_size \
         histogram_generation_max_mem_size host_cache_size innodb_ddl_buffer_size innodb_log_buffer_size \
         internal_tmp_mem_storage_engine join_buffer_size key_buffer_size max_heap_table_size \
         mhnsw_max_cache_size myisam_sort_buffer_size net_buffer_length optimizer_trace_max_mem_size \
         parser_max_mem_size preload_buffer_size query_alloc_block_size query_prealloc_size \
         range_alloc_block_size range_optimizer_max_mem_size read_buffer_size read_rnd_buffer_size \
         schema_definition_cache select_into_buffer_size set_operations_buffer_size \
         sort_buffer_size stored_program_cache stored_program_definition_cache table_definition_cache \
         table_open_cache temptable_max_mmap temptable_max_ram thread_cache_size tmp_table_size \
         transaction_alloc_block_size transaction_prealloc_size",
    ),
    (
        "They tune InnoDB, MyISAM or the threads of MySQL",
        "concurrent_insert delay_key_write delayed_insert_limit delayed_insert_timeout delayed_queue_size \
         flush flush_time ft_boolean_syntax innodb_adaptive_hash_index innodb_ddl_threads \
         innodb_fast_shutdown innodb_io_capacity innodb_io_capacity_max \
         innodb_optimize_fulltext_only innodb_parallel_read_threads innodb_redo_log_capacity \
         innodb_thread_concurrency innodb_tmpdir keep_files_on_create low_priority_updates \
         max_delayed_threads max_insert_delayed_threads max_write_lock_count mhnsw_default_m \
         myisam_stats_method myisam_use_mmap net_retry_count show_create_table_skip_secondary_engine \
         slow_launch_time transaction_allow_batching use_secondary_engine",
    ),
    (
        "Rutile has its own optimizer and [statistics](../internals/catalog.md#statistics), and sorts by \
         whole values",
        "end_markers_in_json eq_range_index_dive_limit information_schema_stats_expiry \
         innodb_stats_auto_recalc innodb_stats_on_metadata innodb_stats_persistent \
         innodb_stats_persistent_sample_pages innodb_stats_transient_sample_pages max_length_for_sort_data \
         max_seeks_for_key max_sort_length optimizer_max_subgraph_pairs optimizer_prune_level \
         optimizer_search_depth optimizer_switch sql_buffer_result windowing_use_high_precision",
    ),
    (
        "They concern replicas or statement-based logging. The binary log has full rows",
        "binlog_format binlog_row_image immediate_server_version \
         original_commit_timestamp original_server_version pseudo_replica_mode pseudo_slave_mode rand_seed1 \
         rand_seed2",
    ),
    (
        "Rutile behaves as with `ON`. The binary log has the rows that functions and triggers write, so \
         replicas do not run them",
        "log_bin_trust_function_creators",
    ),
    (
        "There is no general log or profiler; see [monitoring](../operating/monitoring.md)",
        "general_log general_log_file profiling_history_size sql_log_off",
    ),
    (
        "As in MySQL with `skip_name_resolve`, no hosts are blocked. `FAILED_LOGIN_ATTEMPTS` blocks accounts",
        "max_connect_errors",
    ),
    (
        "A match has fixed limits on its stack and on backtracking (errors 3698 and 3699). `KILL` and \
         `max_execution_time` end its statement",
        "regexp_stack_limit regexp_time_limit",
    ),
    (
        "There are no InnoDB pages that limit the size of a row. `ROW_FORMAT=FIXED` is refused with either \
         value",
        "innodb_strict_mode",
    ),
    (
        "An export does not pause. `select_into_disk_sync` makes it wait for the disk after each batch of \
         rows",
        "select_into_disk_sync_delay",
    ),
    (
        "Rutile behaves as with the default value",
        "character_set_filesystem external_user innodb_table_locks \
         lc_messages old_alter_table proxy_user show_create_table_verbosity \
         show_gipk_in_create_table_and_information_schema show_old_temporals sql_warnings \
         terminology_use_previous",
    ),
    (
        "The server only stores it, as the record of [`rutile migrate \
         cutover`](../guides/migrating-from-mysql.md)",
        "rutile_cutover",
    ),
];

const INTRODUCTION: &str = "\
# System variable reference

<!-- Generated. To update: UPDATE_GOLDENFILES=1 scripts/test.sh -p rutile --test integration reference:: -->

[System variables](../operating/variables.md) explains how to set them. A variable with the scope Both has a
global value, which each new session copies. The counters of `SHOW STATUS` are in the [metrics
reference](metrics.md#status-variables).
";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Support {
    Implemented,
    WithoutEffect,
    /// SET refuses other values than the default.
    Refused,
    ReadOnly,
}

fn support(variable: &Variable) -> Support {
    let is_listed = |(_, names): &(&str, &str)| names.split(' ').any(|name| name == variable.name);
    match variable.kind {
        _ if variable.read_only => Support::ReadOnly,
        VariableKind::FixedBool | VariableKind::FixedText => Support::Refused,
        _ if WITHOUT_EFFECT.iter().any(is_listed) => Support::WithoutEffect,
        _ => Support::Implemented,
    }
}

fn with_support(wanted: Support) -> impl Iterator<Item = &'static Variable> {
    VARIABLES.iter().filter(move |variable| support(variable) == wanted)
}

/// Appends the code below `path`, without unit tests, the definitions of variables, and lists of one name per
/// line.
fn read_code(path: &Path, code: &mut String) {
    if path.is_dir() {
        path.read_dir().unwrap().for_each(|entry| read_code(&entry.unwrap().path(), code));
    } else if path.extension().is_some_and(|extension| extension == "rs")
        && !path.ends_with("variables/definitions.rs")
    {
        let text = std::fs::read_to_string(path).unwrap();
        let lines = text.lines().take_while(|line| *line != "mod tests {");
        code.extend(lines.filter(|line| !(line.starts_with("    \"") && line.matches('"').count() == 2)));
    }
}

#[test]
fn every_variable_is_read_or_declared_without_effect() {
    let mut code = String::new();
    read_code(&repository().join("sql"), &mut code);
    let names = with_support(Support::Implemented).map(|variable| variable.name);
    let unread: Vec<_> = names.filter(|name| !code.contains(&format!("\"{name}\""))).collect();
    assert!(unread.is_empty(), "implement, refuse or add to WITHOUT_EFFECT: {unread:?}");
    for name in WITHOUT_EFFECT.iter().flat_map(|(_, names)| names.split(' ')) {
        assert_eq!(find(name).map(support), Some(Support::WithoutEffect), "{name}");
    }
}

fn scope(variable: &Variable) -> &'static str {
    match variable.scopes {
        Scopes::Global => "Global",
        Scopes::Session => "Session",
        Scopes::Both => "Both",
    }
}

fn default(variable: &Variable) -> String {
    variable.default.replace(',', ", ").replace('*', "\\*")
}

/// Describes the values that SET accepts for one of Rutile's own variables.
fn values(variable: &Variable) -> String {
    match variable.kind {
        _ if variable.read_only => "Read-only".to_owned(),
        VariableKind::Bool => "ON, OFF".to_owned(),
        VariableKind::UInt(min, u64::MAX) => format!("{min} or more"),
        VariableKind::UInt(min, max) => format!("{min} to {max}"),
        VariableKind::Double(min, max) => format!("{min} to {max}"),
        VariableKind::Enum(words) => words.join(", "),
        VariableKind::Text => "Text".to_owned(),
        VariableKind::Flags => {
            code_list(variable.default.split(',').map(|flag| flag.trim_end_matches("=on")))
        }
        kind => panic!("describe the values of the kind {kind:?}, which {} has", variable.name),
    }
}

#[test]
fn own_variables_are_described() {
    let undescribed = VARIABLES.iter().filter(|variable| variable.description.is_empty());
    let names: Vec<_> =
        undescribed.map(|variable| variable.name).filter(|name| name.starts_with("rutile_")).collect();
    assert!(names.is_empty(), "add `.described(…)` in definitions.rs: {names:?}");
}

#[test]
fn reference_is_up_to_date() {
    let mut page = INTRODUCTION.to_owned();
    page += "\n## Rutile's variables\n\n\
             | Variable | Scope | Default | Values | Meaning |\n|---|---|---|---|---|\n";
    for variable in VARIABLES.iter().filter(|variable| !variable.description.is_empty()) {
        let Variable { name, description, .. } = variable;
        let is_all_on = variable.kind == VariableKind::Flags && !variable.default.contains("=off");
        let default = if is_all_on { "All on".to_owned() } else { default(variable) };
        writeln!(
            page,
            "| `{name}` | {} | {default} | {} | {description} |",
            scope(variable),
            values(variable)
        )
        .unwrap();
    }
    page += "\n## MySQL's variables\n\nThese mean what the MySQL manual says, apart from the \
             [differences](compatibility.md).\n\
             Those that start with `mhnsw_` are MariaDB's.\n";
    let undescribed = |support| with_support(support).filter(|variable| variable.description.is_empty());
    for (support, heading) in [
        (Support::Implemented, "Implemented"),
        (Support::Refused, "Only the default\n\n`SET` refuses any other value."),
    ] {
        writeln!(page, "\n### {heading}\n\n| Variable | Scope | Default |\n|---|---|---|").unwrap();
        for variable in undescribed(support) {
            writeln!(page, "| `{}` | {} | {} |", variable.name, scope(variable), default(variable)).unwrap();
        }
    }
    page += "\n### Without effect\n\nThese can be set and read, so that scripts keep working.\n\n\
             | Variables | Reason |\n|---|---|\n";
    for (reason, names) in WITHOUT_EFFECT {
        writeln!(page, "| {} | {reason} |", code_list(names.split(' '))).unwrap();
    }
    let read_only = code_list(undescribed(Support::ReadOnly).map(|variable| variable.name));
    writeln!(page, "\n### Read-only\n\n{read_only}").unwrap();
    check_page("variables.md", &page);
}
