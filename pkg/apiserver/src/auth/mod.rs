//! Authentication and authorization.
//!
//! `rules` authorizes requests; reviews (`can-i`) call the same functions. What a node may do depends on the object, so its
//! requests are checked again with the stored object (`may_object`). A node must not name Secrets in pods that it creates,
//! because it may read those that its pods name.

mod authenticate;
mod grants;
mod heartbeat_key;
mod identity;
mod ingress_secrets;
mod joined;
mod node_restriction;
mod pod_secrets;
mod revoked;
pub(crate) mod rules;
mod signing_key;
mod tokens;

pub(crate) use authenticate::{Caller, authenticate};
pub(crate) use grants::{ClusterRole, GROUP_RBAC, Grant, account_user};
pub(crate) use identity::{Account, NODE_PREFIX, Role, TokenHeld, User, from_certificate};
pub(crate) use ingress_secrets::{is_certificate, is_needed_to_serve};
pub(crate) use pod_secrets::needs_secret;
pub(crate) use revoked::CertificateSubject;
pub(crate) use rules::{
    Attributes, LOG, PROXY, TOKEN, agent_of, is_long_running, leads_inside, may, may_object, may_read_path,
    may_use_cluster_api,
};
pub(crate) use signing_key::SigningKey;
pub(crate) use tokens::{COLLECTION as TOKEN_COLLECTION, NewToken, TokenCheck, Tokens};
