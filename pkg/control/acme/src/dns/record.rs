//! The TXT record of a DNS-01 challenge, and DNS names as text.

use anyhow::{Context as _, ensure};
use hickory_proto::rr::Name;
use serde::{Deserialize, Serialize};

/// The lowest TTL that Cloudflare accepts on all plans.
pub(super) const TTL_SECONDS: u32 = 60;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Record {
    /// The owner, after following CNAMEs, without a trailing dot.
    pub(crate) name: String,
    pub(crate) value: String,
    /// The name that the CA validates.
    pub(crate) domain: String,
    /// The text whose digest is the value. It is no secret: HTTP-01 serves it to everyone.
    pub(crate) key_authorization: String,
}

#[cfg(test)]
impl Record {
    pub(crate) fn example() -> Self {
        Self {
            name: "_acme-challenge.a.test".to_string(),
            value: "digest".to_string(),
            domain: "a.test".to_string(),
            key_authorization: "token.thumbprint".to_string(),
        }
    }
}

/// Whether the text is a DNS name, without a trailing dot, that needs no escaping in a URL.
pub(super) fn is_plain_name(text: &str) -> bool {
    text.len() <= 253 && text.split('.').all(is_plain_label)
}

fn is_plain_label(label: &str) -> bool {
    (1..=63).contains(&label.len())
        && label
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

pub(super) fn parse_name(text: &str) -> anyhow::Result<Name> {
    Name::from_ascii(format!("{text}.")).with_context(|| format!("{text} is not a valid DNS name"))
}

pub(super) fn name_text(name: &Name) -> anyhow::Result<String> {
    let text = name.to_ascii().trim_end_matches('.').to_ascii_lowercase();
    ensure!(
        is_plain_name(&text),
        "the name {text:?} has unsupported characters"
    );
    Ok(text)
}
