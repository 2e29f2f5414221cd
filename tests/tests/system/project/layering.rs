//! Checks of the workspace's structure: crate layers, import cycles and unified dependency features.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The product's crates and the workspace crates that each may depend on.
const LAYERS: &[(&str, &str)] = &[
    ("common/encryption", ""),
    ("common/base", "encryption"),
    ("common/profile", "base"),
    ("common/runs", "base"),
    ("proto", ""),
    ("common/health", "proto"),
    ("common/net", "base health proto"),
    ("proxy", "net"),
    ("pd", "base encryption health net profile proto"),
    ("sql/spatial", ""),
    ("kv/client-error", ""),
    ("sql/error", "base client-error"),
    ("sql/types", "base error proto spatial"),
    ("sql/expr", "base error spatial types"),
    ("sql/operators", "base error expr proto spatial types"),
    ("kv/engine", "base encryption net proto"),
    ("kv/raftstore", "base health kv-engine net proto"),
    ("kv/txn", "base kv-engine kv-raftstore proto"),
    ("kv/copr", "base error expr kv-engine kv-raftstore kv-txn operators proto types"),
    ("kv/server", "base encryption health kv-copr kv-engine kv-raftstore kv-txn net profile proto"),
    ("kv/client", "base client-error net proto runs"),
    ("sql/parser", "base error spatial types"),
    ("sql/auth", "base error parser"),
    ("sql/monitor", "base error parser types"),
    ("sql/schema", "auth base error expr parser proto spatial types"),
    ("sql/cluster", "base client error net proto schema types"),
    ("sql/history", "base client cluster error expr monitor proto schema types"),
    ("sql/catalog", "auth base client cluster error expr net parser proto schema types"),
    ("sql/statistics", "base catalog client cluster error expr proto schema types"),
    ("sql/vector", "base client error expr proto schema types"),
    ("sql/binlog", "base catalog client cluster error expr parser proto schema types"),
    ("sql/planner", "auth base error expr operators parser schema types"),
    (
        "sql/executor",
        "auth base catalog client cluster error expr history monitor operators parser planner proto runs \
         schema spatial statistics types vector",
    ),
    (
        "sql/ddl",
        "auth base catalog client cluster error executor expr operators parser planner proto schema \
         spatial statistics types vector",
    ),
    ("sql/backup", "auth catalog client cluster ddl error executor expr parser proto schema types"),
    ("sql/mariadb", "parser types"),
    ("sql/transfer", "net parser spatial"),
    ("sql/replication", "mariadb parser schema transfer types"),
    (
        "sql/engine",
        "auth backup base binlog catalog client cluster ddl error executor expr health monitor net parser \
         planner proto replication schema statistics types vector",
    ),
    (
        "sql/server",
        "auth backup base binlog catalog client cluster engine error executor expr health monitor net \
         parser planner proto proxy statistics types",
    ),
    (
        "console",
        "auth backup base binlog catalog client cluster engine error executor health history monitor net \
         profile proto schema server",
    ),
    ("tools/import", "mariadb parser transfer types"),
    ("tools/migrate", "mariadb parser replication schema transfer types"),
    (
        "rutile",
        "backup base catalog client cluster console encryption engine health import kv-engine \
         kv-raftstore kv-server kv-txn migrate net parser pd profile proto proxy schema server transfer",
    ),
];

/// The members of the workspace that are not part of the product, and may depend on any crate.
const TEST_CRATES: [&str; 5] = ["kv/sim", "sqllogictest", "tests", "tests/linear", "workspace-hack"];

/// Maps each top-level module of a crate to the top-level modules that it refers to.
type ImportGraph = BTreeMap<String, BTreeSet<String>>;

fn root() -> PathBuf {
    let manifest_dir = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR").expect("run by cargo"));
    manifest_dir.parent().expect("workspace root").to_path_buf()
}

fn rust_files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).expect("source directory").map(|entry| entry.expect("entry").path());
    let files = paths.flat_map(|path| if path.is_dir() { rust_files(&path) } else { vec![path] });
    files.filter(|path| path.extension().is_some_and(|extension| extension == "rs")).collect()
}

/// Returns the keys of one table of a manifest.
fn manifest_keys(dir: &str, table: &str) -> Vec<String> {
    let manifest = fs::read_to_string(root().join(dir).join("Cargo.toml")).expect("manifest");
    let lines = manifest.lines().skip_while(|line| *line != format!("[{table}]")).skip(1);
    let entries = lines.take_while(|line| !line.starts_with('[')).filter(|line| !line.starts_with('#'));
    let keys = entries.filter_map(|line| Some(line.split_once(" = ")?.0));
    keys.map(|key| key.trim_end_matches(".workspace").to_owned()).collect()
}

/// Returns the name of the package in a directory.
fn package_name(dir: &str) -> String {
    let manifest = fs::read_to_string(root().join(dir).join("Cargo.toml")).expect("manifest");
    let name = manifest.lines().find_map(|line| line.strip_prefix("name = ")).expect("a package name");
    name.trim_matches('"').to_owned()
}

