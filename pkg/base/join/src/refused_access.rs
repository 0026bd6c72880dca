//! Explains why the API server and a kubeconfig of this host reject each other, with the remedy.

use std::path::Path;

use svcnet_runtime::{is_refused_as_expired, refused_certificate, rejoin_instructions, renew};

/// An error whose message is a complete diagnosis: no further checks are needed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct AccessRefused(String);

impl AccessRefused {
    /// Returns `None` if the server did not refuse anything, or was not reached.
    pub fn of(error: &anyhow::Error, kubeconfig: &Path) -> Option<Self> {
        let user = renew::user(kubeconfig);
        let is_unauthorized = error
            .chain()
            .filter_map(|cause| cause.downcast_ref::<kube::Error>())
            .any(|cause| matches!(cause, kube::Error::Api(status) if status.code == 401));

        // The date alone proves nothing: this host's clock may be wrong, and the server may be down.
        if (is_unauthorized || is_refused_as_expired(error.as_ref()))
            && let Some(at) = renew::expired_at(kubeconfig)
        {
            let today = jiff::Timestamp::now().strftime("%Y-%m-%d");
            let problem = format!("expired at {at} (this host's clock says {today})");
            return Some(Self(describe_credential(user.as_deref(), kubeconfig, &problem)));
        }

        if is_unauthorized {
            return Some(Self(describe_credential(
                user.as_deref(),
                kubeconfig,
                "was revoked",
            )));
        }

        refused_certificate(error.as_ref()).map(Self)
    }
}

/// `user` is the certificate's user name; a kubeconfig without a certificate has a token.
fn describe_credential(user: Option<&str>, kubeconfig: &Path, problem: &str) -> String {
    let file = kubeconfig.display();
    match user {
        Some(user) => match user.strip_prefix("system:node:") {
            Some(node) => format!(
                "the certificate of node {node:?} {problem}: {}",
                rejoin_instructions(node)
            ),
            None => format!(
                "the certificate of {user:?} in {file} {problem}: \
                 copy the kubeconfig of the server again (/etc/svcnet/kubeconfig.yaml)"
            ),
        },
        None => format!(
            "the server refuses the token in {file}, which was revoked or has expired: \
             create another on the server (svcnet token create -o kubeconfig)"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe_revoked(user: Option<&str>) -> String {
        describe_credential(user, Path::new("/etc/k.yaml"), "was revoked")
    }

    #[test]
    fn each_kind_of_user_gets_its_remedy() {
        assert_eq!(
            describe_revoked(Some("system:node:n2")),
            "the certificate of node \"n2\" was revoked: create a token on the server (svcnet token create \
             --role join --node n2) and start the agent with it (--token-file)"
        );
        assert!(describe_revoked(Some("svcnet-admin")).contains("copy the kubeconfig of the server again"));
        assert!(describe_revoked(None).contains("the token in /etc/k.yaml"));
    }
}
