//! Checks which token lets a node join under which name, and records the nodes that joined with the server
//! token.
//!
//! The server token is valid for any name, never expires, and decrypts the keys of a cluster on etcd. A node
//! that joined with it may still have it, so the node's name is recorded until the token is rotated.

use serde_json::{Value, json};
use svcnet_api::{ApiError, Reason};

use super::identity::CertificateSubject;
use super::tokens::Tokens;

/// Prefix of these records. Token ids contain no colon.
const PREFIX: &str = "joined:";

impl Tokens {
    /// Checks whether a token lets a node join under this name. A revoked node needs a token created for it.
    /// `allowed_node` is the node that the token is restricted to.
    pub fn check_admitted(&self, node: &str, allowed_node: Option<&str>) -> Result<(), ApiError> {
        if allowed_node == Some(node) || self.revocation_number(CertificateSubject::Node(node)).is_none() {
            return Ok(());
        }

        Err(ApiError::new(
            Reason::Forbidden,
            format!(
                "node {node:?} was revoked, and this token does not admit it again; create one for the node \
                 on the server: `svcnet token create --role join --node {node}`"
            ),
        ))
    }

    /// Records whether a node joined with the server's token.
    pub async fn record_join(&self, node: &str, with_server_token: bool) {
        let name = format!("{PREFIX}{node}");
        let existing = self.records.get::<Value>(&name);
        let result = match (with_server_token, existing) {
            (true, None) => self.records.put(&name, &json!({"with": "server"}), None).await,
            (false, Some((_, revision))) => self.records.delete(&name, revision).await,
            _ => return,
        };

        // The record is informational: the node joins even if this fails.
        if let Err(error) = result {
            tracing::debug!(node, %error, "cannot record how the node joined");
        }
    }

    /// The nodes that joined with the server's token and may still have it.
    pub(super) fn joined_with_server_token(&self) -> Vec<String> {
        self.records
            .all()
            .into_iter()
            .filter_map(|(name, _)| Some(name.strip_prefix(PREFIX)?.to_string()))
            .collect()
    }

    /// Clears the records of nodes that joined with the server token, after it was rotated.
    pub(super) async fn clear_join_records(&self) {
        for node in self.joined_with_server_token() {
            self.record_join(&node, false).await;
        }
    }
}