/// Returns the path segment after each occurrence of `prefix` outside comments, with braces expanded.
fn segments_after(prefix: &str, source: &str) -> Vec<String> {
    let code = source.lines().filter(|line| !line.trim_start().starts_with("//")).collect::<String>();
    let identifier =
        |text: &str| text.trim_start().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
    let mut segments = vec![];
    for path in code.split(prefix).skip(1) {
        if !path.starts_with('{') {
            segments.push(identifier(path));
            continue;
        }
        let mut depth = 0;
        for (offset, c) in path.char_indices() {
            depth += i32::from(c == '{') - i32::from(c == '}');
            match (depth, c) {
                (0, _) => break,
                (1, '{' | ',') => segments.push(identifier(&path[offset + 1..])),
                _ => {}
            }
        }
    }
    segments
}

/// Returns the imports between the top-level modules of the crate whose sources are in `src`.
fn import_graph(src: &Path) -> ImportGraph {
    child_import_graph(src, "lib.rs", "crate::")
}

/// Returns the imports between the children of a module. Its directory is `src`, its own file is
/// `parent_file`, and the paths of its children start with `prefix`.
fn child_import_graph(src: &Path, parent_file: &str, prefix: &str) -> ImportGraph {
    // An item that the parent re-exports belongs to the module that it comes from.
    let parent = fs::read_to_string(src.join(parent_file)).expect("the parent module");
    let parent = parent.replace("\npub(crate) use ", "\npub use ");
    let mut reexports = BTreeMap::new();
    for statement in parent.split("\npub use ").skip(1).filter_map(|text| text.split(';').next()) {
        let words = statement.split(|c: char| !c.is_alphanumeric() && c != '_');
        let mut words = words.filter(|word| !["", "self", "crate"].contains(word));
        let module = words.next().expect("a path");
        reexports.extend(words.map(|word| (word, module)));
    }
    let mut graph = ImportGraph::new();
    for file in rust_files(src) {
        let relative = file.strip_prefix(src).expect("below src");
        let module = relative.iter().next().and_then(|name| name.to_str()).expect("a file name");
        let module = module.trim_end_matches(".rs");
        let source = fs::read_to_string(&file).expect("readable source");
        let depth = relative.iter().count() - usize::from(relative.ends_with("mod.rs"));
        let mut names = segments_after(prefix, &source);
        // A type may also be named through a re-export at the crate's root.
        let root_names = segments_after("crate::", &source).into_iter();
        names.extend(root_names.filter(|name| name.starts_with(char::is_uppercase)));
        names.extend(segments_after(&format!("use {}", "super::".repeat(depth)), &source));
        let is_module = |name: &str| src.join(name).is_dir() || src.join(format!("{name}.rs")).is_file();
        let targets = names.iter().filter(|name| !name.is_empty()).filter_map(|name| {
            if is_module(name) { Some(name.as_str()) } else { reexports.get(name.as_str()).copied() }
        });
        let targets = targets.filter(|target| *target != module).map(str::to_owned);
        graph.entry(module.to_owned()).or_default().extend(targets);
    }
    graph
}

/// Returns the part of the graph that lies on cycles or between them; empty if the graph is acyclic.
fn cycles(mut graph: ImportGraph) -> ImportGraph {
    loop {
        let before = graph.clone();
        graph.retain(|module, targets| {
            targets.retain(|target| before.contains_key(target));
            !targets.is_empty() && before.values().any(|targets| targets.contains(module))
        });
        if graph == before {
            return graph;
        }
    }
}

#[test]
fn top_level_modules_have_no_import_cycles() {
    let crates = LAYERS.iter().map(|(dir, _)| *dir).chain(TEST_CRATES);
    let cycles_by_crate = crates.map(|dir| (dir, cycles(import_graph(&root().join(dir).join("src")))));
    let cycles_by_crate: Vec<_> = cycles_by_crate.filter(|(_, cycles)| !cycles.is_empty()).collect();
    assert!(cycles_by_crate.is_empty(), "import cycles: {cycles_by_crate:?}");
}

#[test]
fn every_crate_has_a_layer() {
    let manifest = fs::read_to_string(root().join("Cargo.toml")).expect("manifest");
    let lines = manifest.lines().skip_while(|line| *line != "members = [").take_while(|line| *line != "]");
    let members: BTreeSet<&str> = lines.filter_map(|line| line.split('"').nth(1)).collect();
    let listed: BTreeSet<&str> = LAYERS.iter().map(|(dir, _)| *dir).chain(TEST_CRATES).collect();
    assert_eq!(members, listed);
}

