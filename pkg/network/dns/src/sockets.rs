//! Binds the sockets of an address, and explains a failure.

use std::io;
use std::net::SocketAddr;

use svcnet_dns_transport::Sockets;
use svcnet_netlink::listening_process::{ListeningProcess, listening_processes};

#[derive(Debug, thiserror::Error)]
pub(crate) enum BindError {
    #[error("{address} is in use{}", describe_holders(processes))]
    Busy {
        address: SocketAddr,
        /// Processes that may be the cause.
        processes: Vec<ListeningProcess>,
    },
    #[error("this host does not have the address {0}")]
    NoAddress(SocketAddr),
    #[error("cannot listen on {address}: {error}")]
    Other { address: SocketAddr, error: io::Error },
}

impl BindError {
    fn new(address: SocketAddr, error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::AddrInUse => Self::Busy {
                address,
                processes: listening_processes(address),
            },
            io::ErrorKind::AddrNotAvailable => Self::NoAddress(address),
            _ => Self::Other { address, error },
        }
    }
}

fn describe_holders(processes: &[ListeningProcess]) -> String {
    if processes.is_empty() {
        return " by an unknown process".to_string();
    }
    let names: Vec<String> = processes.iter().map(ToString::to_string).collect();
    format!(" by {}", names.join(" and "))
}

/// Binds an address for TCP and, `threads` times, for UDP.
pub(crate) fn bind(address: SocketAddr, threads: usize) -> Result<Sockets, BindError> {
    Sockets::bind(address, threads).map_err(|error| BindError::new(address, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_bound_once_and_the_error_names_the_holder() {
        let first = bind("127.0.0.1:0".parse().unwrap(), 2).unwrap();
        let address = first.tcp.local_addr().unwrap();
        assert_eq!(first.udp.len(), 2);
        assert!(
            first
                .udp
                .iter()
                .all(|socket| socket.local_addr().unwrap() == address)
        );

        let Err(error) = bind(address, 2) else {
            panic!("bound twice")
        };
        let expected = format!("(pid {}, {address}/tcp)", std::process::id());
        assert!(
            error.to_string().starts_with(&format!("{address} is in use by ")),
            "{error}"
        );
        assert!(error.to_string().contains(&expected), "{error}");

        drop(first);
        assert!(bind(address, 1).is_ok());
    }

    #[test]
    fn an_address_of_another_host_is_reported() {
        let Err(error) = bind("192.0.2.1:0".parse().unwrap(), 1) else {
            panic!("bound")
        };
        assert_eq!(
            error.to_string(),
            "this host does not have the address 192.0.2.1:0"
        );
    }
}
