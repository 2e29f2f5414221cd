//! Documentation tests: run the shell examples of the Markdown files, and check their relative links.
//!
//! | fenced block | treatment |
//! |---|---|
//! | `sh`, starting with `# on machine N` | runs on the example cluster; list the page in `CLUSTER_PAGES` |
//! | any other `sh` | runs against a playground; list the page in `PLAYGROUND_PAGES` |
//! | `text` directly after `sh` | must equal the output of that `sh` block |
//! | `console` | is not run |
//!
//! The pages in `SQL_REFERENCE` need not be listed.
//!
//! Each machine is a network namespace with its own shell, so examples can use the documented addresses
//! and ports.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::{process, tools};

/// Pages whose examples run against a new playground, with strings that their output must contain.
const PLAYGROUND_PAGES: &[(&str, &[&str])] = &[
    ("README.md", &["2.42"]),
    ("docs/start/getting-started.md", &["2.42", "127.0.0.1:20160"]),
    ("docs/start/connect.md", &[]),
    ("docs/guides/migrating-from-mysql.md", &["2\tGrace", "2\tchocolate\t3.50"]),
    ("docs/guides/change-data-capture.md", &["Update_rows"]),
    ("docs/guides/key-value-api.md", &["b'hello'", "b'account/grace'", "b'30'"]),
    ("docs/guides/stored-programs.md", &["1\t-30.00"]),
    ("docs/guides/spatial.md", &["Paris\t264"]),
    ("docs/guides/vector-search.md", &["kitten\t0.01"]),
    ("docs/operating/backup.md", &["2\tchocolate"]),
    ("docs/guides/export.md", &["snapshot/shop/item/000000-0000.parquet", "rutile-export.json"]),
    ("docs/operating/jobs.md", &[]),
    ("docs/operating/profiles.md", &["heap.pb.gz"]),
    ("docs/operating/monitoring.md", &["rutile_sql_questions", "SELECT SLEEP(0.6)", "exec_count"]),
    ("docs/guides/schema-changes.md", &["chocolate"]),
    ("docs/operating/security.md", &["tls.key", "GRANT SELECT, INSERT, UPDATE, DELETE", "root@%"]),
    ("docs/guides/slow-statements.md", &["ROWS_EXAMINED: 1000", "CREATE INDEX"]),
    ("docs/guides/tuning.md", &["Bind_sql", "memory-quota-total", "Rutile_memory"]),
    ("docs/operating/variables.md", &["time_zone\t+05:00"]),
];
/// The directory whose pages all run against one playground.
const SQL_REFERENCE: &str = "docs/reference/sql";
/// Pages whose `# on machine` examples run, in this order, on one cluster.
const CLUSTER_PAGES: &[&str] = &["docs/operating/cluster.md", "docs/operating/backup.md"];
/// The page whose `# on machine` examples run on a cluster of their own.
const SEPARATE_ROLES_PAGE: &str = "docs/operating/separate-roles.md";
/// The page whose examples `operations::runbooks` runs.
const RUNBOOKS_PAGE: &str = "docs/operating/runbooks.md";

const CLUSTER_MACHINES: usize = 4;
const READY_TIMEOUT: Duration = Duration::from_secs(90);
const PD: &str = "10.42.0.1:2379,10.42.0.2:2379,10.42.0.3:2379";
/// Succeeds if every region listed by `rutile ctl regions` has three peers and no learner.
const HAS_THREE_PEERS: &str =
    r#"awk 'NR > 1 && (/learner/ || split($6, peers, ",") != 3) { lacks = 1 } END { exit lacks }'"#;

#[test]
#[cfg_attr(lacks = "namespaces", ignore = "needs permission to create network namespaces")]
fn playground_examples_work_as_written() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    for (page, expected) in PLAYGROUND_PAGES {
        let root = tempfile::tempdir()?;
        let network = Network::new(1)?;
        let mut shell = Shell::open_with_playground(&network, root.path())?;

        let mut printed = String::new();
        for example in Page::read(page)?.examples.iter().filter(|example| example.machines().is_empty()) {
            printed += &shell.run_example(example)?;
        }
        for text in *expected {
            ensure!(printed.contains(text), "the examples of {page} did not print {text:?}");
        }
    }
    Ok(())
}