#[test]
fn crates_depend_only_on_lower_layers() {
    let mut violations = vec![];
    for (dir, allowed) in LAYERS {
        for key in manifest_keys(dir, "dependencies") {
            if key
                .strip_prefix("rutile-")
                .is_some_and(|name| !allowed.split(' ').any(|allowed_name| allowed_name == name))
            {
                violations.push(format!("{dir} depends on {key}"));
            }
        }
    }
    assert!(violations.is_empty(), "{violations:?}");
}

/// A re-export would let a crate use another crate that its row in `LAYERS` does not list.
#[test]
fn crates_do_not_reexport_other_crates() {
    let mut violations = vec![];
    for file in LAYERS.iter().flat_map(|(dir, _)| rust_files(&root().join(dir).join("src"))) {
        let source = fs::read_to_string(&file).expect("readable source");
        for line in source.lines().map(str::trim_start) {
            let prefixes = ["pub use rutile_", "pub use ::rutile_", "pub extern crate "];
            if prefixes.iter().any(|prefix| line.starts_with(prefix)) {
                violations.push(format!("{}: {line}", file.display()));
            }
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}

#[test]
fn front_end_does_not_depend_on_the_kv_client() {
    let mut paths = vec![vec!["sql/parser"], vec!["sql/planner"]];
    while let Some(path) = paths.pop() {
        let keys = manifest_keys(path[path.len() - 1], "dependencies");
        assert!(!keys.iter().any(|key| key == "rutile-client"), "{path:?} leads to the client");
        for (dir, _) in LAYERS {
            if keys.contains(&package_name(dir)) {
                paths.push([path.as_slice(), &[*dir]].concat());
            }
        }
    }
}

/// Returns the names of the packages that the crate in `dir` depends on, directly or through the workspace's
/// crates.
fn reachable_dependencies(dir: &str) -> BTreeSet<String> {
    let workspace = fs::read_to_string(root().join("Cargo.toml")).expect("manifest");
    let mut found = BTreeSet::new();
    let mut pending = manifest_keys(dir, "dependencies");
    while let Some(name) = pending.pop() {
        let prefix = format!("{name} = {{ path = \"");
        let path = workspace.lines().find_map(|line| line.strip_prefix(&prefix)?.split('"').next());
        if found.insert(name)
            && let Some(path) = path
        {
            pending.extend(manifest_keys(path, "dependencies"));
        }
    }
    found
}

#[test]
fn values_and_expressions_do_not_depend_on_datafusion() {
    for dir in ["sql/types", "sql/expr"] {
        let dependencies = reachable_dependencies(dir);
        assert!(!dependencies.iter().any(|name| name.starts_with("datafusion")), "{dir}: {dependencies:?}");
    }
}

#[test]
fn editing_a_sql_function_leaves_the_lower_layers_compiled() {
    for dir in ["sql/parser", "sql/auth", "sql/monitor", "kv/raftstore", "kv/txn"] {
        assert!(!reachable_dependencies(dir).contains("rutile-expr"), "{dir} depends on rutile-expr");
    }
}

#[test]
fn workspace_hack_unifies_every_dependency() {
    let mut unified = manifest_keys("workspace-hack", "dependencies");
    unified.extend(manifest_keys("workspace-hack", "build-dependencies"));
    let mut missing = manifest_keys(".", "workspace.dependencies");
    missing.retain(|name| !name.starts_with("rutile") && name != "workspace-hack" && !unified.contains(name));
    assert!(missing.is_empty(), "add to workspace-hack/Cargo.toml: {missing:?}");
    for (dir, _) in LAYERS {
        let dev_dependencies = manifest_keys(dir, "dev-dependencies");
        assert!(dev_dependencies.contains(&"workspace-hack".into()), "{dir} lacks workspace-hack");
    }
}

/// The transaction's state, the locking code, the committer and `Transaction` build on each other in this
/// order.
#[test]
fn transaction_client_has_no_import_cycles() {
    let graph = child_import_graph(&root().join("kv/client/src/txn"), "mod.rs", "crate::txn::");
    for (upper, lower) in
        [("transaction", "committer"), ("committer", "locking"), ("locking", "context"), ("context", "state")]
    {
        assert!(graph[upper].contains(lower), "{upper} builds on {lower}");
    }
    assert_eq!(cycles(graph), ImportGraph::new(), "import cycles");
}

#[test]
fn import_reader_expands_braces_and_skips_comments() {
    let source = "use crate::{a::{b, c}, d, e::f};\n// crate::x\nlet y = crate::g::h();\n";
    assert_eq!(segments_after("crate::", source), ["a", "d", "e", "g"]);
}

#[test]
fn cycle_detector_reports_only_cycles() {
    let graph = |edges: &[(&str, &str)]| -> ImportGraph {
        edges.iter().map(|(from, to)| (from.to_string(), BTreeSet::from([to.to_string()]))).collect()
    };
    assert_eq!(cycles(graph(&[("a", "b"), ("b", "c")])), graph(&[]));
    assert_eq!(cycles(graph(&[("a", "b"), ("b", "c"), ("c", "b")])), graph(&[("b", "c"), ("c", "b")]));
}
