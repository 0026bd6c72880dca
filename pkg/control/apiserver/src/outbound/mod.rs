//! SKELETON

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde_json::Value;
use svcnet_store::Store;

use crate::config::Config;

#[derive(Debug, Clone)]
pub(crate) struct Target;

#[derive(Debug, thiserror::Error)]
#[error("unavailable")]
pub(crate) struct Error;

#[derive(Debug)]
pub(crate) struct Outbound;

impl Target {
    pub(crate) fn parse(_client_config: &Value) -> Result<Self, String> {
        Ok(Self)
    }
}

impl Outbound {
    pub(crate) fn new(_store: &Store, _config: Arc<Config>) -> Self {
        Self
    }

    pub(crate) async fn post(&self, _: &Target, _: &str, _: Vec<u8>, _: Duration) -> Result<Bytes, Error> {
        Err(Error)
    }
}
