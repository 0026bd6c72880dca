//! Errors, with the texts of cel-go.

use std::fmt::{self, Write as _};
use std::sync::Arc;

/// The errors in an expression. For each one, it displays `ERROR: <input>:1:5: ...`, the line of
/// the source and a caret. Kubernetes puts `compilation failed: ` before that.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompileError {
    text: String,
    /// The variables that the expression refers to, if it has passed the type check.
    variables: Vec<String>,
}

/// Why an evaluation has no result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EvalError {
    /// The expression cost more than [`crate::Budget::PER_EXPRESSION`].
    CostLimit,
    /// The expression cost more than what remained of the budget.
    OutOfBudget,
    /// Any other error, such as `no such key: x`. The operators `&&` and `||` can absorb it.
    Failed(Arc<str>),
}

pub(crate) type Result<T, E = EvalError> = std::result::Result<T, E>;

/// A problem at a byte offset of the source.
#[derive(Clone, Debug)]
pub(crate) struct Issue {
    pub(crate) offset: u32,
    pub(crate) message: String,
}

/// The maximum number of issues reported for an expression, as in cel-go.
pub(crate) const ISSUES_MAX: usize = 100;
/// Longer lines are not quoted, so that the message is not many times as large as the source.
const QUOTED_BYTES_MAX: usize = 16384;
/// The message of an evaluation error is truncated to this length. It may quote a value of any size, and
/// callers collect many messages.
const MESSAGE_BYTES_MAX: usize = 4096;
/// How cel-go begins the message for operands that fit no overload of a function.
pub(crate) const NO_OVERLOAD: &str = "no such overload";
/// How cel-go begins the message for a panic, which ends the evaluation.
pub(crate) const INTERNAL_ERROR: &str = "internal error: ";

/// A writer that fails when it is full.
struct BoundedWriter {
    text: String,
}

impl fmt::Write for BoundedWriter {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let capacity = MESSAGE_BYTES_MAX - self.text.len();
        let end = (0..=capacity.min(text.len())).rfind(|end| text.is_char_boundary(*end));
        self.text.push_str(&text[..end.unwrap_or(0)]);

        if text.len() > capacity {
            Err(fmt::Error)
        } else {
            Ok(())
        }
    }
}

impl CompileError {
    pub(crate) fn new(source: &str, mut issues: Vec<Issue>) -> Self {
        issues.sort_by_key(|issue| issue.offset);

        let mut text = String::new();
        for Issue { offset, message } in issues {
            let (before, after) = source.split_at_checked(offset as usize).unwrap_or((source, ""));
            let left = before.rsplit('\n').next().unwrap_or_default();
            let right = after.split('\n').next().unwrap_or_default();
            let line = before.matches('\n').count() + 1;
            let column = left.chars().count() + 1;

            let separator = if text.is_empty() { "" } else { "\n" };
            let _ = write!(text, "{separator}ERROR: <input>:{line}:{column}: {message}");

            if !source.is_empty() && left.len() + right.len() <= QUOTED_BYTES_MAX {
                let quoted = format!("{left}{right}").replace('\t', " ");
                let dots: String = left
                    .chars()
                    .map(|c| if c.is_ascii() { '.' } else { '．' })
                    .collect();
                let is_wide = right.starts_with(|c: char| !c.is_ascii());
                let caret = if is_wide { '＾' } else { '^' };
                let _ = write!(text, "\n | {quoted}\n | {dots}{caret}");
            }
        }

        Self {
            text,
            variables: Vec::new(),
        }
    }

    pub(crate) fn without_location(message: &str) -> Self {
        Self {
            text: format!("ERROR: <input>:-1:0: {message}"),
            variables: Vec::new(),
        }
    }

    pub(crate) fn with_variables(self, variables: Vec<String>) -> Self {
        Self { variables, ..self }
    }

    /// Whether the expression is known to refer to a variable. This is known only for the errors that cel-go
    /// finds after the type check, such as a constant that cannot be converted.
    pub fn uses(&self, variable: &str) -> bool {
        self.variables.iter().any(|used| used == variable)
    }
}

impl fmt::Display for CompileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for CompileError {}

impl EvalError {
    pub fn new(message: impl AsRef<str>) -> Self {
        Self::formatted(format_args!("{}", message.as_ref()))
    }

    pub(crate) fn formatted(arguments: fmt::Arguments<'_>) -> Self {
        let mut writer = BoundedWriter { text: String::new() };
        if writer.write_fmt(arguments).is_err() {
            writer.text.push_str("...");
        }
        Self::Failed(writer.text.into())
    }

    pub(crate) fn no_overload() -> Self {
        Self::new(NO_OVERLOAD)
    }

    /// Whether a function or operator was applied to operands of the wrong types. The message may go on to
    /// name the function and the types.
    pub fn is_no_overload(&self) -> bool {
        // The enum is public and exhaustive, so a new variant would break its users. Only the message can
        // carry this fact, and every writer begins it with the same constant.
        matches!(self, Self::Failed(message) if message.starts_with(NO_OVERLOAD))
    }

    /// Whether the evaluation must stop, whatever operator encloses the failure.
    pub(crate) fn is_fatal(&self) -> bool {
        !matches!(self, Self::Failed(message) if !message.starts_with(INTERNAL_ERROR))
    }
}

impl fmt::Display for EvalError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::CostLimit => "operation cancelled: actual cost limit exceeded",
            Self::OutOfBudget => {
                "validation failed due to running out of cost budget, no further validation rules will be run"
            }
            Self::Failed(message) => message,
        })
    }
}

impl std::error::Error for EvalError {}

/// Returns an [`EvalError::Failed`] with a formatted message.
macro_rules! fail {
    ($($argument:tt)*) => {
        return Err($crate::error::EvalError::formatted(format_args!($($argument)*)))
    };
}
pub(crate) use fail;
