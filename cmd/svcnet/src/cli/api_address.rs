//! `--api-address`: connects the election to the API server.

use std::net::IpAddr;
use std::sync::Arc;

use svcnet_agent_api::NoParameters;
use svcnet_api_address::{ApiAddress, Server};
use svcnet_apiserver::VirtualAddress;
use svcnet_runtime::Context;
use svcnet_why::gather::API_ADDRESS;

use crate::process::Process;

struct LocalApiServer(Arc<VirtualAddress>);

pub(super) fn start(process: &mut Process, address: IpAddr, server: VirtualAddress, ctx: &Context) {
    let server = Arc::new(server);
    let role = ApiAddress::new(address, ctx).with_server(LocalApiServer(server.clone()));
    let drain = async move { server.drain().await };
    process.before_shutdown(role.departure().hand_over(drain));
    process.spawn("api-address", role.run());

    process
        .routes
        .add(API_ADDRESS, move |NoParameters {}| Ok(address));
}

impl Server for LocalApiServer {
    fn heartbeat_key(&self) -> [u8; 32] {
        self.0.heartbeat_key()
    }

    fn has_earlier_release(&self) -> bool {
        self.0.has_earlier_release()
    }

    fn disconnect_clients(&self) {
        self.0.disconnect_clients();
    }
}
