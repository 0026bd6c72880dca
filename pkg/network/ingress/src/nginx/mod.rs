//! Parses the configuration of ingress-nginx: annotations, snippets and the ConfigMap.

pub mod annotations;
mod config_map;
