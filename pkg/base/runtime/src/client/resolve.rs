//! Resolves the host names of API servers and webhooks without the C library, because a static binary cannot
//! use the host's NSS modules.

use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::vec;

use hickory_resolver::config::{NameServerConfig, ResolveHosts, ResolverConfig};
use hickory_resolver::net::runtime::{DnsUdpSocket, RuntimeProvider, TokioRuntimeProvider};
use hickory_resolver::proto::rr::Name as DomainName;
use hyper_util::client::legacy::connect::dns::Name;
use tokio::net::UdpSocket;

use crate::client::resolv_conf::ResolvConf;

const HOSTS: &str = "/etc/hosts";
const RESOLV_CONF: &str = "/etc/resolv.conf";

/// The timeout of the local name server that is tried if none is configured. Most hosts have none.
const LOCAL_SERVER_TIMEOUT: Duration = Duration::from_millis(500);

/// Uses /etc/hosts and /etc/resolv.conf.
#[derive(Debug, Clone)]
pub(crate) struct Resolver;

type Addresses = vec::IntoIter<SocketAddr>;

impl tower_service::Service<Name> for Resolver {
    type Response = Addresses;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Addresses>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        Box::pin(async move { lookup(name.as_str()).await })
    }
}

/// Returns all addresses of a host, with port 0. Reads the configuration on each call: it may have changed,
/// and connections to the API are rare.
pub async fn lookup(host: &str) -> io::Result<vec::IntoIter<SocketAddr>> {
    // Containers may lack either file.
    let hosts = svcnet_text::read_lossy(Path::new(HOSTS)).unwrap_or_default();
    let conf = ResolvConf::read(Path::new(RESOLV_CONF)).unwrap_or_default();
    let addresses = lookup_with(host, &hosts, &conf, |link| {
        nix::net::if_::if_nametoindex(link).ok()
    })
    .await?;
    Ok(addresses.into_iter())
}

async fn lookup_with(
    host: &str,
    hosts: &str,
    conf: &ResolvConf,
    link_index: impl Fn(&str) -> Option<u32>,
) -> io::Result<Vec<SocketAddr>> {
    let known = lookup_hosts_file(hosts, host);
    if !known.is_empty() {
        return Ok(known);
    }

    let servers: Vec<SocketAddr> = conf
        .servers
        .iter()
        .filter_map(|server| server.socket(&link_index))
        .collect();

    let (config, scopes) = config(conf, &servers);
    let provider = Scoped {
        tokio: TokioRuntimeProvider::default(),
        scopes: Arc::new(scopes),
    };

    let mut builder = hickory_resolver::Resolver::builder_with_config(config, provider);
    let options = builder.options_mut();
    options.use_hosts_file = ResolveHosts::Never;
    options.ndots = conf.ndots.unwrap_or(options.ndots);
    if servers.is_empty() {
        options.timeout = LOCAL_SERVER_TIMEOUT;
        options.attempts = 1;
    }

    let resolver = builder.build().map_err(io::Error::other)?;
    let found = resolver.lookup_ip(host).await.map_err(|error| {
        if servers.is_empty() {
            io::Error::other(format!(
                "{host} is not in {HOSTS}, and {RESOLV_CONF} lists no name server"
            ))
        } else {
            io::Error::other(error)
        }
    })?;

    Ok(found.iter().map(|ip| SocketAddr::new(ip, 0)).collect())
}

/// If no name server is configured, uses a local one, like the C library (resolv.conf(5)).
fn config(conf: &ResolvConf, servers: &[SocketAddr]) -> (ResolverConfig, HashMap<Ipv6Addr, u32>) {
    let local = SocketAddr::from((Ipv4Addr::LOCALHOST, 53));
    let upstreams = if servers.is_empty() { &[local] } else { servers };
    let name_servers = upstreams
        .iter()
        .map(|server| NameServerConfig::udp_and_tcp(server.ip()))
        .collect();

    let domains = if conf.search.is_empty() {
        conf.domain.as_slice()
    } else {
        &conf.search
    };
    let search = domains
        .iter()
        .filter_map(|domain| DomainName::from_str_relaxed(domain).ok())
        .collect();

    let mut scopes = HashMap::new();
    for server in servers {
        if let SocketAddr::V6(v6) = server
            && v6.scope_id() != 0
        {
            scopes.insert(*v6.ip(), v6.scope_id());
        }
    }

    (ResolverConfig::from_parts(None, search, name_servers), scopes)
}

