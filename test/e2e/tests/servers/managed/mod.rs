//! Servers that manage their etcd themselves, without a service manager, on hosts made of network namespaces.

mod access;
mod api;
mod conversion;
mod formation;
mod host;
mod joins;
mod manifests;
mod mishaps;
mod objects;
mod removal;
mod reset;
mod sandbox;
mod servers;
mod upkeep;
