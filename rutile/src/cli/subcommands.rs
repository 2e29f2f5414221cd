//! Lets options precede the name of their subcommand, as in `rutile backup --profile prod list URL`.

use std::ffi::OsString;

use clap::{Arg, Command};

/// Moves the names of subcommands in front of the options that precede them. The parser then checks those
/// options against the subcommand, so none is silently ignored. `args` includes the program's name.
pub(super) fn move_before_options(root: &Command, args: &mut [OsString]) {
    let mut command = root;
    let mut options_start = 1;
    let mut index = 1;
    // The parser itself accepts global options on either side, and lets the later one win.
    while !command.get_arguments().any(Arg::is_global_set) {
        let Some(word) = args.get(index).and_then(|word| word.to_str()) else { return };
        if let Some(subcommand) = command.find_subcommand(word) {
            command = subcommand;
            args[options_start..=index].rotate_right(1);
            options_start += 1;
            index += 1;
        } else if let Some(count) = option_word_count(command, word) {
            index += count;
        } else {
            return;
        }
    }
}

/// Returns the number of words of the option that starts with `word`, or `None` if `word` is not a long option
/// of the command or of one below it.
fn option_word_count(command: &Command, word: &str) -> Option<usize> {
    let option = word.strip_prefix("--")?;
    let name = option.split_once('=').map_or(option, |(name, _)| name);
    let Some(arg) = command.get_arguments().find(|arg| arg.get_long() == Some(name)) else {
        return command.get_subcommands().find_map(|subcommand| option_word_count(subcommand, word));
    };
    let has_separate_value = arg.get_action().takes_values() && name == option;
    Some(if has_separate_value { 2 } else { 1 })
}
