//! A real server for third-party clients, and what their results are checked against: transcripts of kubectl,
//! and a model of acknowledged writes for informers.

pub mod model;
#[path = "../../../pkg/base/store/tests/store/etcd/port.rs"]
mod port;
mod server;
mod transcript;
mod writers;

pub use server::Server;
pub use transcript::{Kubectl, run_table};
pub use writers::{END, Writers, seen};
