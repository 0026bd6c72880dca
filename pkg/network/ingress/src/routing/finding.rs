//! Whether svcnet supports an annotation or a ConfigMap option.

use std::fmt;

/// How svcnet treats an annotation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// Without its prefix.
    pub name: String,
    pub effect: Effect,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    Served,
    /// Not needed; the reason.
    WithoutEffect(String),
    Refused {
        reason: String,
        /// The annotation restricts access, so that the paths of the Ingress get 503.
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
            Effect::WithoutEffect(reason) => write!(f, "{name}: without effect: {reason}"),
            Effect::Refused {
                reason,
                closes: false,
            } => write!(f, "{name}: refused: {reason}"),
            Effect::Refused { reason, closes: true } => {
                write!(f, "{name}: refused, and the paths are closed: {reason}")
            }
        }
    }
}