/// The addresses of a name in `/etc/hosts` (hosts(5)).
fn lookup_hosts_file(text: &str, host: &str) -> Vec<SocketAddr> {
    let host = host.trim_end_matches('.');

    let mut addresses = Vec::new();
    for line in text.lines() {
        let entry = line.split_once('#').map_or(line, |(entry, _)| entry);
        let mut words = entry.split_whitespace();
        if let Some(Ok(address)) = words.next().map(str::parse::<IpAddr>)
            && words.any(|name| name.trim_end_matches('.').eq_ignore_ascii_case(host))
        {
            addresses.push(SocketAddr::new(address, 0));
        }
    }
    addresses
}

/// Sockets for link-local name servers, because the resolver's configuration has no field for the link. All
/// resolvers use this type, so that the binary contains hickory's code only once.
#[derive(Clone, Default)]
pub struct Scoped {
    tokio: TokioRuntimeProvider,
    scopes: Arc<HashMap<Ipv6Addr, u32>>,
}

impl Scoped {
    fn with_scope(&self, address: SocketAddr) -> SocketAddr {
        with_scope(&self.scopes, address)
    }
}

fn with_scope(scopes: &HashMap<Ipv6Addr, u32>, address: SocketAddr) -> SocketAddr {
    match address {
        SocketAddr::V6(v6) => match scopes.get(v6.ip()) {
            Some(scope) => SocketAddrV6::new(*v6.ip(), v6.port(), 0, *scope).into(),
            None => address,
        },
        SocketAddr::V4(_) => address,
    }
}

type SocketFuture<S> = Pin<Box<dyn Send + Future<Output = io::Result<S>>>>;

impl RuntimeProvider for Scoped {
    type Handle = <TokioRuntimeProvider as RuntimeProvider>::Handle;
    type Timer = <TokioRuntimeProvider as RuntimeProvider>::Timer;
    type Udp = ScopedSocket;
    type Tcp = <TokioRuntimeProvider as RuntimeProvider>::Tcp;

    fn create_handle(&self) -> Self::Handle {
        self.tokio.create_handle()
    }

    fn connect_tcp(
        &self,
        server: SocketAddr,
        from: Option<SocketAddr>,
        timeout: Option<Duration>,
    ) -> SocketFuture<Self::Tcp> {
        self.tokio.connect_tcp(self.with_scope(server), from, timeout)
    }

    fn bind_udp(&self, from: SocketAddr, server: SocketAddr) -> SocketFuture<Self::Udp> {
        let binding = self.tokio.bind_udp(from, server);
        let scopes = self.scopes.clone();
        Box::pin(async move {
            Ok(ScopedSocket {
                socket: binding.await?,
                scopes,
            })
        })
    }
}

pub struct ScopedSocket {
    socket: UdpSocket,
    scopes: Arc<HashMap<Ipv6Addr, u32>>,
}

impl DnsUdpSocket for ScopedSocket {
    type Time = <TokioRuntimeProvider as RuntimeProvider>::Timer;

    fn poll_recv_from(
        &self,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>> {
        DnsUdpSocket::poll_recv_from(&self.socket, context, buffer)
    }

    fn poll_send_to(
        &self,
        context: &mut Context<'_>,
        buffer: &[u8],
        target: SocketAddr,
    ) -> Poll<io::Result<usize>> {
        let target = with_scope(&self.scopes, target);
        DnsUdpSocket::poll_send_to(&self.socket, context, buffer, target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    #[tokio::test]
    async fn names_in_the_hosts_file_need_no_name_server() {
        let hosts =
            "# comment\n127.0.0.1 localhost\n192.0.2.1\tapi.example.com API # the server\n2001:db8::1 api\n";
        for conf in ["", "search ~.\n", "nameserver nonsense\n"] {
            let conf = ResolvConf::parse(conf);
            let found = lookup_with("api", hosts, &conf, |_| None).await.unwrap();
            assert_eq!(found, [address("192.0.2.1:0"), address("[2001:db8::1]:0")]);
        }

        assert_eq!(lookup_hosts_file(hosts, "API.example.com.").len(), 1);
        assert_eq!(lookup_hosts_file(hosts, "server"), []);
    }

    #[test]
    fn link_local_servers_get_a_scope() {
        let conf = ResolvConf::parse("nameserver fe80::1%eth0\nnameserver 192.0.2.1\nsearch ~. lan\n");
        let servers: Vec<SocketAddr> = conf
            .servers
            .iter()
            .filter_map(|s| s.socket(|_| Some(7)))
            .collect();

        let (config, scopes) = config(&conf, &servers);
        assert_eq!(config.name_servers().len(), 2);
        assert_eq!(config.search().len(), 1);

        let target = address("[fe80::1]:53");
        assert_eq!(with_scope(&scopes, target), address("[fe80::1%7]:53"));
    }
}
