//! Checks the API servers, which are the endpoints of the Service that the probes connect to. A failed server
//! remains an endpoint for some seconds, and probes that the proxy sends there do not indicate a problem on
//! this node.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::Api;
use svcnet_model::read::endpoint_slice;
use svcnet_runtime::lenient::Lenient as _;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::probes;

pub(crate) const API_TIMEOUT: Duration = Duration::from_secs(2);
/// Limits the connections of one check.
const SERVERS_MAX: usize = 16;

/// The addresses of the servers. Empty if the API does not report them.
pub(crate) async fn addresses(client: &kube::Client) -> Vec<IpAddr> {
    let slices = Api::<EndpointSlice>::namespaced(client.clone(), "default");
    let Ok(Ok(Some(slice))) = timeout(API_TIMEOUT, slices.get_leniently("kubernetes")).await else {
        return Vec::new();
    };

    endpoint_slice::endpoints(&slice)
        .filter_map(|endpoint| endpoint.address())
        .take(SERVERS_MAX)
        .collect()
}

/// Whether the API is unavailable, or only some of its servers accept a direct connection from this host.
pub(crate) async fn is_any_down(client: &kube::Client) -> bool {
    let slices = Api::<EndpointSlice>::namespaced(client.clone(), "default");
    let slice = match timeout(API_TIMEOUT, slices.get_leniently("kubernetes")).await {
        Ok(Ok(Some(slice))) => slice,
        Ok(Ok(None)) => return false,
        Ok(Err(kube::Error::Api(status))) => return status.code >= 500,
        Ok(Err(_)) | Err(_) => return true,
    };
    let Some((_, _, port)) = endpoint_slice::ports(&slice).next() else {
        return false;
    };

    let mut connections = JoinSet::new();
    let addresses = endpoint_slice::endpoints(&slice)
        .filter(|endpoint| endpoint.ready)
        .filter_map(|endpoint| endpoint.address())
        .take(SERVERS_MAX);
    for address in addresses {
        connections.spawn(timeout(
            probes::TIMEOUT,
            TcpStream::connect(SocketAddr::new(address, port)),
        ));
    }

    let results = connections.join_all().await;
    let accepted = results
        .iter()
        .filter(|connected| matches!(connected, Ok(Ok(_))))
        .count();
    // The API has responded, so if no server accepts, the fault is on the path to them.
    accepted > 0 && accepted < results.len()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::net::TcpListener;

    use super::*;

    /// A client of an API that responds with this status, and with a slice of these servers.
    fn client(status: u16, servers: &[&str], port: u16) -> kube::Client {
        let endpoints: Vec<_> = servers
            .iter()
            .map(|server| json!({"addresses": [server]}))
            .collect();
        let object = if status == 200 {
            json!({
                "metadata": {},
                "addressType": "IPv4",
                "endpoints": endpoints,
                "ports": [{"port": port}],
            })
        } else {
            json!({"kind": "Status", "code": status})
        };

        let api = tower::service_fn(move |_| {
            let body = kube::client::Body::from(object.to_string().into_bytes());
            std::future::ready(http::Response::builder().status(status).body(body))
        });
        kube::Client::new(api, "default")
    }

    #[tokio::test]
    async fn a_failed_server_explains_a_failed_probe() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let up = "127.0.0.1";
        let down = "127.0.0.2";

        assert!(is_any_down(&client(200, &[up, down], port)).await);
        assert!(is_any_down(&client(503, &[up], port)).await);
        assert!(!is_any_down(&client(200, &[up], port)).await);
        assert!(!is_any_down(&client(200, &[down], port)).await);
    }
}
