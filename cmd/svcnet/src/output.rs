//! Replaces the print macros of the standard library in this crate, so that no command passes on control
//! characters from the cluster's objects. Commands that need a writer use `svcnet_text::terminal`.
//!
//! They do not panic if the reader has closed the pipe, as `head` does: the command finishes without output.

use std::io::{self, Write as _};

use svcnet_text::terminal::printable_lines;

macro_rules! print {
    ($($argument:tt)+) => {
        $crate::output::to_stdout(&format!($($argument)+), "")
    };
}

macro_rules! println {
    () => {
        $crate::output::to_stdout("", "\n")
    };
    ($($argument:tt)+) => {
        $crate::output::to_stdout(&format!($($argument)+), "\n")
    };
}

macro_rules! eprintln {
    ($($argument:tt)+) => {
        $crate::output::to_stderr(&format!($($argument)+))
    };
}

pub(crate) fn to_stdout(text: &str, end: &str) {
    if let Err(error) = write!(io::stdout(), "{}{end}", printable_lines(text))
        && error.kind() != io::ErrorKind::BrokenPipe
    {
        to_stderr(&format!("svcnet: cannot write the output: {error}"));
        std::process::exit(1);
    }
}

pub(crate) fn to_stderr(line: &str) {
    _ = writeln!(io::stderr(), "{}", printable_lines(line));
}
