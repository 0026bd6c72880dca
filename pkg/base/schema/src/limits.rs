//! Limits that Kubernetes does not have. Each is far above what real charts need.

use std::cell::Cell;
use std::fmt;

use serde_json::Value;

use crate::shape::{RULES, subschemas};

/// Levels of nested schemas. A level takes up to two of the 128 levels that the JSON parser accepts.
const DEPTH_MAX: usize = 56;
/// Schemas within the schema of one version.
const NODES_MAX: usize = 100_000;
/// Schemas that rules can access, summed over the schemas that have rules. Each of those has its own CEL
/// types.
const RULE_SCOPE_MAX: usize = 500_000;
/// Errors or warnings per request.
pub const ERRORS_MAX: usize = 100;
/// Longer paths, values and details are truncated in an error, because many errors can repeat the same text.
pub(crate) const ERROR_TEXT_BYTES_MAX: usize = 16 << 10;
/// Paths of unknown fields per request.
pub(crate) const UNKNOWN_FIELDS_MAX: usize = 1000;
/// Comparisons of a value with a schema, per request. `anyOf` and its relatives multiply them.
pub(crate) const STEPS_MAX: usize = 20_000_000;
/// The JSON size of the defaults added to one object. A request has at most 3 MiB.
pub(crate) const DEFAULTS_BYTES_MAX: usize = 4 << 20;

/// The compiled size of the regular expressions in patterns and rules. This bounds the time to check a
/// definition, while `svcnet_regex` bounds the memory that the process retains for them.
const REGEX_BYTES_MAX: usize = 256 << 20;
/// The size that is charged for a regular expression that fails to compile. A failed compilation can be as
/// expensive as the largest successful one.
pub(crate) const FAILED_REGEX_BYTES: usize = 8 << 20;

#[derive(Debug)]
pub(crate) enum LimitExceeded {
    Depth,
    Nodes,
    RuleScope,
    RegexBytes,
}

impl fmt::Display for LimitExceeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Depth => write!(f, "must not be nested more than {DEPTH_MAX} levels deep"),
            Self::Nodes => write!(f, "must not contain more than {NODES_MAX} schemas"),
            Self::RuleScope => write!(
                f,
                "must not have more than {RULE_SCOPE_MAX} schemas in the scopes of all its rules"
            ),
            Self::RegexBytes => write!(
                f,
                "the regular expressions of a definition must be valid and compile to at most {} MiB (try \
                 smaller repetition counts and character classes)",
                REGEX_BYTES_MAX >> 20
            ),
        }
    }
}

/// Bounds the time that the regular expressions of one definition take.
#[derive(Default)]
pub struct RegexBudget {
    spent_bytes: Cell<usize>,
}

impl RegexBudget {
    /// Records the compiled size of a regular expression.
    pub fn charge(&self, bytes: usize) {
        self.spent_bytes.set(self.spent_bytes.get().saturating_add(bytes));
    }

    pub(crate) fn check(&self) -> Result<(), LimitExceeded> {
        if self.spent_bytes.get() > REGEX_BYTES_MAX {
            return Err(LimitExceeded::RegexBytes);
        }
        Ok(())
    }
}

struct PendingSchema<'a> {
    schema: &'a Value,
    depth: usize,
    /// The number of ancestors that have rules.
    scopes: usize,
}

pub(crate) fn check_size(schema: &Value) -> Result<(), LimitExceeded> {
    let mut pending = vec![PendingSchema {
        schema,
        depth: 1,
        scopes: 0,
    }];
    let mut count = 0;
    let mut in_scope = 0;

    while let Some(PendingSchema {
        schema,
        depth,
        mut scopes,
    }) = pending.pop()
    {
        if schema.get(RULES).is_some() {
            scopes += 1;
        }
        count += 1;
        in_scope += scopes;

        if depth > DEPTH_MAX {
            return Err(LimitExceeded::Depth);
        }
        if count > NODES_MAX {
            return Err(LimitExceeded::Nodes);
        }
        if in_scope > RULE_SCOPE_MAX {
            return Err(LimitExceeded::RuleScope);
        }

        for (_, _, child) in subschemas(schema) {
            pending.push(PendingSchema {
                schema: child,
                depth: depth + 1,
                scopes,
            });
        }
    }

    Ok(())
}
