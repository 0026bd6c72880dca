//! Authentication and authorization for the API server, and the certificates that they rely on ([`pki`]).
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
mod join_records;
mod node;
pub mod pki;
pub mod rbac;
mod revoked;
mod signing_key;
mod token_subjects;
mod tokens;

pub use attributes::{Attributes, PROXY, agent_of};
pub use authenticate::{Caller, authenticate};
pub use authorizer::{Authorizer, Forbidden};
pub use identity::{
    Account, CONTROLLER_USER, CertificateSubject, GROUP_CONTROLLERS, Issue, NODE_PREFIX, Role, TokenInfo,
    User, account_user, from_certificate, is_reserved_group,
};
pub use node::{IngressSecrets, has_identity, refers_to_secrets};
pub use revoked::Revocation;
pub use signing_key::SigningKey;
pub use token_subjects::TokenSubjects;
pub use tokens::{COLLECTION as TOKEN_COLLECTION, NewToken, TokenCheck, Tokens};
