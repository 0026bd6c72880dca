//! Build options of the kernel, for messages about what it lacks.

use std::fmt;

/// Ends an error that is due to a missing option.
pub(crate) const SEE_CHECK: &str = "`svcnet check` shows the remedy";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct KernelOption {
    /// The name without `CONFIG_`.
    pub name: &'static str,
    /// `None` if the option has no module of its own.
    pub module: Option<&'static str>,
}

impl KernelOption {
    pub const fn new(name: &'static str) -> Self {
        Self { name, module: None }
    }

    pub const fn with_module(name: &'static str, module: &'static str) -> Self {
        Self {
            name,
            module: Some(module),
        }
    }
}

impl fmt::Display for KernelOption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CONFIG_{}", self.name)?;
        match self.module {
            Some(module) => write!(f, " (module {module})"),
            None => Ok(()),
        }
    }
}
