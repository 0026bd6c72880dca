//! SKELETON

use std::sync::Arc;

use crate::server::Server;

pub(crate) async fn run(_server: Arc<Server>) {}
