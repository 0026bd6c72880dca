//! Names shared by the ACME controller and the nodes' ingresses.
//!
//! The controller publishes pending HTTP-01 challenges (RFC 8555, section 8.3) in a ConfigMap in the
//! ingress's namespace, which every ingress watches. So any node can answer the CA.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::read::annotation;
use crate::types::ObjectKey;
use crate::wellknown::NAMESPACE_SYSTEM;

/// With the value `true`, an Ingress or a Gateway requests certificates.
pub const ANNOTATION_REQUEST: &str = "kubernetes.io/tls-acme";
/// The name of the ConfigMap.
pub const CONFIG_MAP: &str = "svcnet-acme";
/// The prefix of its keys for challenges. The token follows, and the value is the response.
pub const CHALLENGE_KEY_PREFIX: &str = "challenge.";
/// The key that makes [`wildcard_secret`] the default certificate of ingresses without another one.
pub const KEY_WILDCARD: &str = "wildcard";
/// The path that the CA requests, followed by the token.
pub const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";

/// The Secret with the certificate of `--acme-wildcard`.
pub fn wildcard_secret() -> ObjectKey {
    ObjectKey::new(NAMESPACE_SYSTEM, "svcnet-wildcard-tls")
}

pub fn is_requested(meta: &ObjectMeta) -> bool {
    annotation(meta, ANNOTATION_REQUEST).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}
