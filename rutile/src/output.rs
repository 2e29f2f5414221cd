//! What commands print.

use std::io::Write;

/// Prints a line, as `println!` does. Who reads no more (`| head`) ends the command without a word.
macro_rules! say {
    ($($text:tt)*) => { $crate::output::say_line(&format!($($text)*)) };
}

pub fn say_line(line: &str) {
    if let Err(error) = writeln!(std::io::stdout(), "{line}") {
        let is_closed = error.kind() == std::io::ErrorKind::BrokenPipe;
        if !is_closed {
            eprintln!("rutile: nothing can be printed: {error}");
        }
        std::process::exit(i32::from(!is_closed));
    }
}