#[test]
#[cfg_attr(lacks = "namespaces", ignore = "needs permission to create network namespaces")]
fn sql_reference_examples_work_as_written() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let root = tempfile::tempdir()?;
    let network = Network::new(1)?;
    let mut shell = Shell::open_with_playground(&network, root.path())?;
    for path in markdown_files(Path::new(SQL_REFERENCE))? {
        for example in Page::read(path)?.examples {
            shell.run_example(&example)?;
        }
    }
    Ok(())
}

/// Finds the words of the grammar that are not MySQL's keywords, and looks for them in the SQL reference. It
/// cannot notice a new statement that has only MySQL's keywords.
#[test]
fn sql_reference_has_every_keyword_that_mysql_lacks() -> Result<()> {
    /// Parts of the grammar whose words are the names of functions.
    const FUNCTIONS: [&str; 2] = ["expr", "warnings.rs"];
    /// MySQL has these words, although they are not among its keywords.
    const OTHER_WORDS: [&str; 2] = ["INNODB", "NO_"];

    let is_word_part = |c: char| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_';
    let mut reference = String::new();
    for path in markdown_files(Path::new(SQL_REFERENCE))? {
        reference += &std::fs::read_to_string(repository().join(path))?;
    }
    let mut known: HashSet<&str> = reference.split(|c| !is_word_part(c)).chain(OTHER_WORDS).collect();
    let parser = repository().join("sql/parser/src");
    let tokens = std::fs::read_to_string(parser.join("text/digest_tokens.txt"))?;
    known.extend(tokens.split_whitespace());
    known.extend(rutile_parser::keywords::all().iter().map(|(word, _)| *word));

    let mut missing = BTreeSet::new();
    let mut paths = vec![parser.join("grammar"), parser.join("ast/resource_group.rs")];
    while let Some(path) = paths.pop() {
        if FUNCTIONS.iter().any(|name| path.ends_with(name)) {
            continue;
        }
        if path.is_dir() {
            for entry in std::fs::read_dir(path)? {
                paths.push(entry?.path());
            }
            continue;
        }
        let source = std::fs::read_to_string(path)?;
        let is_word = |text: &&str| text.starts_with(char::is_uppercase) && text.chars().all(is_word_part);
        let words = source.split('"').filter(is_word);
        missing.extend(words.filter(|word| !known.contains(word)).map(str::to_owned));
    }
    ensure!(missing.is_empty(), "describe these words of the grammar in {SQL_REFERENCE}: {missing:?}");
    Ok(())
}

#[test]
#[cfg_attr(lacks = "namespaces", ignore = "needs permission to create network namespaces")]
fn cluster_examples_work_as_written() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let root = tempfile::tempdir()?;
    let network = Network::new(CLUSTER_MACHINES)?;
    let mut shells =
        (1..=CLUSTER_MACHINES).map(|n| Shell::open(&network, n, root.path())).collect::<Result<Vec<_>>>()?;
    shells[3].run("moto_server -H 10.42.0.4 -p 9000 >s3.log 2>&1 &")?;
    shells[3].wait_for("curl -f -X PUT http://10.42.0.4:9000/backups")?;

    let printed = run_cluster_pages(&mut shells, CLUSTER_PAGES)?;
    for text in ["tea", "chocolate", "coffee", "The backup is good"] {
        ensure!(printed.contains(text), "the cluster examples did not print {text:?}");
    }

    let query = "SELECT COUNT(*) FROM shop.item JOIN shop_before.item b USING (id)";
    let restored_rows = shells[0].run(&format!("mysql -h 10.42.0.1 -P 4000 -u root -N -e '{query}'"))?;
    assert_eq!(restored_rows.trim(), "3");
    Ok(())
}

