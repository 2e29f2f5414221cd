//! Standard output of commands.

use std::io::Write;

/// Prints a line like `println!`, but exits silently if stdout is closed, as with `| head`.
macro_rules! say {
    ($($text:tt)*) => { $crate::output::say_line(&format!($($text)*)) };
}

/// Prints a line, and exits the process if stdout cannot be written.
pub fn say_line(line: &str) {
    if let Err(error) = writeln!(std::io::stdout(), "{line}") {
        let is_closed = error.kind() == std::io::ErrorKind::BrokenPipe;
        if !is_closed {
            eprintln!("rutile: cannot write to stdout: {error}");
        }
        std::process::exit(i32::from(!is_closed));
    }
}
