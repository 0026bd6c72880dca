//! Deprecated items of earlier releases.

#![allow(deprecated)]

use std::convert::Infallible;
use std::net::SocketAddr;

use serde::Serialize;
use serde::de::DeserializeOwned;
use svcnet_runtime::Context;

use crate::{QueryError, Routes};

/// The former name of [`crate::QueryError`].
pub use crate::QueryError as AskError;

#[deprecated = "renamed to `query_local`"]
pub async fn ask_local<T: DeserializeOwned>(
    node: &str,
    address: SocketAddr,
    path: &str,
    parameters: &impl Serialize,
) -> Result<T, QueryError> {
    crate::query_local(node, address, path, parameters).await
}

#[deprecated = "renamed to `serve_standby`"]
pub async fn stand_by(context: Context, routes: Routes) -> Result<(), Infallible> {
    crate::serve_standby(context, routes).await
}

#[cfg(test)]
mod tests {
    #[expect(unused_imports, reason = "fails to compile if a released path is missing")]
    use crate::{AskError as _, ask_local as _, stand_by as _};
}
