//! The connections of IPVS, as the kernel lists them in /proc. They include a *template* for each client with
//! session affinity.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::SplitWhitespace;

use svcnet_netlink::ipvs::{self as kernel, Identity, Virtual};

use super::Error;
use crate::model::Protocol;

/// The connections in the network namespace of the thread.
const CONNECTIONS: &str = "/proc/thread-self/net/ip_vs_conn";
/// The TCP states of a connection that both sides have closed.
const CLOSED_STATES: [&str; 2] = ["TIME_WAIT", "CLOSE"];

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
    let client = parse_address(&mut words)?;
    let at = parse_address(&mut words)?;
    let endpoint = parse_address(&mut words)?;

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

/// Parses the next two words as an address and a port.
fn parse_address(words: &mut SplitWhitespace<'_>) -> Option<SocketAddr> {
    let word = words.next()?;
    let ip = match u32::from_str_radix(word, 16) {
        Ok(bits) => IpAddr::from(Ipv4Addr::from_bits(bits)),
        Err(_) => IpAddr::from(word.parse::<Ipv6Addr>().ok()?),
    };
    let port = u16::from_str_radix(words.next()?, 16).ok()?;
    Some(SocketAddr::new(ip, port))
}

fn read() -> Result<String, Error> {
    std::fs::read_to_string(CONNECTIONS).map_err(Error::Connections)
}

/// The services with TCP connections that at least one side has not closed.
pub(super) fn with_open_connections() -> Result<Vec<Virtual>, Error> {
    Ok(read()?.lines().filter_map(open_service).collect())
}

fn open_service(line: &str) -> Option<Virtual> {
    let connection = parse(line)?;
    let is_open = !connection.is_template() && !CLOSED_STATES.contains(&connection.state);
    if connection.at.protocol != Protocol::Tcp.number() || !is_open {
        return None;
    }
    Some(connection.at)
}

/// The endpoint for a client with session affinity at a virtual service. IPVS ignores a template whose
/// endpoint accepts no connections.
pub(crate) fn affinity(client: IpAddr, at: Virtual) -> Result<Option<SocketAddr>, Error> {
    let text = read()?;
    let template = text.lines().filter_map(parse).find(|connection| {
        connection.is_template() && connection.client.ip() == client && connection.at == at
    });
    let Some(template) = template else {
        return Ok(None);
    };
    let Some(mut socket) = kernel::Socket::open()? else {
        return Ok(None);
    };

    let accepts_connections = socket
        .destinations(Identity::Address(at))?
        .iter()
        .any(|(to, _)| to.at == template.endpoint && to.weight > 0);
    if !accepts_connections {
        return Ok(None);
    }
    Ok(Some(template.endpoint))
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
            .filter_map(open_service)
            .map(|at| SocketAddr::new(at.ip, at.port))
            .collect();
        let expected = ["10.96.1.1:80", "[fd00:96::1]:80"].map(|at| at.parse().unwrap());
        assert_eq!(found, expected);

        let template = LIST
            .lines()
            .filter_map(parse)
            .find(Connection::is_template)
            .unwrap();
        assert_eq!(template.client, "172.30.0.100:0".parse().unwrap());
        assert_eq!(template.endpoint, "10.244.1.5:8080".parse().unwrap());
    }
}
