//! The entries of the fact `certificateProblems`. Agents and commands of different releases exchange them as
//! text, so the format cannot change.

use std::fmt;

use svcnet_model::types::ObjectKey;

const INGRESS_PREFIX: &str = "Ingress ";
const KEY_SEPARATOR: &str = ": ";
const COMMAND_SEPARATOR: &str = ". To create it: ";

/// A certificate that is missing, invalid, forbidden or expired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct CertificateProblem<'a> {
    /// The affected Ingress, as `namespace/name`.
    pub ingress: Option<&'a str>,
    /// The text without the command.
    pub cause: &'a str,
    /// The command that creates the Secret.
    pub command: Option<&'a str>,
}

impl<'a> CertificateProblem<'a> {
    pub fn parse(text: &'a str) -> Self {
        let (cause, command) = match text.split_once(COMMAND_SEPARATOR) {
            Some((cause, command)) => (cause, Some(command)),
            None => (text, None),
        };
        let ingress = cause
            .strip_prefix(INGRESS_PREFIX)
            .and_then(|rest| rest.split_once(KEY_SEPARATOR))
            .map(|(key, _)| key);

        Self {
            ingress,
            cause,
            command,
        }
    }
}

/// Formats the problem of an Ingress with a TLS Secret.
pub(crate) fn unusable_secret(ingress: &ObjectKey, problem: &dyn fmt::Display, secret: &str) -> String {
    format!(
        "{INGRESS_PREFIX}{ingress}{KEY_SEPARATOR}{problem}{COMMAND_SEPARATOR}kubectl -n {} create secret tls \
         {secret} --cert FILE --key FILE",
        ingress.namespace
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_of_the_last_release_is_written_and_parsed() {
        let text = unusable_secret(&ObjectKey::new("shop", "web"), &"Secret tls: it is empty", "tls");
        let cause = "Ingress shop/web: Secret tls: it is empty";
        let command = "kubectl -n shop create secret tls tls --cert FILE --key FILE";
        assert_eq!(text, format!("{cause}. To create it: {command}"));

        let problem = CertificateProblem::parse(&text);
        assert_eq!(problem.ingress, Some("shop/web"));
        assert_eq!(problem.cause, cause);
        assert_eq!(problem.command, Some(command));
    }
}
