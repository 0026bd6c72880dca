//! SKELETON

use std::sync::Arc;

use serde_json::Value;
use svcnet_api::ApiError;
use svcnet_store::Store;
use tokio_util::sync::CancellationToken;

use super::{Registry, WriteRequest};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    Create,
    Update,
    Delete,
    Connect,
}

/// The compiled configurations: `registry.interceptors`.
#[derive(Debug)]
pub(crate) struct Interceptors;

impl Interceptors {
    pub(crate) fn new(_store: &Store) -> Self {
        Self
    }
}

pub(crate) struct Chain;

impl Chain {
    pub(crate) fn of(_: &Registry, _: &WriteRequest, _: Operation) -> Option<Self> {
        None
    }

    pub(crate) async fn mutate(
        &self,
        _: &Registry,
        _: &WriteRequest,
        _old: Option<&Value>,
        _new: Option<&mut Value>,
    ) -> Result<(), ApiError> {
        Ok(())
    }

    pub(crate) async fn validate(
        &self,
        _: &Registry,
        _: &WriteRequest,
        _old: Option<&Value>,
        _new: Option<&Value>,
    ) -> Result<(), ApiError> {
        Ok(())
    }
}

pub(crate) async fn run(_registry: Arc<Registry>, _shutdown: CancellationToken) {}
