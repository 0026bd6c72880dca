//! Checks whether a pod listens on its ports, by reading the kernel's socket tables.
//!
//! Connecting would disturb programs that serve a single connection, such as `nc -l`, and says nothing about
//! UDP.

use std::fs;
use std::io;

use svcnet_model::types::Protocol;
use svcnet_netlink::listeners;
use svcnet_netlink::netns::NetNs;

use super::spec::ContainerPort;
pub use crate::compat::pod_readiness::*;

/// `TCP_LISTEN` in include/net/tcp_states.h.
const TCP_LISTEN: &str = "0A";

/// The first of the ports without a listener, in the network namespace of a process.
pub(crate) fn first_closed_port(pid: u32, ports: &[ContainerPort]) -> io::Result<Option<&ContainerPort>> {
    let netns = NetNs::open_path(format!("/proc/{pid}/ns/net"));
    let Ok(Ok(sockets)) = netns.and_then(|netns| netns.run(listeners::list)) else {
        return first_closed_port_in_proc(pid, ports);
    };

    for port in ports {
        let protocol = match port.protocol {
            Protocol::Udp => listeners::Protocol::Udp,
            _ => listeners::Protocol::Tcp,
        };
        if !sockets
            .iter()
            .any(|socket| socket.protocol == protocol && socket.port == port.number)
        {
            return Ok(Some(port));
        }
    }

    Ok(None)
}

/// The fallback for kernels without `sock_diag`. Each read of /proc/net walks the connections of all
/// namespaces, which takes milliseconds even if there are none.
fn first_closed_port_in_proc(pid: u32, ports: &[ContainerPort]) -> io::Result<Option<&ContainerPort>> {
    for port in ports {
        let name = port.protocol;
        let v4 = fs::read_to_string(format!("/proc/{pid}/net/{name}"))?;
        // Missing in kernels without IPv6.
        let v6 = fs::read_to_string(format!("/proc/{pid}/net/{name}6")).unwrap_or_default();
        if !has_listener(&v4, port) && !has_listener(&v6, port) {
            return Ok(Some(port));
        }
    }

    Ok(None)
}

/// Whether a table of /proc/net has a listening (TCP) or bound (UDP) socket on the port.
fn has_listener(table: &str, port: &ContainerPort) -> bool {
    table.lines().any(|line| {
        let mut fields = line.split_ascii_whitespace();
        let local = fields.nth(1);
        let state = fields.nth(1);
        let number = local
            .and_then(|local| local.rsplit_once(':'))
            .and_then(|(_, number)| u16::from_str_radix(number, 16).ok());
        number == Some(port.number) && (port.protocol == Protocol::Udp || state == Some(TCP_LISTEN))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TCP: &str = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid\n\
        \x20  0: 00000000:0050 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0\n\
        \x20  1: 0100007F:1F90 0100007F:9C40 01 00000000:00000000 00:00000000 00000000     0\n";

    #[test]
    fn only_listening_sockets_count() {
        assert!(has_listener(TCP, &"80".parse().unwrap()));
        assert!(
            !has_listener(TCP, &"8080".parse().unwrap()),
            "an established connection"
        );
        assert!(!has_listener(TCP, &"81".parse().unwrap()));
    }

    #[test]
    fn finds_tcp_listeners_and_bound_udp_sockets() {
        let tcp = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let udp = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let ports: Vec<ContainerPort> = vec![
            format!("{}", tcp.local_addr().unwrap().port()).parse().unwrap(),
            format!("{}/udp", udp.local_addr().unwrap().port())
                .parse()
                .unwrap(),
        ];
        let pid = std::process::id();

        assert_eq!(first_closed_port(pid, &ports).unwrap(), None);
        assert_eq!(first_closed_port_in_proc(pid, &ports).unwrap(), None);

        drop(tcp);
        assert_eq!(first_closed_port(pid, &ports).unwrap(), Some(&ports[0]));
        assert_eq!(first_closed_port_in_proc(pid, &ports).unwrap(), Some(&ports[0]));
    }
}
