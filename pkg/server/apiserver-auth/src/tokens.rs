//! Bearer tokens: `ID.SECRET`. The store holds only a hash of the secret. The server's own join token is also
//! written to a file for administrators (`pki::token`).
//!
//! A secret has 160 random bits, so its hash needs to be neither slow nor salted.
//!
//! Tokens are records, not objects, so the object API does not expose them. A watch is closed when its token
//! expires or is revoked (`Tokens::invalidated`).

use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use svcnet_api::{ApiError, Reason, names};
use svcnet_apiserver_object::records::Records;
use svcnet_store::CommitError;
use svcnet_sync::RwLock;
use tokio::time::sleep;

use super::identity::{
    CertificateSubject, GROUP_ADMINS, GROUP_NODES, GROUP_VIEWERS, NODE_PREFIX, SERVER_TOKEN_HOLDER,
    TokenInfo, User,
};
use crate::pki::token::{SERVER_ID, hash};
use crate::pki::{self, Authority, ClusterKeys, hex};

/// Collection of tokens, revocations and heartbeat generations.
pub const COLLECTION: &str = pki::token::COLLECTION;
/// How long an expired token is still listed.
const EXPIRED_RETENTION: Duration = Duration::from_secs(24 * 60 * 60);
/// Limit on the number of tokens, which keeps the list manageable.
const TOKENS_MAX: usize = 10_000;
/// Longest sleep until a token expires. Longer waits are repeated sleeps.
const WAIT_MAX: Duration = Duration::from_secs(24 * 60 * 60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum TokenRole {
    Admin,
    Node,
    Viewer,
    Join,
}

/// A token as stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Token {
    id: String,
    role: TokenRole,
    /// User name of the holder.
    user: String,
    /// The node of a token with the role `node`, or the node that a join token is restricted to.
    node: Option<String>,
    created: Timestamp,
    expires: Option<Timestamp>,
    description: String,
    /// SHA-256 of the secret, in hexadecimal.
    hash: String,
}

/// A request for a new token.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct NewToken {
    role: String,
    node: String,
    user: String,
    /// 0 for a token that never expires.
    ttl_seconds: u64,
    description: String,
}

/// The result of checking a token.
#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TokenCheck {
    Valid(Box<User>),
    /// The token has expired. Holds its id and expiry time.
    Expired(String, Timestamp),
    /// The token was issued by a clock that is ahead of this one. Holds its id and start time.
    NotYetValid(String, Timestamp),
    /// Never valid, or revoked.
    Unknown,
}

#[derive(Debug)]
pub struct Tokens {
    pub(super) records: Records,
    /// The server's own join token, as in the file. With `cluster`, the datastore has the current one.
    server: RwLock<pki::Token>,
    /// The keys that the server token decrypts, if several servers share them.
    cluster: Option<ClusterKeys>,
}

impl Tokens {
    pub fn new(records: Records, server: pki::Token, cluster: Option<ClusterKeys>) -> Self {
        Self {
            records,
            server: RwLock::new(server),
            cluster,
        }
    }

    /// The keys that this server shares with others.
    pub fn cluster_keys(&self) -> Option<&ClusterKeys> {
        self.cluster.as_ref()
    }

    /// Publishes the hash of the token that decrypts the cluster's keys. A restored snapshot or an
    /// interrupted rotation leaves that of a revoked one.
    pub async fn share(&self) -> Result<(), CommitError> {
        let Some(cluster) = &self.cluster else {
            // A hash from an etcd would be outdated when the store is converted again. It is not used here.
            _ = Self::unshare(&self.records).await;
            return Ok(());
        };

        loop {
            // The record is read first, so that the write fails if a newer token has been published.
            self.records.store.sync().await.map_err(unavailable)?;
            let record = self.records.get::<Value>(SERVER_ID);
            let hash = cluster.token().await.map_err(unavailable)?.hash();
            if record.as_ref().is_some_and(|(record, _)| record["hash"] == hash) {
                return Ok(());
            }

            let revision = record.map(|(_, revision)| revision);
            match self
                .records
                .put(SERVER_ID, &json!({"hash": hash}), revision)
                .await
            {
                Err(CommitError::Conflict { .. }) => {}
                result => return result,
            }
        }
    }

