//! What the host needs from its network: resolvers, and the addresses in its settings.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use svcnet_netlink::Rtnl;
use svcnet_runtime::resolv_conf::ResolvConf;
use svcnet_why::gather::block_on;
use tokio::net::UdpSocket;
use tokio::time::timeout;

use super::HostSettings;
use super::facts::{LostAddress, ResolverFault};

const DNS_PORT: u16 = 53;
const ATTEMPTS: usize = 3;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// The settings whose addresses an interface must have.
const ADDRESS_SETTINGS: [&str; 2] = ["node-ip", "bind-address"];

pub(super) fn lost_addresses(settings: &HostSettings) -> Result<Vec<LostAddress>, String> {
    let present = Rtnl::open()
        .and_then(|mut rtnl| rtnl.addresses(None))
        .map_err(|error| format!("the addresses ({error})"))?;

    let mut lost = Vec::new();
    for setting in ADDRESS_SETTINGS {
        for address in settings
            .list(setting)
            .filter_map(|text| text.parse::<IpAddr>().ok())
        {
            let is_present = present.iter().any(|own| own.net.addr() == address);
            if !is_present && !address.is_unspecified() && !address.is_loopback() {
                let setting = setting.to_string();
                lost.push(LostAddress { setting, address });
            }
        }
    }
    Ok(lost)
}

pub(super) fn failing_resolvers(settings: Arc<HostSettings>) -> Result<Vec<ResolverFault>, String> {
    let of_host = ResolvConf::read(Path::new("/etc/resolv.conf"))
        .unwrap_or_default()
        .servers
        .iter()
        .filter_map(|server| server.socket(|link| nix::net::if_::if_nametoindex(link).ok()))
        .collect();
    // The DNS role reports those that use TLS.
    let configured = settings.list("upstream-dns").filter_map(plain_resolver).collect();

    block_on(async {
        let (of_host, configured) = tokio::join!(check(of_host, true), check(configured, false));
        Ok(of_host.into_iter().chain(configured).collect())
    })
    .map_err(|error| format!("the resolvers ({error:#})"))
}

fn plain_resolver(text: &str) -> Option<SocketAddr> {
    let address = text.trim_matches(['[', ']']).parse();
    address
        .map(|address| SocketAddr::new(address, DNS_PORT))
        .or_else(|_| text.parse())
        .ok()
}

/// Returns `None` as soon as one resolver works. A host without any is offline on purpose.
async fn check(servers: Vec<SocketAddr>, is_of_host: bool) -> Option<ResolverFault> {
    let mut probes: FuturesUnordered<_> = servers.iter().copied().map(probe).collect();
    let mut responds = false;
    while let Some(response) = probes.next().await {
        if matches!(response, Some(ResponseCode::NoError | ResponseCode::NXDomain)) {
            return None;
        }
        responds |= response.is_some();
    }

    (!servers.is_empty()).then_some(ResolverFault {
        servers,
        is_of_host,
        responds,
    })
}

/// Queries the name servers of the root zone, as the DNS role's health check does.
async fn probe(server: SocketAddr) -> Option<ResponseCode> {
    let mut query = Message::new(1, MessageType::Query, OpCode::Query);
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(Name::root(), RecordType::NS));
    let query = query.to_vec().ok()?;

    let any: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await.ok()?;
    socket.connect(server).await.ok()?;

    let mut buffer = [0; 1500];
    for _ in 0..ATTEMPTS {
        socket.send(&query).await.ok()?;
        if let Ok(length) = timeout(ATTEMPT_TIMEOUT, socket.recv(&mut buffer)).await {
            let response = Message::from_vec(&buffer[..length.ok()?]);
            return Some(response.map_or(ResponseCode::FormErr, |response| response.metadata.response_code));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts a resolver that responds with this code, or never.
    async fn resolver(code: Option<ResponseCode>) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((_, client)) = socket.recv_from(&mut [0; 512]).await {
                if let Some(code) = code {
                    let response = Message::error_msg(1, OpCode::Query, code).to_vec().unwrap();
                    socket.send_to(&response, client).await.unwrap();
                }
            }
        });
        address
    }

    #[tokio::test]
    async fn resolvers_fail_only_if_none_works() {
        let silent = resolver(None).await;
        let failing = resolver(Some(ResponseCode::ServFail)).await;
        let working = resolver(Some(ResponseCode::NoError)).await;

        assert!(check(Vec::new(), true).await.is_none());
        assert!(check(vec![silent, failing, working], true).await.is_none());
        assert!(check(vec![failing], true).await.unwrap().responds);
        assert!(!check(vec![silent], true).await.unwrap().responds);
    }
}
