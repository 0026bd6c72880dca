//! The API client: kubeconfigs, TLS, name resolution, failover between servers, decoding and error messages.

pub mod any_certificate;
pub(crate) mod causes;
pub mod clock;
pub mod connect;
pub(crate) mod create;
pub(crate) mod denial;
pub mod foreign;
pub(crate) mod identity;
pub mod kubeconfig;
pub mod lenient;
pub(crate) mod nesting;
pub(crate) mod node_kubeconfig;
pub(crate) mod partial_metadata;
pub(crate) mod reason;
pub mod resolv_conf;
pub mod resolve;
pub mod servers;
pub(crate) mod tls_reason;
pub(crate) mod token_file;
pub(crate) mod transport;