#[test]
#[cfg_attr(lacks = "namespaces", ignore = "needs permission to create network namespaces")]
fn separate_roles_examples_work_as_written() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let root = tempfile::tempdir()?;
    let network = Network::new(CLUSTER_MACHINES)?;
    let mut shells =
        (1..=CLUSTER_MACHINES).map(|n| Shell::open(&network, n, root.path())).collect::<Result<Vec<_>>>()?;
    let printed = run_cluster_pages(&mut shells, &[SEPARATE_ROLES_PAGE])?;
    ensure!(printed.contains("Tombstone"), "no store was removed: {printed}");
    Ok(())
}

/// Runs the `# on machine` examples of the pages in order, and returns their output.
fn run_cluster_pages(shells: &mut [Shell], pages: &[&str]) -> Result<String> {
    let pages = pages.iter().map(Page::read).collect::<Result<Vec<_>>>()?;
    let mut printed = String::new();
    let mut is_machine_lost = false;
    for example in pages.iter().flat_map(|page| &page.examples) {
        let machines = example.machines();
        for &machine in &machines {
            printed += &shells[machine - 1].run_example(example)?;
        }
        for &machine in &machines {
            wait_for_started_processes(&mut shells[machine - 1], &example.script)?;
        }
        is_machine_lost |= example.script.contains("kill -9");
        // The pages tell the reader to wait for full replication before killing a machine.
        if !is_machine_lost && example.script.contains(" regions") {
            shells[0].wait_for(&format!("rutile ctl --pd {PD} regions | {HAS_THREE_PEERS}"))?;
            shells[0].wait_for(&format!("[ $(rutile ctl --pd {PD} members | grep -c https) = 3 ]"))?;
        }
    }
    Ok(printed)
}

#[test]
fn every_shell_example_is_run() -> Result<()> {
    let mut not_run = Vec::new();
    for path in markdown_files(Path::new(""))? {
        for example in Page::read(&path)?.examples {
            let is_run = if example.machines().is_empty() {
                path == Path::new(RUNBOOKS_PAGE)
                    || path.starts_with(SQL_REFERENCE)
                    || PLAYGROUND_PAGES.iter().any(|(page, _)| path == Path::new(page))
            } else {
                CLUSTER_PAGES.iter().chain([&SEPARATE_ROLES_PAGE]).any(|page| path == Path::new(page))
            };
            if !is_run {
                not_run.push(example.location);
            }
        }
    }
    ensure!(
        not_run.is_empty(),
        "no test runs these `sh` blocks; list the page in {}, or fence them as `console`:\n{}",
        file!(),
        not_run.join("\n")
    );
    Ok(())
}

#[test]
fn relative_links_resolve() -> Result<()> {
    let mut broken = Vec::new();
    for path in markdown_files(Path::new(""))? {
        for link in Page::read(&path)?.links() {
            if link.contains("://") || link.starts_with("mailto:") {
                continue;
            }
            let (file, anchor) = link.split_once('#').unwrap_or((&link, ""));
            let target = if file.is_empty() { path.clone() } else { path.with_file_name(file) };
            if !repository().join(&target).exists() {
                broken.push(format!("{}: {link}: no such file", path.display()));
            } else if !anchor.is_empty()
                && is_markdown(&target)
                && !Page::read(&target)?.anchors().contains(anchor)
            {
                broken.push(format!("{}: {link}: no such heading", path.display()));
            }
        }
    }
    ensure!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
    Ok(())
}

/// `make book` leaves out a page that the table of contents does not list.
#[test]
fn summary_lists_every_page() -> Result<()> {
    let docs = Path::new("docs");
    let summary = docs.join("SUMMARY.md");
    let listed: HashSet<PathBuf> = Page::read(&summary)?.links().iter().map(|link| docs.join(link)).collect();
    let mut missing = markdown_files(docs)?;
    missing.retain(|page| *page != summary && !listed.contains(page));
    ensure!(missing.is_empty(), "add these pages to {}: {missing:?}", summary.display());
    Ok(())
}

