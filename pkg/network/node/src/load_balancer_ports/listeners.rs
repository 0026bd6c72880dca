//! The programs that listen on requested ports of the node's addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use svcnet_api::node_addresses::Port;
use svcnet_netlink::listeners::{self, Listener};
use svcnet_netlink::listening_process::listening_processes;

use super::plan::User;

/// How long a port stays reserved for a program that has closed it and may be restarting.
const REUSE_DELAY: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Listeners {
    /// The input of the last search. Finding a socket's process reads all of /proc, so it is not repeated.
    searched: (BTreeSet<Listener>, Vec<IpAddr>),
    current: BTreeMap<Port, User>,
    /// Other programs, and when they were last seen.
    recent: BTreeMap<Port, (User, Instant)>,
}

impl Listeners {
    /// Blocks while it reads /proc.
    pub(super) fn update(
        &mut self,
        wanted: &BTreeSet<Port>,
        addresses: &[IpAddr],
    ) -> Result<(), listeners::Error> {
        let numbers: BTreeSet<u16> = wanted.iter().map(|port| port.0).collect();
        let mut sockets = listeners::list()?;
        sockets.retain(|socket| numbers.contains(&socket.port));

        let input = (sockets, addresses.to_vec());
        if input != self.searched {
            let open: BTreeSet<u16> = input.0.iter().map(|socket| socket.port).collect();
            self.current = open.into_iter().flat_map(|port| users(port, addresses)).collect();
            self.searched = input;
        }

        let now = Instant::now();
        let others = self.current.iter().filter(|(_, user)| !user.is_own);
        self.recent
            .extend(others.map(|(port, user)| (*port, (user.clone(), now))));
        self.recent.retain(|_, (_, seen)| now - *seen < REUSE_DELAY);
        Ok(())
    }

    pub(super) fn users(&self) -> impl Iterator<Item = (Port, User)> {
        let recent = self.recent.iter().map(|(port, (user, _))| (port, user));
        self.current
            .iter()
            .chain(recent)
            .map(|(port, user)| (*port, user.clone()))
    }
}

fn users(number: u16, addresses: &[IpAddr]) -> BTreeMap<Port, User> {
    let mut users = BTreeMap::new();
    for process in addresses
        .iter()
        .flat_map(|address| listening_processes(SocketAddr::new(*address, number)))
    {
        let Some(protocol) = svcnet_api::types::Protocol::parse(Some(&process.protocol.to_uppercase()))
        else {
            continue;
        };
        // The text omits the pid, which would change the annotation with every restart.
        let user = User {
            is_own: process.is_this_program(),
            name: match process.pid {
                Some(_) => format!("the program {}", process.name),
                None => "a program on the host".to_string(),
            },
        };
        if !user.is_own || !users.contains_key(&Port(number, protocol)) {
            users.insert(Port(number, protocol), user);
        }
    }
    users
}
