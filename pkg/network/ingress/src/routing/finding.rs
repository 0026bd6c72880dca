//! Whether svcnet supports an annotation or a ConfigMap option.

use std::fmt;

/// How svcnet treats an annotation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The name without its prefix.
    pub name: String,
    pub effect: Effect,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    Served,
    /// The annotation is not needed, for this reason.
    WithoutEffect(String),
    Refused {
        reason: String,
        /// Whether the annotation restricts access, so that the paths of the Ingress return 503.
        closes: bool,
    },
}

impl Effect {
    pub(crate) fn refused(reason: impl Into<String>, closes: bool) -> Self {
        Self::Refused {
            reason: reason.into(),
            closes,
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        match &self.effect {
            Effect::Served => write!(f, "{name}: served"),
            Effect::WithoutEffect(reason) => write!(f, "{name}: no effect: {reason}"),
            Effect::Refused {
                reason,
                closes: false,
            } => write!(f, "{name}: refused: {reason}"),
            Effect::Refused { reason, closes: true } => {
                write!(f, "{name}: refused, so the paths return 503: {reason}")
            }
        }
    }
}
