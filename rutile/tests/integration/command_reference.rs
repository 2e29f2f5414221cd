//! Generates `docs/reference/commands.md` from the command-line definitions, and checks the manual pages.
//!
//! The test fails if the page is out of date. `UPDATE_GOLDENFILES=1` rewrites it.

use std::path::Path;

use anyhow::{Context, Result};
use clap::{Arg, ArgAction, Command};
use rutile::cli::Cli;

const INTRODUCTION: &str = "\
# Command reference

<!-- Generated. To update: UPDATE_GOLDENFILES=1 scripts/test.sh -p rutile --test integration command_reference -->

This page lists every command of `rutile`, as `rutile COMMAND --help` and the manual pages do. Without a command,
`rutile` runs the [playground](#rutile-playground). `rutile --version` prints the release.

[The command line](../operating/command-line.md) describes connection profiles, environment variables and output formats.
The [configuration reference](configuration.md) lists the keys of the servers' configuration files.

";

fn built_definitions() -> Command {
    let mut root = Cli::definitions().disable_help_subcommand(true);
    root.build();
    root
}

fn visible_subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set())
}

/// Returns the whole command, such as `rutile ctl stores`.
fn full_name(command: &Command) -> &str {
    command.get_bin_name().expect("the definitions are built")
}

fn about(command: &Command) -> Result<String> {
    Ok(command.get_about().with_context(|| format!("{} has no description", full_name(command)))?.to_string())
}

fn table_of_subcommands(command: &Command) -> Result<String> {
    let mut table = "| Command | Description |\n|---|---|\n".to_owned();
    for subcommand in visible_subcommands(command) {
        let anchor = full_name(subcommand).replace(' ', "-");
        table += &format!("| [`{}`](#{anchor}) | {}. |\n", subcommand.get_name(), about(subcommand)?);
    }
    Ok(table)
}

fn argument_row(arg: &Arg) -> Result<String> {
    let mut syntax: Vec<String> = Vec::new();
    syntax.extend(arg.get_short().map(|short| format!("-{short},")));
    syntax.extend(arg.get_long().map(|long| format!("--{long}")));
    let help = arg.get_help().with_context(|| format!("{} has no description", arg.get_id()))?;
    let mut description = format!("{help}.");
    if arg.get_action().takes_values() {
        syntax.extend(arg.get_value_names().unwrap_or_default().iter().map(ToString::to_string));
        let choices: Vec<String> =
            arg.get_possible_values().iter().map(|v| v.get_name().to_owned()).collect();
        if !choices.is_empty() {
            description += &format!(" Values: `{}`.", choices.join("`, `"));
        }
        if let [default] = arg.get_default_values() {
            description += &format!(" Built-in default: `{}`.", default.display());
        }
    }
    if arg.is_global_set() {
        description += " It can also follow a subcommand.";
    }
    let cell = |text: &str| text.replace('|', "\\|");
    Ok(format!("| `{}` | {} |\n", cell(&syntax.join(" ")), cell(&description)))
}

/// Returns the sections of a command and of its subcommands.
fn sections(command: &Command, parent: &Command, depth: usize) -> Result<String> {
    let usage = command.clone().render_usage().to_string();
    let usage: Vec<&str> = usage.trim_start_matches("Usage:").lines().map(str::trim).collect();
    let heading = "#".repeat(depth);
    let mut text = format!("\n{heading} `{}`\n\n{}.\n\n", full_name(command), about(command)?);
    text += &format!("```text\n{}\n```\n", usage.join("\n"));

    let is_inherited = |arg: &Arg| parent.get_arguments().any(|other| other.is_global_set() && other == arg);
    let mut rows = String::new();
    for arg in command.get_arguments() {
        if !arg.is_hide_set() && !matches!(arg.get_action(), ArgAction::Help) && !is_inherited(arg) {
            let mut own = arg.clone();
            if !command.has_subcommands() {
                own = own.global(false);
            }
            rows += &argument_row(&own).with_context(|| full_name(command).to_owned())?;
        }
    }
    if !rows.is_empty() {
        text += &format!("\n| Argument | Description |\n|---|---|\n{rows}");
    }
    if command.has_subcommands() {
        text += &format!("\n{}", table_of_subcommands(command)?);
    }
    for subcommand in visible_subcommands(command) {
        text += &sections(subcommand, command, depth + 1)?;
    }
    Ok(text)
}

#[test]
fn command_reference_is_up_to_date() -> Result<()> {
    let root = built_definitions();
    let mut page = INTRODUCTION.to_owned() + &table_of_subcommands(&root)?;
    for command in visible_subcommands(&root) {
        page += &sections(command, &root, 2)?;
    }
    let dir = Path::new(&std::env::var("CARGO_MANIFEST_DIR")?).join("../docs/reference");
    let mut mint = goldenfile::Mint::new(dir);
    std::fs::write(mint.new_goldenpath("commands.md")?, page)?;
    Ok(())
}

#[test]
fn each_command_has_a_manual_page() -> Result<()> {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path().join("man1");
    Cli::write_manual_pages(&dir)?;
    let root = built_definitions();
    let mut commands = vec![&root];
    while let Some(command) = commands.pop() {
        let name = command.get_bin_name().unwrap_or("rutile").replace(' ', "-");
        let path = dir.join(format!("{name}.1"));
        let page = std::fs::read_to_string(&path).with_context(|| name.clone())?;
        assert!(page.contains(&format!(".TH {name} 1")), "{page}");
        commands.extend(visible_subcommands(command));
    }
    let page = std::fs::read_to_string(dir.join("rutile-ctl-node-remove.1"))?;
    assert!(page.contains("\\-\\-wait") && page.contains("\\-\\-profile"), "{page}");
    Ok(())
}
