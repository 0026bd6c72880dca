//! HTTP requests over dedicated connections, for clients that need no connection pool.
//!
//! Dropping a future of this crate closes its connection, so callers set a deadline with
//! `tokio::time::timeout`, around the steps that it should cover. TLS configurations come from `svcnet-tls`.
//!
//! Streams and futures are boxed, so that hyper's client is compiled once and not for each caller.

mod connect;
pub mod http1;
pub mod http2;
pub mod internet;

pub use axum::body::Body;

pub use crate::connect::{ConnectError, Stream, connect, start_tls};
