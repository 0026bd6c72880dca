//! The endpoints from which a host gets svcnet and its runtime, below `/svcnet/v1/install/`.
//!
//! The API server authenticates and authorizes the caller, and describes itself in a [`Request`].
//! `svcnet-programs` has both the handler and the client.

use std::net::SocketAddr;

pub const PATH: &str = "/svcnet/v1/install/";

/// An authorized request.
#[derive(Clone)]
#[non_exhaustive]
pub struct Request {
    /// The part of the path after [`PATH`].
    pub path: String,
    /// The name of the caller.
    pub user: String,
    /// The caller's join token, if it authenticated with one.
    pub token: Option<String>,
    /// The host and port in the caller's URL.
    pub authority: Option<String>,
    /// The address that this server advertises.
    pub address: SocketAddr,
    /// The addresses at which agents reach the cluster: the virtual address, or those of all servers.
    pub servers: Vec<SocketAddr>,
    /// The SHA-256 hash of the public key in this server's certificate, in base64.
    pub key_sha256: String,
    pub privilege: Privilege,
    /// The header `Range`, with which the caller resumes a download.
    pub range: Option<String>,
    /// The header `If-Range`.
    pub if_range: Option<String>,
}

/// The kind of a caller's credentials.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Privilege {
    /// A node, or a join token.
    Agent,
    /// The servers' token.
    Server,
    Administrator,
}

impl Request {
    pub fn new(path: &str, user: &str, address: SocketAddr, key_sha256: String) -> Self {
        Self {
            path: path.to_string(),
            user: user.to_string(),
            token: None,
            authority: None,
            address,
            servers: vec![address],
            key_sha256,
            privilege: Privilege::Agent,
            range: None,
            if_range: None,
        }
    }
}
