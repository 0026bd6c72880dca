//! The key exchange groups of servers.
//!
//! A rustls server selects P-384 whenever both sides support it. Almost all clients do, but send a key share
//! only for X25519, so each handshake would take another round trip and a slower curve. Servers therefore
//! offer P-384 only to clients that support nothing else.

use rustls::NamedGroup;
use rustls::crypto::CryptoProvider;
use rustls::server::ClientHello;

use crate::ring_provider;

/// The groups that a server offers to a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeyExchange {
    /// X25519 and P-256.
    Fast,
    /// Also P-384.
    All,
}

impl KeyExchange {
    pub fn for_client(hello: &ClientHello<'_>) -> Self {
        if hello
            .named_groups()
            .unwrap_or_default()
            .iter()
            .copied()
            .any(is_fast)
        {
            Self::Fast
        } else {
            Self::All
        }
    }

    pub fn provider(self) -> CryptoProvider {
        let mut provider = ring_provider();
        if self == Self::Fast {
            provider.kx_groups.retain(|group| is_fast(group.name()));
        }
        provider
    }
}

pub(crate) fn is_fast(group: NamedGroup) -> bool {
    matches!(group, NamedGroup::X25519 | NamedGroup::secp256r1)
}
