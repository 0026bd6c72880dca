//! The DNS side of DNS-01: providers that create and remove TXT records, and queries of the name servers.

mod authority;
mod cloudflare;
mod httpreq;
mod provider;
mod record;
mod rest;
mod rfc2136;
mod transport;
mod tsig;

pub(crate) use self::authority::{Location, NameServers};
pub(crate) use self::provider::{Provider, secret_key};
pub(crate) use self::record::Record;
