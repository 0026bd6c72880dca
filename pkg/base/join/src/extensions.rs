//! The names under which `/svcnet/v1/extensions` reports webhooks whose last call failed.

use std::fmt;

/// The configuration on whose behalf the API server calls a webhook.
///
/// The response has only the [`Display`](fmt::Display) form, so clients compare with that, and it must not
/// change.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum WebhookCaller {
    /// Names of admission webhooks are only unique within their configuration.
    Admission {
        webhook: String,
        configuration_kind: String,
        configuration: String,
    },
    /// The conversion webhook of a CustomResourceDefinition.
    Conversion { definition: String },
}

impl fmt::Display for WebhookCaller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Admission {
                webhook,
                configuration_kind,
                configuration,
            } => {
                write!(
                    f,
                    "admission webhook {webhook} of {configuration_kind} {configuration}"
                )
            }
            Self::Conversion { definition } => write!(f, "conversion webhook of {definition}"),
        }
    }
}
