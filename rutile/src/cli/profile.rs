//! Connection profiles, and the environment variables that name a cluster.
//!
//! A command that connects to a cluster takes each connection option from its flag, or else from its
//! variable, or else from the selected profile. The last two become the defaults of the flags, so the commands
//! know nothing of them.
//!
//! These rules keep a command from reaching a cluster that the user did not mean:
//!
//! - Servers are not affected, although some have a flag `--pd`.
//! - There is no default profile.
//! - A selected profile never falls back to the address of the local machine.
//! - A selected profile is refused if a variable would replace the profile's address.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, FromArgMatches};
use serde::Deserialize;

use super::{Cli, subcommands};

/// The id and the name of the flag.
const FLAG: &str = "profile";
const PROFILE_VARIABLE: &str = "RUTILE_PROFILE";

/// Returns the value of an environment variable.
type Environment<'a> = &'a dyn Fn(&str) -> Option<OsString>;

/// Default values, each with the id of its flag.
type Defaults = Vec<(&'static str, OsString)>;

/// A table of the profiles file. Its keys are the flags of the same names.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
struct Profile {
    #[serde(default)]
    pd: Vec<String>,
    server: Option<String>,
    user: Option<String>,
    password_file: Option<PathBuf>,
    certs: Option<PathBuf>,
}

impl Profile {
    /// Reads a profile, and makes its paths independent of the working directory.
    fn read(name: &str, environment: Environment) -> Result<Profile, String> {
        let home = non_empty(environment, "HOME").map(PathBuf::from);
        let config_dir = non_empty(environment, "XDG_CONFIG_HOME").map(PathBuf::from);
        let config_dir = config_dir.or_else(|| Some(home.as_ref()?.join(".config")));
        let dir = config_dir.ok_or("profiles need HOME or XDG_CONFIG_HOME to be set")?.join("rutile");
        let path = dir.join("profiles.toml");
        let file = path.display();
        let text = std::fs::read_to_string(&path)
            .map_err(|error| format!("cannot read the profile \"{name}\" from {file}: {error}"))?;
        // The full error would quote the line, in which someone may have tried to store a password.
        let mut profiles: BTreeMap<String, Profile> = toml::from_str(&text).map_err(|error| {
            let start = error.span().map_or(0, |span| span.start);
            let line = 1 + text.bytes().take(start).filter(|byte| *byte == b'\n').count();
            format!("{file}, line {line}: {}", error.message())
        })?;
        let Some(mut profile) = profiles.remove(name) else {
            let names: Vec<String> = profiles.into_keys().collect();
            return Err(format!("{file} has no profile \"{name}\"; its profiles are [{}]", names.join(", ")));
        };
        for path in [&mut profile.password_file, &mut profile.certs].into_iter().flatten() {
            *path = resolve(path, &dir, home.as_deref());
        }
        Ok(profile)
    }
}

fn resolve(path: &Path, dir: &Path, home: Option<&Path>) -> PathBuf {
    match (path.strip_prefix("~"), home) {
        (Ok(rest), Some(home)) => home.join(rest),
        _ => dir.join(path),
    }
}

fn non_empty(environment: Environment, name: &str) -> Option<OsString> {
    environment(name).filter(|value| !value.is_empty())
}

fn has_flag(command: &Command, id: &str) -> bool {
    command.get_arguments().any(|arg| arg.get_id() == id)
}

/// Adds `--profile` to each command that has `--server` or the flags of [`super::ClusterArgs`].
pub(super) fn add_flag(command: Command) -> Command {
    let has_cluster_args = command.get_groups().any(|group| group.get_id() == "ClusterArgs");
    let command = command.mut_subcommands(add_flag);
    if !has_cluster_args && !has_flag(&command, "server") {
        return command;
    }
    let help = "Connection profile in ~/.config/rutile/profiles.toml. Defaults to RUTILE_PROFILE";
    command.arg(Arg::new(FLAG).long(FLAG).value_name("NAME").help(help).global(has_cluster_args))
}

/// Parses a command line, including the program's name.
pub(super) fn parse(mut args: Vec<OsString>, environment: Environment) -> Result<Cli, clap::Error> {
    let mut root = Cli::definitions();
    subcommands::move_before_options(&root, &mut args);
    let mut matches = root.try_get_matches_from_mut(&args)?;
    // Parsing has copied the global flags to the subcommands that it has entered.
    let mut command = &root;
    let mut given = &matches;
    while let Some((name, inner)) = given.subcommand() {
        command = command.find_subcommand(name).expect("the parser has found it");
        given = inner;
    }
    if has_flag(command, FLAG) {
        let defaults = defaults(command, given, environment)
            .map_err(|message| clap::Error::raw(ErrorKind::InvalidValue, message + "\n"))?;
        matches = set_defaults(Cli::definitions(), &defaults).try_get_matches_from(&args)?;
    }
    Cli::from_arg_matches(&matches)
}

/// Returns the values that the environment and the selected profile have for a command's flags.
fn defaults(command: &Command, given: &ArgMatches, environment: Environment) -> Result<Defaults, String> {
    let variable = |name: &str| non_empty(environment, name);
    let flag = given.get_one::<String>(FLAG);
    let name = flag.cloned().or_else(|| Some(variable(PROFILE_VARIABLE)?.to_string_lossy().into_owned()));
    let profile = name.as_ref().map(|name| Profile::read(name, environment)).transpose()?.unwrap_or_default();

    let (address_id, address_variable, in_profile) = if has_flag(command, "pd") {
        ("pd", "RUTILE_PD", profile.pd.join(","))
    } else {
        ("server", "RUTILE_SERVER", profile.server.unwrap_or_default())
    };
    let address = match (variable(address_variable), &name) {
        _ if given.value_source(address_id) == Some(ValueSource::CommandLine) => None,
        (Some(address), Some(name)) if address != *in_profile => {
            return Err(format!(
                "{address_variable} would replace the address of the profile \"{name}\"; unset it, or pass \
                 --{address_id}"
            ));
        }
        (Some(address), _) => Some((address, address_variable.to_owned())),
        (None, Some(name)) if in_profile.is_empty() => {
            return Err(format!(
                "the profile \"{name}\" has no {address_id}; add it, or pass --{address_id}"
            ));
        }
        (None, Some(name)) => Some((in_profile.into(), format!("the profile \"{name}\""))),
        (None, None) => None,
    };
    // A variable that was set long ago is easily forgotten.
    if let Some((address, source)) = &address
        && flag.is_none()
        && std::io::stderr().is_terminal()
    {
        eprintln!("Using {} from {source}.", address.display());
    }

    // The commands read this variable themselves, and only if they have no file. It may be empty.
    let password_file = profile.password_file.filter(|_| environment("RUTILE_PASSWORD").is_none());
    let values = [
        (address_id, address.map(|(address, _)| address)),
        ("user", variable("RUTILE_USER").or(profile.user.map(OsString::from))),
        ("password_file", password_file.map(OsString::from)),
        ("certs", variable("RUTILE_CERTS").or(profile.certs.map(OsString::from))),
    ];
    Ok(values.into_iter().filter_map(|(id, value)| Some((id, value?))).collect())
}

/// Replaces the defaults in all commands that have `--profile`.
fn set_defaults(command: Command, defaults: &Defaults) -> Command {
    let command = command.mut_subcommands(|subcommand| set_defaults(subcommand, defaults));
    if !has_flag(&command, FLAG) {
        return command;
    }
    command.mut_args(|arg| match defaults.iter().find(|(id, _)| arg.get_id() == *id) {
        Some((_, value)) => arg.default_value(value.clone()),
        None => arg,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROFILES: &str = "\
        [prod]\npd = ['p:1', 'p:2']\nserver = 'p:4'\nuser = 'ops'\npassword-file = '/pw'\ncerts = '~/certs'\n\
        [bare]\ncerts = 'relative'\n";

    /// Parses a command line that starts with variables, and returns the result's `Debug` form or the error.
    fn parsed_with(profiles: &str, line: &str) -> String {
        let dir = tempfile::tempdir().unwrap();
        let home = dir.path().to_str().unwrap();
        std::fs::create_dir_all(dir.path().join(".config/rutile")).unwrap();
        std::fs::write(dir.path().join(".config/rutile/profiles.toml"), profiles).unwrap();
        let mut variables: BTreeMap<&str, &str> = line.split(' ').map_while(|w| w.split_once('=')).collect();
        let args = line.split(' ').skip(variables.len()).map(OsString::from).collect();
        variables.insert("HOME", home);
        let text = match parse(args, &|name| variables.get(name).map(OsString::from)) {
            Ok(cli) => format!("{:?}", cli.command),
            Err(error) => error.to_string(),
        };
        text.replace(home, "HOME")
    }

    #[track_caller]
    fn check(line: &str, expected: &str) {
        let parsed = parsed_with(PROFILES, line);
        assert!(parsed.contains(expected), "{line}: {parsed}");
    }

    #[test]
    fn every_operator_command_reads_the_profile() {
        for command in ["ctl stores", "ctl node remove 1", "doctor", "bug-report"] {
            let expected = r#"pd: ["p:1", "p:2"], certs: Some("HOME/certs")"#;
            check(&format!("rutile {command} --profile prod"), expected);
            check(&format!("RUTILE_PROFILE=prod rutile {command}"), expected);
        }
        check("rutile ctl --profile prod operators show", r#"pd: ["p:1", "p:2"]"#);
        let commands = [
            "backup u",
            "backup stop u",
            "restore u",
            "export u",
            "import f",
            "migrate cutover",
            "migrate discard",
        ];
        for command in commands {
            let expected =
                r#"server: "p:4", user: "ops", password_file: Some("/pw"), certs: Some("HOME/certs")"#;
            check(&format!("rutile {command} --profile prod"), expected);
        }
        check("rutile migrate check --profile prod", r#"server: Some("p:4")"#);
        check("rutile doctor --profile bare --pd f:1", r#"certs: Some("HOME/.config/rutile/relative")"#);
    }

    #[test]
    fn flags_override_variables_which_override_the_profile() {
        let variables = "RUTILE_PD=e:1,e:2 RUTILE_SERVER=e:4 RUTILE_USER=e RUTILE_CERTS=e RUTILE_PASSWORD=";
        check(
            "RUTILE_PROFILE=prod RUTILE_USER=e RUTILE_CERTS=e RUTILE_PASSWORD= rutile restore u",
            r#"server: "p:4", user: "e", password_file: None, certs: Some("e")"#,
        );
        check(&format!("{variables} rutile ctl stores"), r#"pd: ["e:1", "e:2"], certs: Some("e")"#);
        for command in ["ctl --pd f:1 --certs f stores", "ctl stores --pd f:1 --certs f"] {
            check(&format!("{variables} rutile {command}"), r#"pd: ["f:1"], certs: Some("f")"#);
        }
        check(&format!("{variables} rutile restore u"), r#"server: "e:4", user: "e", password_file: None"#);
        check(
            &format!("{variables} rutile restore u --server f:4 --user f --password-file f"),
            r#"server: "f:4", user: "f", password_file: Some("f")"#,
        );
        check("RUTILE_PROFILE=prod RUTILE_PD= rutile doctor", r#"pd: ["p:1", "p:2"]"#);
        check("RUTILE_PROFILE=bare rutile doctor --profile prod", r#"pd: ["p:1", "p:2"]"#);
    }

    #[test]
    fn no_cluster_is_chosen_by_surprise() {
        for server in ["kv", "sql"] {
            check(&format!("RUTILE_PROFILE=prod RUTILE_PD=e:1 rutile {server}"), "pd: []");
        }
        for server in ["playground", "start", "pd", "kv", "sql", "proxy --nodes n"] {
            check(&format!("RUTILE_PROFILE=prod rutile {server}"), "certs: None");
            check(&format!("rutile {server} --profile prod"), "unexpected argument");
        }
        assert!(parsed_with("[default]\nserver = 'd:4'", "rutile restore u").contains("127.0.0.1:4000"));
        check("rutile restore u --profile bare", "the profile \"bare\" has no server");
        check("RUTILE_SERVER=e:4 rutile restore u --profile prod", "RUTILE_SERVER would replace");
        check("RUTILE_SERVER=e:4 RUTILE_PROFILE=prod rutile restore u", "RUTILE_SERVER would replace");
        check("RUTILE_SERVER=p:4 rutile restore u --profile prod", r#"server: "p:4""#);
        check("rutile doctor --profile typo", "no profile \"typo\"; its profiles are [bare, prod]");
        check("RUTILE_PROFILE=typo rutile backup verify u", "Verify");
    }

    #[test]
    fn pd_address_gets_the_default_port() {
        check("RUTILE_PD=a,b:1,::1 rutile doctor", r#"pd: ["a:2379", "b:1", "[::1]:2379"]"#);
        for command in ["ctl stores", "kv", "sql"] {
            check(&format!("rutile {command} --pd http://a,[::1]"), r#"pd: ["a:2379", "[::1]:2379"]"#);
        }
        assert!(parsed_with("[p]\npd = ['a']", "rutile doctor --profile p").contains(r#"pd: ["a:2379"]"#));
        check("rutile doctor --pd a:port", "expected HOST or HOST:PORT");
    }

    #[test]
    fn options_may_precede_their_subcommand() {
        for command in [
            "backup --profile prod list u",
            "backup --profile=prod --password-file list stop u",
            "--profile prod backup list u",
            "migrate --profile prod discard",
        ] {
            check(&format!("rutile {command}"), r#"server: "p:4", user: "ops""#);
        }
        check("rutile backup --user list list u", r#"Some(List { place: "u""#);
        check("rutile backup --database list u", r#"command: None, place: Some("u")"#);
        check("rutile backup --continuous list u", "unexpected argument '--continuous'");
        check("rutile --profile prod ctl stores", r#"pd: ["p:1", "p:2"]"#);
        check("rutile ctl --pd a:1 stores --pd b:1", r#"pd: ["b:1"]"#);
    }

    #[test]
    fn password_is_refused_and_not_shown() {
        let error = parsed_with("[prod]\npassword = 'hunter2'", "rutile restore u --profile prod");
        assert!(error.contains("line 2: unknown field `password`") && !error.contains("hunter2"), "{error}");
    }
}