    /// Deletes the published hash of the servers' token, so that the next server publishes its own. The hash
    /// in a snapshot may be of another token than the one that decrypts the keys in a new datastore.
    pub async fn unshare(records: &Records) -> Result<(), CommitError> {
        match records.get::<Value>(SERVER_ID) {
            Some((_, revision)) => records.delete(SERVER_ID, revision).await,
            None => Ok(()),
        }
    }

    fn server_token(&self) -> pki::Token {
        self.server.read().clone()
    }

    /// Whether this is the server's token. Servers that share a datastore compare with the record there.
    fn is_server_token(&self, text: &str) -> bool {
        let expected = match &self.cluster {
            None => Some(self.server_token().hash()),
            Some(_) => {
                let record = self.records.get::<Value>(SERVER_ID);
                record.and_then(|(record, _)| record["hash"].as_str().map(str::to_string))
            }
        };
        expected.is_some_and(|expected| constant_time_eq(&expected, &hash(text)))
    }

    pub fn check(&self, text: &str) -> TokenCheck {
        if self.is_server_token(text) {
            return TokenCheck::Valid(Box::new(User::bootstrapper(SERVER_TOKEN_HOLDER, None)));
        }

        // Clients may send the CA's hash with the token.
        let text = text.split_once("::").map_or(text, |(_, secret)| secret);
        let Some((id, secret)) = text.split_once('.') else {
            return TokenCheck::Unknown;
        };
        let Some((token, _)) = self.records.get::<Token>(id) else {
            return TokenCheck::Unknown;
        };
        if !constant_time_eq(&token.hash, &hash(secret)) {
            return TokenCheck::Unknown;
        }

        match token.expires {
            Some(expiry) if expiry <= Timestamp::now() => TokenCheck::Expired(token.id, expiry),
            _ => TokenCheck::Valid(Box::new(token.holder())),
        }
    }

    /// Creates a token. Only this response contains its secret.
    pub async fn create(&self, request: NewToken, authority: &Authority) -> Result<Value, ApiError> {
        if self.records.all().len() >= TOKENS_MAX {
            return Err(ApiError::new(
                Reason::Forbidden,
                format!("there are {TOKENS_MAX} tokens already; revoke some first"),
            ));
        }

        let id = random_hex::<5>();
        let secret = random_hex::<20>();
        let token = request.into_token(id, hash(&secret))?;
        self.records
            .put(&token.id, &json!(token), None)
            .await
            .map_err(ApiError::internal)?;

        let mut response = token.to_json();
        let plain = format!("{}.{secret}", token.id);
        // A joining node identifies the cluster by the hash of its CA.
        response["token"] = match token.role {
            TokenRole::Join => format!("K10{}::{plain}", authority.sha256_hex()).into(),
            _ => plain.into(),
        };
        Ok(response)
    }

    /// All tokens without their secrets, oldest first.
    pub fn list(&self) -> Value {
        let mut all = self.all();
        all.sort_by_key(|token| token.created);

        let server = json!({
            "id": SERVER_ID,
            "role": TokenRole::Join,
            "user": format!("system:bootstrap:{SERVER_TOKEN_HOLDER}"),
            "description": "in DATA-DIR/token of the server",
            "nodes": self.joined_with_server_token(),
        });
        let items: Vec<Value> = std::iter::once(server)
            .chain(all.iter().map(Token::to_json))
            .collect();
        json!({"items": items})
    }

    /// Revokes a token and closes its watches. The server token is rotated instead.
    pub async fn revoke(&self, id: &str, authority: &Authority) -> Result<(), ApiError> {
        if id == SERVER_ID {
            return self.rotate_server_token(authority).await;
        }

        let Some((_, revision)) = self.records.get::<Token>(id) else {
            return Err(ApiError::new(
                Reason::NotFound,
                format!("tokens \"{id}\" not found"),
            ));
        };
        self.records
            .delete(id, revision)
            .await
            .map_err(ApiError::internal)
    }

