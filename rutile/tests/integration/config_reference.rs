//! Generates `docs/reference/configuration.md` from the configuration structs.
//!
//! The test fails if the page is out of date. `UPDATE_GOLDENFILES=1` rewrites it.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rutile::config::{NodeConfig, PlaygroundConfig};
use toml::Value;

const INTRODUCTION: &str = "\
# Configuration reference

<!-- Generated. To update: UPDATE_GOLDENFILES=1 scripts/test.sh -p rutile config_reference -->

Each server reads the TOML file given with `--config`. [Command-line flags](commands.md) override the file, and unknown keys
are errors. `--print-config` prints the effective configuration. The file of a playground or a node can contain
the settings of its servers in the tables `[pd]`, `[kv]` and `[sql]`. Durations are written like `\"500ms\"` or `\"10m\"`, and
sizes like `\"64MiB\"`. The [earlier names](../../rutile/src/config/old_keys.rs) of keys are accepted too.
Keys that have been removed are ignored with a warning.

Every file can also have the top-level keys `memory-limit`, `spill-limit`, `spill-dir`, `encryption-key`, `trace-endpoint`,
`trace-sample-ratio` and `trace-rate-limit`, which equal the flags of those names. See
[Memory limits](../guides/tuning.md#memory-limits), [Encryption at rest](../operating/encryption.md) and [Traces](../operating/traces.md).
";

fn repository() -> PathBuf {
    Path::new(&std::env::var("CARGO_MANIFEST_DIR").expect("run by cargo")).join("..")
}

struct Field<'a> {
    key: String,
    type_name: &'a str,
    doc: String,
}

/// Reads the serialized fields of a struct from source text; `None` if the text does not define it.
fn fields<'a>(source: &'a str, struct_name: &str) -> Option<Vec<Field<'a>>> {
    let (before, after) = source.split_once(&format!("pub struct {struct_name} {{"))?;
    let is_kebab_case = before.rsplit("\n\n").next()?.contains("kebab-case");
    let mut fields = vec![];
    let mut doc = vec![];
    let mut is_skipped = false;
    for line in after.split("\n}").next()?.lines().map(str::trim) {
        is_skipped |= line == "#[serde(skip)]";
        if let Some(text) = line.strip_prefix("///") {
            doc.push(text.trim());
        } else if let Some((name, type_name)) = line.strip_prefix("pub ").and_then(|f| f.split_once(": ")) {
            let key = if is_kebab_case { name.replace('_', "-") } else { name.to_owned() };
            let doc = std::mem::take(&mut doc).join(" ").replace('|', "\\|");
            if !std::mem::take(&mut is_skipped) {
                fields.push(Field { key, type_name: type_name.trim_end_matches(','), doc });
            }
        }
    }
    Some(fields)
}

/// Returns whether the default of a key is computed from the machine's memory or CPU count.
fn depends_on_machine(source: &str, key: &str) -> bool {
    let field = format!("{}: ", key.replace('-', "_"));
    let mut values = source.lines().filter_map(|line| line.trim().strip_prefix(&field));
    ["store-threads", "apply-threads"].contains(&key)
        || values.any(|value| value.contains("share_of_memory") || value == "threads,")
}

/// Returns one table row per key of a struct and of the structs nested in it.
fn key_rows(source: &str, struct_name: &str, defaults: &Value, prefix: &str) -> Result<String> {
    let own_fields = fields(source, struct_name).with_context(|| format!("no struct {struct_name}"))?;
    for key in defaults.as_table().context("defaults are a table")?.keys() {
        ensure!(
            own_fields.iter().any(|field| field.key == *key),
            "{prefix}{key} was not found in the source"
        );
    }
    let mut rows = String::new();
    for Field { key, type_name, doc } in own_fields {
        ensure!(!doc.is_empty(), "{prefix}{key} has no doc comment");
        match defaults.get(&key) {
            Some(nested) if fields(source, type_name).is_some() => {
                rows += &key_rows(source, type_name, nested, &format!("{prefix}{key}."))?;
            }
            Some(_) if depends_on_machine(source, &key) => {
                rows += &format!("| `{prefix}{key}` | depends on the machine | {doc} |\n");
            }
            Some(default) => rows += &format!("| `{prefix}{key}` | `{default}` | {doc} |\n"),
            None => rows += &format!("| `{prefix}{key}` | not set | {doc} |\n"),
        }
    }
    Ok(rows)
}

fn section(command: &str, files: &[&str], struct_name: &str, defaults: &Value) -> Result<String> {
    let read = |file: &&str| std::fs::read_to_string(repository().join(file));
    let source = files.iter().map(read).collect::<Result<String, _>>()?;
    let keys = key_rows(&source, struct_name, defaults, "")?;
    Ok(format!("\n## `rutile {command}`\n\n| Key | Default | Description |\n|---|---|---|\n{keys}"))
}

#[test]
fn configuration_reference_is_up_to_date() -> Result<()> {
    let mut defaults = Value::try_from(PlaygroundConfig::default())?;
    let servers = [
        section("sql", &["sql/engine/src/config.rs"], "Config", &defaults["sql"])?,
        section(
            "kv",
            &["kv/server/src/config.rs", "kv/raftstore/src/config.rs", "kv/engine/src/config.rs"],
            "Config",
            &defaults["kv"],
        )?,
        section("pd", &["pd/src/config.rs", "pd/src/schedule/config.rs"], "Config", &defaults["pd"])?,
    ];
    let mut node_defaults = Value::try_from(NodeConfig::default())?;
    for server in ["sql", "kv", "pd"] {
        defaults[server] = Value::Table(Default::default());
        node_defaults[server] = Value::Table(Default::default());
    }
    let playground = section("playground", &["rutile/src/config/mod.rs"], "PlaygroundConfig", &defaults)?;
    let node = section("start", &["rutile/src/config/mod.rs"], "NodeConfig", &node_defaults)?;
    let page = format!("{INTRODUCTION}{playground}{node}{}", servers.concat());

    let mut mint = goldenfile::Mint::new(repository().join("docs/reference"));
    std::fs::write(mint.new_goldenpath("configuration.md")?, page)?;
    Ok(())
}
