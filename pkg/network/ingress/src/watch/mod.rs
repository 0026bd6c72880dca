//! Keeps the view up to date from watches of the API server.

pub(crate) mod feed;
pub(crate) mod pod_endpoints;
pub(crate) mod referenced_objects;