/// The list of guarantees links the name of each test to the file that defines it.
#[test]
fn guarantees_name_existing_tests() -> Result<()> {
    let path = Path::new("docs/concepts/guarantees.md");
    let page = Page::read(path)?;
    let links = page.prose.split("[`").skip(1).filter_map(|rest| rest.split(')').next()?.split_once("`]("));
    let tests: Vec<_> = links.filter(|(_, file)| file.ends_with(".rs")).collect();
    ensure!(!tests.is_empty(), "{} names no test", path.display());
    for (name, file) in tests {
        let source = std::fs::read_to_string(repository().join(path.with_file_name(file)))
            .with_context(|| format!("read {file}"))?;
        ensure!(source.contains(&format!("fn {name}(")), "{}: {file} has no test {name}", path.display());
    }
    Ok(())
}

/// Waits until the processes that `script` started in the background are serving.
fn wait_for_started_processes(shell: &mut Shell, script: &str) -> Result<()> {
    let host = format!("10.42.0.{}", shell.machine);
    if script.contains("rutile pd ") {
        shell.wait_for(&format!("rutile ctl --pd {PD} tso"))?;
    }
    if script.contains("rutile kv ") {
        shell.wait_for(&format!("rutile ctl --pd {PD} stores | grep -q '{host}:20160.*Up'"))?;
    }
    if script.contains("rutile start ") {
        shell.wait_for(&format!("rutile ctl --certs certs --pd {PD} nodes | grep -q '{host}:2379.*Up'"))?;
        shell.wait_for(&format!("mysql -h {host} -P 4000 -u root -psecret -e 'SELECT 1'"))?;
    }
    if script.contains("rutile proxy ") {
        shell.wait_for("grep -q 'the proxy is ready' proxy.log")?;
    }
    if script.contains("rutile sql ") {
        shell.wait_for(&format!("mysql -h {host} -P 4000 -u root -e 'SELECT 1'"))?;
    }
    Ok(())
}

fn repository() -> PathBuf {
    tools::clients_dir().join("../..")
}

fn is_markdown(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "md")
}

