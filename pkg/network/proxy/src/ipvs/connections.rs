//! The connections of IPVS, as the kernel lists them in /proc. They include a *template* for each client with
//! session affinity.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use svcnet_netlink::ipvs::{self as kernel, Identity, Virtual};

use super::Error;
use crate::model::Protocol;

/// The connections in the network namespace of the thread.
const CONNECTIONS: &str = "/proc/thread-self/net/ip_vs_conn";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Connection<'a> {
    client: SocketAddr,
    at: Virtual,
    endpoint: SocketAddr,
    state: &'a str,
}

impl Connection<'_> {
    /// Whether this is a template, which has the state `NONE` or `ASSURED`.
    fn is_template(&self) -> bool {
        self.client.port() == 0
    }
}

/// Parses a line of `ip_vs_conn_seq_show`: protocol, client and port, service and port, destination and port,
/// state, and more. IPv4 addresses and ports are hexadecimal.
fn parse(line: &str) -> Option<Connection<'_>> {
    let mut words = line.split_whitespace();
    let protocol = match words.next()? {
        "TCP" => Protocol::Tcp,
        "UDP" => Protocol::Udp,
        "SCTP" => Protocol::Sctp,
        _ => return None,
    };
    let mut address = || {
        let ip = words.next()?;
        let ip = match u32::from_str_radix(ip, 16) {
            Ok(bits) => IpAddr::from(Ipv4Addr::from_bits(bits)),
            Err(_) => IpAddr::from(ip.parse::<Ipv6Addr>().ok()?),
        };
        Some(SocketAddr::new(ip, u16::from_str_radix(words.next()?, 16).ok()?))
    };
    let (client, at, endpoint) = (address()?, address()?, address()?);
    Some(Connection {
        client,
        at: Virtual {
            ip: at.ip(),
            protocol: protocol.number(),
            port: at.port(),
        },
        endpoint,
        state: words.next()?,
    })
}

fn read() -> Result<String, Error> {
    std::fs::read_to_string(CONNECTIONS).map_err(Error::Connections)
}

/// The services with TCP connections that at least one side has not closed.
pub(super) fn with_open_connections() -> Result<Vec<Virtual>, Error> {
    Ok(read()?.lines().filter_map(unended_in).collect())
}

fn unended_in(line: &str) -> Option<Virtual> {
    let connection = parse(line)?;
    let is_open = !connection.is_template() && !["TIME_WAIT", "CLOSE"].contains(&connection.state);
    (connection.at.protocol == Protocol::Tcp.number() && is_open).then_some(connection.at)
}

/// The endpoint for a client with session affinity at a virtual service. IPVS ignores a template whose
/// endpoint accepts no connections.
pub(crate) fn affinity(client: IpAddr, at: Virtual) -> Result<Option<SocketAddr>, Error> {
    let text = read()?;
    let of_client = |c: &Connection<'_>| c.is_template() && c.client.ip() == client && c.at == at;
    let Some(kept) = text.lines().filter_map(parse).find(of_client) else {
        return Ok(None);
    };
    let Some(mut socket) = kernel::Socket::open()? else {
        return Ok(None);
    };
    let takes = socket
        .destinations(Identity::Address(at))?
        .iter()
        .any(|(to, _)| to.at == kept.endpoint && to.weight > 0);
    Ok(takes.then_some(kept.endpoint))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: &str = "Pro FromIP   FPrt ToIP     TPrt DestIP   DPrt State       Expires PEName PEData
TCP AC1E0064 C350 0A600101 0050 0AF40105 1F90 ESTABLISHED     895
TCP AC1E0064 C351 0A600102 0050 0AF40105 1F90 TIME_WAIT       100
TCP AC1E0064 0000 0A600103 0050 0AF40105 1F90 ASSURED         100
UDP AC1E0064 C351 0A600104 0035 0AF40105 1F90 UDP             100
TCP fd00:0244:0001:0000:0000:0000:0000:0005 C350 fd00:0096:0000:0000:0000:0000:0000:0001 0050 fd00:0244:0001:0000:0000:0000:0000:0006 1F90 FIN_WAIT 100
";

    #[test]
    fn connections_are_parsed_from_proc() {
        let found: Vec<SocketAddr> = LIST
            .lines()
            .filter_map(unended_in)
            .map(|at| SocketAddr::new(at.ip, at.port))
            .collect();
        let wanted = ["10.96.1.1:80", "[fd00:96::1]:80"].map(|at| at.parse().unwrap());
        assert_eq!(found, wanted);
        let template = LIST
            .lines()
            .filter_map(parse)
            .find(Connection::is_template)
            .unwrap();
        assert_eq!(template.client, "172.30.0.100:0".parse().unwrap());
        assert_eq!(template.endpoint, "10.244.1.5:8080".parse().unwrap());
    }
}
