//! Decides which ports of this node the kernel forwards to Services: the ports that no program listens on.
//!
//! No socket reserves them, so a program may start listening later. The next check releases the port to it.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Instant;

use svcnet_api::forwarded_port::ForwardedPort;
use svcnet_netlink::listening_process::{ListeningProcess, listening_processes};

use crate::role::ports::PORT_REUSE_DELAY;

#[derive(Default)]
pub(crate) struct ForwardedPorts(BTreeMap<ForwardedPort, State>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Forwarded,
    /// This process listens on the port: another role, or a relay that the proxy restored after a restart.
    OwnUse,
    /// Another program listens on the port, or did until this time and may be restarting.
    OtherUse(Option<Instant>),
}

impl ForwardedPorts {
    pub(crate) fn update(&mut self, wanted: Vec<ForwardedPort>) {
        let before = std::mem::take(&mut self.0);
        for port in wanted {
            let mut listeners = listening_processes(SocketAddr::from((Ipv4Addr::UNSPECIFIED, port.port)));
            listeners.retain(|listener| listener.protocol.eq_ignore_ascii_case(port.protocol.as_str()));
            let old = before.get(&port).copied();
            let new = State::next(old, &listeners, Instant::now());
            if let Some(program) = listeners
                .first()
                .filter(|_| new != State::Forwarded && old != Some(new))
            {
                tracing::warn!(%port, %program, "a port is already in use on this node and is not forwarded: choose another port, or \
                     add an address pool");
            }
            self.0.insert(port, new);
        }
    }

    pub(crate) fn open(&self) -> impl Iterator<Item = &ForwardedPort> {
        let open = self.0.iter().filter(|(_, state)| **state == State::Forwarded);
        open.map(|(port, _)| port)
    }
}

impl State {
    fn next(old: Option<Self>, listeners: &[ListeningProcess], now: Instant) -> Self {
        if listeners
            .iter()
            .any(|listener| listener.pid != Some(std::process::id()))
        {
            return Self::OtherUse(None);
        }
        match old {
            // In `userspace` mode, the proxy itself listens on the port.
            Some(Self::Forwarded) => Self::Forwarded,
            _ if !listeners.is_empty() => Self::OwnUse,
            Some(Self::OtherUse(None)) => Self::OtherUse(Some(now)),
            Some(Self::OtherUse(Some(since))) if now - since < PORT_REUSE_DELAY => {
                Self::OtherUse(Some(since))
            }
            _ => Self::Forwarded,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_keep_their_ports_and_get_them_back() {
        let of = |pid| {
            [ListeningProcess {
                pid,
                name: "sshd".to_string(),
                address: SocketAddr::from((Ipv4Addr::UNSPECIFIED, 22)),
                protocol: "tcp",
            }]
        };
        let (own, other, now) = (of(Some(std::process::id())), of(None), Instant::now());
        assert_eq!(State::next(None, &[], now), State::Forwarded);
        assert_eq!(State::next(None, &own, now), State::OwnUse);
        assert_eq!(State::next(Some(State::Forwarded), &own, now), State::Forwarded);
        let taken = State::next(Some(State::Forwarded), &other, now);
        let left = State::next(Some(taken), &[], now);
        assert_eq!((taken, left), (State::OtherUse(None), State::OtherUse(Some(now))));
        assert_eq!(State::next(Some(left), &[], now + PORT_REUSE_DELAY / 2), left);
        assert_eq!(
            State::next(Some(left), &[], now + PORT_REUSE_DELAY),
            State::Forwarded
        );
    }
}
