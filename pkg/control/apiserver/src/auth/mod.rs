//! Authentication and authorization.
//!
//! A request passes `authenticate`, then `impersonation`, then the [`Authorizer`], which evaluates RBAC rules
//! (`rbac`) and the relations between nodes and objects (`node`). Reviews (`kubectl auth can-i`) use the same
//! authorizer. A write is checked a second time with its object ([`Authorizer::admit`]), for NodeRestriction
//! and for escalation through roles and bindings.

mod attributes;
mod authenticate;
mod authorizer;
mod heartbeat_key;
mod identity;
mod impersonation;
mod index;
mod joined;
pub(crate) mod node;
pub(crate) mod rbac;
mod revoked;
mod signing_key;
mod token_subjects;
mod tokens;

pub(crate) use attributes::{
    Attributes, LOG, PROXY, TOKEN, agent_of, is_long_running, is_pod_or_node_access,
};
pub(crate) use authenticate::{Caller, authenticate};
pub(crate) use authorizer::Authorizer;
pub(crate) use identity::{
    Account, CONTROLLER_USER, GROUP_CONTROLLERS, NODE_PREFIX, Role, TokenHeld, User, account_user,
    from_certificate, is_reserved_group,
};
pub(crate) use revoked::{CertificateSubject, Issue, Revocation};
pub(crate) use signing_key::SigningKey;
pub(crate) use token_subjects::TokenSubjects;
pub(crate) use tokens::{COLLECTION as TOKEN_COLLECTION, NewToken, TokenCheck, Tokens};