    async fn rotate_server_token(&self, authority: &Authority) -> Result<(), ApiError> {
        let new_token = self.server_token().regenerate(authority);
        if let Some(cluster) = &self.cluster {
            cluster
                .rekey(new_token.secret())
                .await
                .map_err(ApiError::internal)?;
            self.share().await.map_err(ApiError::internal)?;
            cluster.update_token_file().await.map_err(ApiError::internal)?;
        } else {
            let mut current = self.server.write();
            new_token.supersede_stored().map_err(ApiError::internal)?;
            *current = new_token;
        }

        self.clear_join_records().await;
        Ok(())
    }

    /// Whether the credential that the user authenticated with is still valid. A request that issues a new
    /// credential checks this after reading its body, which a client could delay until after a revocation.
    pub fn is_current(&self, user: &User) -> bool {
        let recorded = user
            .token
            .as_ref()
            .filter(|credential| credential.claims.is_none());
        !self.is_revoked(user)
            && recorded.is_none_or(|credential| self.records.get::<Token>(&credential.id).is_some())
    }

    /// Returns once the token has expired or is revoked.
    pub async fn invalidated(&self, credential: &TokenInfo) {
        let Some(mut changes) = self.changes() else { return };
        while credential.claims.is_some() || self.records.get::<Token>(&credential.id).is_some() {
            let remaining = credential.expires.map_or(WAIT_MAX, time_until);
            if remaining.is_zero() {
                return;
            }
            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return },
                () = sleep(remaining.min(WAIT_MAX)) => {}
            }
        }
    }

    /// Deletes replaced heartbeat keys, and tokens that expired long ago.
    pub async fn sweep(&self, authority: &Authority) {
        self.retire_heartbeat_keys().await;

        // Tokens that a wrong clock has expired are valid again once it is corrected.
        if !authority.clock.is_settled() {
            return;
        }
        for token in self.all() {
            let is_stale = token
                .expires
                .is_some_and(|expiry| expiry + EXPIRED_RETENTION < Timestamp::now());
            if is_stale && let Err(error) = self.revoke(&token.id, authority).await {
                tracing::warn!(token = token.id, reason = %error, "cannot delete an expired token");
                return;
            }
        }
    }

    /// Ids of the tokens of a node or user.
    pub(super) fn ids_of(&self, subject: CertificateSubject<'_>) -> Vec<String> {
        self.all()
            .into_iter()
            .filter(|token| match subject {
                CertificateSubject::Node(node) => token.node.as_deref() == Some(node),
                CertificateSubject::User(user) => token.user == user,
            })
            .map(|token| token.id)
            .collect()
    }

    fn all(&self) -> Vec<Token> {
        self.records
            .all()
            .into_iter()
            .filter_map(|(_, entry)| serde_json::from_slice(&entry.value).ok())
            .collect()
    }
}

impl Token {
    fn holder(&self) -> User {
        let credential = TokenInfo {
            id: self.id.clone(),
            expires: self.expires,
            claims: None,
        };

        let group = match self.role {
            TokenRole::Join => {
                return User {
                    token: Some(credential),
                    ..User::bootstrapper(&self.id, self.node.clone())
                };
            }
            TokenRole::Admin => GROUP_ADMINS,
            TokenRole::Node => GROUP_NODES,
            TokenRole::Viewer => GROUP_VIEWERS,
        };
        User {
            token: Some(credential),
            ..User::new(&self.user, [group.to_string()])
        }
    }

    /// The token as listed, without its hash.
    fn to_json(&self) -> Value {
        json!({
            "id": self.id,
            "role": self.role,
            "user": self.user,
            "node": self.node,
            "created": self.created,
            "expires": self.expires,
            "description": self.description,
        })
    }
}