/// Lists the Markdown files below `dir`, skipping hidden and build directories. All paths are relative to
/// the repository root.
fn markdown_files(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(repository().join(dir))? {
        let entry = entry?;
        let name = entry.file_name();
        let path = dir.join(&name);
        if name.to_string_lossy().starts_with('.') || name == "target" {
            continue;
        }
        if entry.file_type()?.is_dir() {
            files.extend(markdown_files(&path)?);
        } else if is_markdown(&path) {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

/// A block fenced as `sh`.
struct Example {
    /// The file and line of the opening fence.
    location: String,
    script: String,
    /// The `text` block that directly follows the example.
    output: Option<String>,
}

impl Example {
    /// The machines named by a first line such as `# on machines 1, 2 and 3`; empty if there is no such line.
    fn machines(&self) -> Vec<usize> {
        let list = self.script.lines().next().and_then(|line| line.strip_prefix("# on machine"));
        list.unwrap_or_default().split([' ', ',']).filter_map(|word| word.parse().ok()).collect()
    }
}

/// A Markdown file.
struct Page {
    /// The text outside fenced blocks.
    prose: String,
    examples: Vec<Example>,
}

impl Page {
    /// Parses the file at `path`, which is relative to the repository root.
    fn read(path: impl AsRef<Path>) -> Result<Page> {
        let path = path.as_ref();
        let text = std::fs::read_to_string(repository().join(path))
            .with_context(|| format!("read {}", path.display()))?;
        let mut page = Page { prose: String::new(), examples: Vec::new() };
        let mut follows_example = false;
        let mut lines = text.lines().zip(1..);
        while let Some((line, number)) = lines.next() {
            let Some(language) = line.trim().strip_prefix("```") else {
                follows_example &= line.is_empty();
                page.prose.extend([line, "\n"]);
                continue;
            };
            let location = format!("{}:{number}", path.display());
            let indent = &line[..line.len() - line.trim_start().len()];
            let mut body = String::new();
            loop {
                let (line, _) = lines.next().with_context(|| format!("{location}: unclosed block"))?;
                if line.trim() == "```" {
                    break;
                }
                body.extend([line.strip_prefix(indent).unwrap_or(line), "\n"]);
            }
            match (language, page.examples.last_mut()) {
                ("sh", _) => page.examples.push(Example { location, script: body, output: None }),
                ("text", Some(example)) if follows_example => example.output = Some(body),
                _ => {}
            }
            follows_example = language == "sh";
        }
        Ok(page)
    }

    /// The targets of inline links, images and link reference definitions.
    fn links(&self) -> Vec<String> {
        let mut links = Vec::new();
        for paragraph in self.prose.split("\n\n") {
            // Every second segment between backticks is a code span.
            let text: String = paragraph.split('`').step_by(2).collect();
            let inline = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
            let definitions = text.lines().filter_map(|line| {
                let (label, target) = line.strip_prefix('[')?.split_once("]: ")?;
                (!label.starts_with('^') && !label.contains(']')).then_some(target)
            });
            // A title may follow the target.
            let targets = inline.chain(definitions).filter_map(|target| target.split_whitespace().next());
            links.extend(targets.map(str::to_owned));
        }
        links
    }

    /// The anchors that GitHub generates for the headings.
    fn anchors(&self) -> HashSet<String> {
        let mut counts = HashMap::<String, usize>::new();
        let mut anchors = HashSet::new();
        for heading in self.prose.lines().filter(|line| line.starts_with('#')) {
            let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
            let slug = title.replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "");
            let count = counts.entry(slug.clone()).or_default();
            anchors.insert(if *count == 0 { slug } else { format!("{slug}-{count}") });
            *count += 1;
        }
        anchors
    }
}

fn ip(arguments: &[&str]) -> Result<String> {
    tools::run(Command::new("ip").args(arguments))
}

/// Network namespaces connected by a bridge. Dropping the network kills all processes in it.
struct Network {
    prefix: String,
    machines: usize,
}

impl Network {
    /// Creates the machines `10.42.0.1` and up.
    fn new(machines: usize) -> Result<Network> {
        static NEXT_ID: AtomicUsize = AtomicUsize::new(0);
        let prefix = format!("docs{}-{}", std::process::id(), NEXT_ID.fetch_add(1, Ordering::Relaxed));
        let network = Network { prefix, machines };
        network.build().map(|()| network)
    }

    fn build(&self) -> Result<()> {
        let switch = self.name(0);
        ip(&["netns", "add", &switch])?;
        ip(&["-n", &switch, "link", "add", "br0", "type", "bridge"])?;
        ip(&["-n", &switch, "link", "set", "br0", "up"])?;
        for n in 1..=self.machines {
            let machine = self.name(n);
            let port = format!("p{n}");
            ip(&["netns", "add", &machine])?;
            ip(&[
                "-n", &machine, "link", "add", "eth0", "type", "veth", "peer", "name", &port, "netns",
                &switch,
            ])?;
            ip(&["-n", &switch, "link", "set", &port, "master", "br0", "up"])?;
            ip(&["-n", &machine, "addr", "add", &format!("10.42.0.{n}/24"), "dev", "eth0"])?;
            ip(&["-n", &machine, "link", "set", "eth0", "up"])?;
            ip(&["-n", &machine, "link", "set", "lo", "up"])?;
        }
        Ok(())
    }

    fn name(&self, machine: usize) -> String {
        format!("{}-{machine}", self.prefix)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for machine in 0..=self.machines {
            let name = self.name(machine);
            for pid in ip(&["netns", "pids", &name]).unwrap_or_default().split_whitespace() {
                let _ = Command::new("kill").args(["-9", pid]).output();
            }
            let _ = ip(&["netns", "del", &name]);
        }
    }
}

/// A shell on a machine, which keeps its variables and jobs from one block to the next.
struct Shell {
    machine: usize,
    dir: PathBuf,
    child: Child,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
}

impl Shell {
    fn open(network: &Network, machine: usize, root: &Path) -> Result<Shell> {
        let dir = root.join(machine.to_string());
        std::fs::create_dir(&dir)?;
        let binary = process::binary()?;
        let path = format!(
            "{}:{}:{}",
            binary.parent().context("the binary has no directory")?.display(),
            tools::python().parent().context("Python has no directory")?.display(),
            std::env::var("PATH").unwrap_or_default()
        );
        let mut child = Command::new("ip")
            .args(["netns", "exec", &network.name(machine), "bash", "--norc"])
            .current_dir(&dir)
            .env("PATH", path)
            .env("HOME", &dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::inherit())
            .spawn()?;
        let stdin = child.stdin.take();
        let stdout = child.stdout.take();
        let mut shell = Shell {
            machine,
            dir,
            child,
            stdin: stdin.context("stdin")?,
            stdout: BufReader::new(stdout.context("stdout")?),
        };
        shell.run("trap 'echo FAILED: $BASH_COMMAND' ERR")?;
        shell.run("unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY")?;
        // The machines share a file system: `scp -r DIR 10.42.0.N:TARGET` copies to `../N/TARGET`.
        shell.run(r#"scp() { local to=${3##*.}; cp -r "$2" "../${to/://}"; }"#)?;
        Ok(shell)
    }

    /// Opens a shell on machine 1, and starts a playground in it.
    fn open_with_playground(network: &Network, root: &Path) -> Result<Shell> {
        let mut shell = Shell::open(network, 1, root)?;
        shell.run("rutile playground >playground.log 2>&1 &")?;
        shell.wait_for("mysql -h 127.0.0.1 -P 4000 -u root -e 'SELECT 1'")?;
        Ok(shell)
    }

    /// Runs commands and returns their standard output. Fails if any command fails.
    fn run(&mut self, block: &str) -> Result<String> {
        const END: &str = "-- end of the block --";
        writeln!(self.stdin, "{block}\necho '{END}'")?;
        let mut text = String::new();
        loop {
            let mut line = String::new();
            ensure!(self.stdout.read_line(&mut line)? > 0, "the shell of machine {} ended", self.machine);
            if let Some(unterminated_line) = line.trim_end().strip_suffix(END) {
                text.push_str(unterminated_line);
                break;
            }
            text.push_str(&line);
        }
        ensure!(!text.contains("FAILED: "), "machine {}:\n{block}\n{text}{}", self.machine, self.logs());
        Ok(text)
    }

    /// Runs an example, and compares its output with the output shown on the page, if there is any.
    fn run_example(&mut self, example: &Example) -> Result<String> {
        let script = example.script.replace("\nN=1 ", &format!("\nN={} ", self.machine));
        let output = self.run(&script).with_context(|| example.location.clone())?;
        eprintln!("{}\n{script}{output}", example.location);
        if let Some(documented) = &example.output {
            ensure!(
                output == *documented,
                "{}: the page shows\n{documented}but the output is\n{output}",
                example.location
            );
        }
        Ok(output)
    }

    /// Repeats a command until it succeeds.
    fn wait_for(&mut self, command: &str) -> Result<()> {
        let start = Instant::now();
        while !self.run(&format!("if {command} >/dev/null 2>&1; then echo ready; fi"))?.contains("ready") {
            if start.elapsed() > READY_TIMEOUT {
                bail!(
                    "machine {}: {command} still fails after {READY_TIMEOUT:?}{}",
                    self.machine,
                    self.logs()
                );
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }

    fn logs(&self) -> String {
        let read = |name: &str| std::fs::read_to_string(self.dir.join(name)).unwrap_or_default();
        ["playground.log", "pd.log", "kv.log", "sql.log"]
            .map(|name| format!("\n== {name}\n{}", read(name)))
            .concat()
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
