//! Limits the memory of the compiled patterns of one Ingress or route.
//!
//! The outcome depends only on the object, so it is the same on all nodes and after a restart. The budget is
//! thread-local because patterns are compiled deep inside the parsers of annotations, snippets and matches.

use std::cell::Cell;

use anyhow::{Result, bail};

const OBJECT_MIB_MAX: usize = 2;

thread_local! {
    /// The bytes left for the object that this thread is reading, if any.
    static REMAINING: Cell<Option<usize>> = const { Cell::new(None) };
}

/// Restores the previous budget, also after a panic.
struct BudgetGuard(Option<usize>);

impl Drop for BudgetGuard {
    fn drop(&mut self) {
        REMAINING.set(self.0);
    }
}

/// Runs `read` with a new budget, which all patterns that it compiles share.
pub(crate) fn for_object<T>(read: impl FnOnce() -> T) -> T {
    let _guard = BudgetGuard(REMAINING.replace(Some(OBJECT_MIB_MAX << 20)));
    read()
}

/// Charges the current budget. Patterns outside an object, such as those of the ConfigMap, are not charged.
pub(super) fn charge(bytes: usize) -> Result<()> {
    let Some(remaining) = REMAINING.get() else {
        return Ok(());
    };
    if bytes > remaining {
        bail!(
            "the object's regular expressions compile to more than {OBJECT_MIB_MAX} MiB: \
             replace counts such as {{1,1000}} with + or *, or split the object"
        );
    }

    REMAINING.set(Some(remaining - bytes));
    Ok(())
}
