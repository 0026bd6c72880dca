//! The question before data is deleted.

use std::fs::OpenOptions;
use std::io::{self, IsTerminal as _, Write as _};

use svcnet_text::terminal;

use super::DataPlan;
use super::operation::Operation;

pub(super) fn is_interactive() -> bool {
    io::stdin().is_terminal()
}

pub(super) fn confirm(plan: &DataPlan) -> bool {
    confirm_deletion(
        &describe(plan),
        "`svcnet backup FILE --volumes` saves the data, with the keys that snapshots need.",
    )
}

/// Puts the volumes last, because the start of a long list scrolls off the screen.
fn describe(plan: &DataPlan) -> String {
    let shown = plan.operations.iter().filter(|operation| !operation.is_silent());
    let (volumes, others): (Vec<_>, Vec<_>) =
        shown.partition(|operation| matches!(operation, Operation::Volume { .. }));

    let mut text = String::new();
    for (path, reason) in &plan.kept {
        text += &format!("keep {}: {reason}\n", path.display());
    }
    for operation in others.into_iter().chain(volumes) {
        text += &format!("{operation}\n");
    }
    text
}

/// Shows the lines of `operations` and asks. It returns true without a terminal, and false at the end of the
/// input.
pub fn confirm_deletion(operations: &str, advice: &str) -> bool {
    if !is_interactive() {
        return true;
    }

    let mut text = String::from("This will:\n");
    for line in operations.lines() {
        text += &format!("  {}\n", terminal::printable(line));
    }
    text += &format!("It cannot be undone. {advice}\nDelete this data? [y/N] ");

    // The question must be visible even if the output is redirected.
    let tty = OpenOptions::new().write(true).open("/dev/tty");
    if tty.and_then(|mut tty| tty.write_all(text.as_bytes())).is_err() {
        _ = io::stderr().write_all(text.as_bytes());
    }

    let mut answer = String::new();
    io::stdin().read_line(&mut answer).is_ok() && matches!(answer.trim().to_lowercase().as_str(), "y" | "yes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_are_listed_right_above_the_question() {
        let mut plan = DataPlan::default();
        plan.push(Operation::Volume {
            data_dir: "/data".into(),
            path: "/volumes/db".into(),
        });
        plan.push(Operation::File("/data/token".into()));
        plan.keep("/photos".as_ref(), "a mount point");

        assert_eq!(
            describe(&plan),
            "keep /photos: a mount point\ndelete /data/token\ndelete the volume /volumes/db\n"
        );
    }
}