impl NewToken {
    fn into_token(self, id: String, hash: String) -> Result<Token, ApiError> {
        let role = serde_json::from_value(json!(self.role)).map_err(|_| {
            ApiError::bad_request(format!(
                "role: Unsupported value: {:?}: supported values: \"admin\", \"join\", \"node\", \"viewer\"",
                self.role
            ))
        })?;

        let node = if self.node.is_empty() {
            None
        } else {
            Some(self.node)
        };
        match (role, &node) {
            (TokenRole::Node, None) => {
                return Err(ApiError::bad_request(
                    "node: Required value: a token with role node is bound to one node (--node NAME); to \
                     join nodes, use role join",
                ));
            }
            (TokenRole::Admin | TokenRole::Viewer, Some(_)) => {
                return Err(ApiError::bad_request(
                    "node: Forbidden: only allowed for the roles node and join",
                ));
            }
            (_, Some(node)) => {
                if let Some(problem) = names::dns_subdomain(node).first() {
                    return Err(ApiError::bad_request(format!(
                        "node: Invalid value: {node:?}: {problem}"
                    )));
                }
            }
            _ => {}
        }

        let user = match (role, &node) {
            (TokenRole::Node, Some(node)) => format!("{NODE_PREFIX}{node}"),
            (TokenRole::Join, _) => format!("system:bootstrap:{id}"),
            _ if self.user.is_empty() => format!("svcnet:token:{id}"),
            _ => self.user.clone(),
        };
        let is_name_ignored = !self.user.is_empty() && user != self.user;
        if is_name_ignored || self.user.starts_with("system:") || self.user.chars().any(char::is_control) {
            return Err(ApiError::bad_request(format!(
                "user: Invalid value: {:?}: only allowed for the roles admin and viewer, and must not \
                 begin with \"system:\"",
                self.user
            )));
        }

        let created = Timestamp::from_second(Timestamp::now().as_second()).unwrap_or(Timestamp::MAX);
        let ttl = i64::try_from(self.ttl_seconds).unwrap_or(i64::MAX);
        let expiry = created
            .as_second()
            .checked_add(ttl)
            .and_then(|expiry| Timestamp::from_second(expiry).ok())
            .ok_or_else(|| ApiError::bad_request("ttlSeconds: Invalid value: too long"))?;

        Ok(Token {
            id,
            role,
            user,
            node,
            created,
            expires: if self.ttl_seconds > 0 { Some(expiry) } else { None },
            description: self.description,
            hash,
        })
    }
}

fn unavailable(error: impl std::fmt::Display) -> CommitError {
    CommitError::Unavailable(format!("{error:#}").into())
}

fn time_until(expiry: Timestamp) -> Duration {
    let remaining = expiry.duration_since(Timestamp::now());
    Duration::try_from(remaining).unwrap_or_default()
}

fn random_hex<const BYTES: usize>() -> String {
    let bytes: [u8; BYTES] = std::array::from_fn(|_| rand::random());
    hex(&bytes)
}

/// Compares two hashes in constant time.
fn constant_time_eq(a: &str, b: &str) -> bool {
    let differ = a
        .bytes()
        .zip(b.bytes())
        .fold(0, |differ, (a, b)| differ | (a ^ b));
    a.len() == b.len() && differ == 0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Role;

    fn request(role: &str, node: &str, user: &str) -> Result<Token, ApiError> {
        let new = NewToken {
            role: role.to_string(),
            node: node.to_string(),
            user: user.to_string(),
            ..NewToken::default()
        };
        new.into_token("ab".to_string(), hash("secret"))
    }

    fn holder(role: &str, node: &str, user: &str) -> User {
        request(role, node, user).unwrap().holder()
    }

    #[test]
    fn the_role_determines_the_holder() {
        assert_eq!(holder("admin", "", "").role, Role::Admin);
        assert_eq!(holder("viewer", "", "alice").name, "alice");
        assert_eq!(holder("node", "n1", "").role, Role::Node("n1".to_string()));
        assert_eq!(
            holder("join", "n2", "").role,
            Role::Bootstrapper(Some("n2".to_string()))
        );
    }

    #[test]
    fn invalid_requests_are_refused_with_the_field() {
        for (role, node, user, expected) in [
            ("root", "", "", "role: Unsupported value: \"root\""),
            ("node", "", "", "node: Required value"),
            ("node", "N 1", "", "node: Invalid value"),
            ("viewer", "n1", "", "node: Forbidden"),
            ("viewer", "", "system:node:n1", "user: Invalid value"),
            ("join", "", "alice", "user: Invalid value"),
        ] {
            let message = request(role, node, user).unwrap_err().message;
            assert!(message.starts_with(expected), "{message}");
        }
    }

    #[test]
    fn whole_hashes_are_compared() {
        assert!(constant_time_eq(&hash("a"), &hash("a")));
        assert!(!constant_time_eq(&hash("a"), &hash("b")));
        assert!(!constant_time_eq(&hash("a"), ""));
    }
}
