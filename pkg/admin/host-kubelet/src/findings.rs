//! Builds the findings of `svcnet check --with-kubelet`.

use svcnet_check::{Finding, Verdict};

pub(crate) const SETTINGS: &str = "kubelet settings";

/// Joins messages in one line. A question needs no further separator.
pub(crate) fn join(messages: &[String]) -> String {
    messages.join("; ").replace("?; ", "? ")
}

pub(crate) fn ok(what: &str, detail: impl ToString) -> Finding {
    finding(what, Verdict::Fine, detail.to_string())
}

pub(crate) fn missing(what: &str, detail: String) -> Finding {
    finding(what, Verdict::Missing, detail)
}

pub(crate) fn finding(what: &str, verdict: Verdict, detail: String) -> Finding {
    Finding {
        what: what.to_string(),
        verdict,
        detail,
    }
}
