//! A server's heartbeat, as an Ethernet broadcast.
//!
//! The servers share a link anyway, and a raw frame needs neither the other servers' addresses nor a firewall
//! rule. Layout after the Ethernet header, with lengths in bytes:
//!
//! - magic (7), version (1), address (16, IPv4 mapped), term (4), whether the API works (1), length of the
//!   name (1), name;
//! - role (1), successor (6), fitness (1), term (8), stamp (16), number of echoes (1), echoes (16 each);
//! - an HMAC-SHA256 (32) of everything from the source address on.
//!
//! Earlier releases send only the first part, and only as holders. They ignore further bytes, and frames of
//! version 2. So a server sends version 1 whenever they must hear it.

use std::net::{IpAddr, Ipv6Addr};

use ring::hmac;
use svcnet_netlink::packet::{BROADCAST, Mac};

use crate::health::Fitness;

/// "Local Experimental EtherType 1" of IEEE 802.
pub(crate) const ETHERTYPE: u16 = 0x88b5;
const MAGIC: [u8; 7] = *b"svcnet\0";
const VERSION_FOR_ALL: u8 = 1;
const VERSION_SIGNED_ONLY: u8 = 2;
const NAME_BYTES_MAX: usize = 63;
const TAG_LENGTH: usize = 32;
/// The offset of the source address in a frame.
const SOURCE_OFFSET: usize = 6;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Heartbeat {
    pub(crate) mac: Mac,
    pub(crate) address: IpAddr,
    /// The term for earlier releases.
    pub(crate) term: u32,
    /// If false, servers of earlier releases take over.
    pub(crate) is_healthy: bool,
    pub(crate) name: String,
    /// The status is present only if the heartbeat has a valid signature.
    pub(crate) status: Option<Status>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Status {
    pub(crate) role: Role,
    pub(crate) fitness: Fitness,
    /// Counts the takeovers, so that a holder that was suspended yields to its successor.
    pub(crate) term: u64,
    pub(crate) stamp: Stamp,
    /// The latest stamps that the sender has received.
    pub(crate) echoes: Vec<Stamp>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Standby,
    /// The server is about to claim the address.
    Candidate,
    Holder,
    /// The server has given the address up, to this successor or to any.
    Released(Option<Mac>),
}

/// Identifies a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stamp {
    /// The session is random, and new whenever a server enters the election.
    pub(crate) session: u64,
    pub(crate) number: u64,
}

#[derive(Debug, Clone)]
pub(crate) struct Key(hmac::Key);

impl Key {
    pub(crate) fn new(secret: &[u8; 32]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, secret))
    }
}

impl Heartbeat {
    pub(crate) fn encode(&self, key: &Key) -> Vec<u8> {
        let version = match self.status.as_ref().map(|status| status.role) {
            None | Some(Role::Holder | Role::Released(None)) => VERSION_FOR_ALL,
            // Earlier releases would compete with a successor.
            Some(Role::Standby | Role::Candidate | Role::Released(Some(_))) => VERSION_SIGNED_ONLY,
        };
        let address = match self.address {
            IpAddr::V4(address) => address.to_ipv6_mapped(),
            IpAddr::V6(address) => address,
        };
        let name = &self.name.as_bytes()[..self.name.len().min(NAME_BYTES_MAX)];

        let mut frame = [&BROADCAST[..], &self.mac, &ETHERTYPE.to_be_bytes(), &MAGIC].concat();
        frame.push(version);
        frame.extend(address.octets());
        frame.extend(self.term.to_be_bytes());
        frame.extend([self.is_healthy.into(), name.len() as u8]);
        frame.extend(name);

        if let Some(status) = &self.status {
            status.encode(&mut frame);
            let tag = hmac::sign(&key.0, &frame[SOURCE_OFFSET..]);
            frame.extend(tag.as_ref());
        }
        frame
    }

    pub(crate) fn parse(frame: &[u8], key: &Key) -> Option<Self> {
        let (mut heartbeat, version, rest) = Self::parse_unsigned(frame)?;
        heartbeat.status = verified_status(&frame[SOURCE_OFFSET..], rest, key);
        (heartbeat.status.is_some() || version == VERSION_FOR_ALL).then_some(heartbeat)
    }

    /// The address in a heartbeat that is signed with another key, if the sender's cluster has held it.
    pub(crate) fn foreign_address(frame: &[u8], key: &Key) -> Option<IpAddr> {
        let (heartbeat, _, rest) = Self::parse_unsigned(frame)?;
        let (status, _) = Status::parse(rest)?;
        let is_foreign = verified_status(&frame[SOURCE_OFFSET..], rest, key).is_none();
        (is_foreign && status.term > 0).then_some(heartbeat.address)
    }

    /// Parses the first part, and returns it with the version and the bytes that follow.
    fn parse_unsigned(frame: &[u8]) -> Option<(Self, u8, &[u8])> {
        let signed = frame.get(SOURCE_OFFSET..)?;
        let (mac, rest) = signed.split_first_chunk()?;
        let rest = rest
            .strip_prefix(&ETHERTYPE.to_be_bytes())?
            .strip_prefix(&MAGIC)?;
        let (&version, rest) = rest.split_first()?;
        let (address, rest) = rest.split_first_chunk::<16>()?;
        let (term, rest) = rest.split_first_chunk()?;
        let (&[is_healthy, length], rest) = rest.split_first_chunk()?;
        let (name, rest) = rest.split_at_checked(length.into())?;
        if name.len() > NAME_BYTES_MAX {
            return None;
        }

        let heartbeat = Self {
            mac: *mac,
            address: Ipv6Addr::from(*address).to_canonical(),
            term: u32::from_be_bytes(*term),
            is_healthy: is_healthy != 0,
            // The name appears in logs and terminals.
            name: name
                .iter()
                .map(|&byte| if byte.is_ascii_graphic() { byte.into() } else { '?' })
                .collect(),
            status: None,
        };
        Some((heartbeat, version, rest))
    }
}

/// Parses the status and verifies its HMAC. `rest` is the suffix of `signed` that starts at the status.
fn verified_status(signed: &[u8], rest: &[u8], key: &Key) -> Option<Status> {
    let (status, rest) = Status::parse(rest)?;
    let covered = &signed[..signed.len() - rest.len()];
    let tag = rest.get(..TAG_LENGTH)?;
    hmac::verify(&key.0, covered, tag).ok()?;
    Some(status)
}

impl Status {
    pub(crate) fn encode(&self, frame: &mut Vec<u8>) {
        let (role, successor) = match self.role {
            Role::Standby => (0, BROADCAST),
            Role::Candidate => (1, BROADCAST),
            Role::Holder => (2, BROADCAST),
            Role::Released(successor) => (3, successor.unwrap_or(BROADCAST)),
        };

        frame.push(role);
        frame.extend(successor);
        frame.push(self.fitness as u8);
        frame.extend(self.term.to_be_bytes());
        self.stamp.encode(frame);

        frame.push(self.echoes.len() as u8);
        for echo in &self.echoes {
            echo.encode(frame);
        }
    }

    /// Parses a status, and returns it with the bytes that follow.
    pub(crate) fn parse(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (&role, rest) = bytes.split_first()?;
        let (&successor, rest) = rest.split_first_chunk()?;
        let role = match role {
            0 => Role::Standby,
            1 => Role::Candidate,
            2 => Role::Holder,
            3 if successor == BROADCAST => Role::Released(None),
            3 => Role::Released(Some(successor)),
            _ => return None,
        };

        let (&fitness, rest) = rest.split_first()?;
        let fitness = match fitness {
            0 => Fitness::Unfit,
            1 => Fitness::Passing,
            2 => Fitness::Stable,
            _ => return None,
        };

        let (term, rest) = rest.split_first_chunk()?;
        let (stamp, rest) = Stamp::parse(rest)?;

        let (&count, mut rest) = rest.split_first()?;
        let mut echoes = Vec::new();
        for _ in 0..count {
            let (echo, after) = Stamp::parse(rest)?;
            echoes.push(echo);
            rest = after;
        }

        let status = Self {
            role,
            fitness,
            term: u64::from_be_bytes(*term),
            stamp,
            echoes,
        };
        Some((status, rest))
    }
}

impl Stamp {
    fn encode(self, frame: &mut Vec<u8>) {
        frame.extend(self.session.to_be_bytes());
        frame.extend(self.number.to_be_bytes());
    }

    fn parse(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (session, rest) = bytes.split_first_chunk()?;
        let (number, rest) = rest.split_first_chunk()?;
        let stamp = Self {
            session: u64::from_be_bytes(*session),
            number: u64::from_be_bytes(*number),
        };
        Some((stamp, rest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn heartbeat(role: Role) -> Heartbeat {
        let stamp = Stamp {
            session: 7,
            number: 8,
        };
        Heartbeat {
            mac: [2, 0, 0, 0, 0, 1],
            address: [10, 0, 0, 9].into(),
            term: 3,
            is_healthy: true,
            name: "s1".to_string(),
            status: Some(Status {
                role,
                fitness: Fitness::Stable,
                term: 3,
                stamp,
                echoes: vec![stamp],
            }),
        }
    }

    #[test]
    fn the_signature_covers_every_byte_and_needs_the_key() {
        let key = Key::new(&[1; 32]);

        for role in [Role::Standby, Role::Holder, Role::Released(Some([2; 6]))] {
            let frame = heartbeat(role).encode(&key);
            assert_eq!(Heartbeat::parse(&frame, &key), Some(heartbeat(role)));

            let with_other_key = Heartbeat::parse(&frame, &Key::new(&[2; 32]));
            assert_eq!(with_other_key.and_then(|heartbeat| heartbeat.status), None);

            for index in SOURCE_OFFSET..frame.len() {
                let mut changed = frame.clone();
                changed[index] ^= 1;
                let parsed = Heartbeat::parse(&changed, &key);
                assert_eq!(
                    parsed.and_then(|heartbeat| heartbeat.status),
                    None,
                    "byte {index}"
                );
            }
        }
    }

    #[test]
    fn a_holder_begins_its_frame_as_earlier_releases_do() {
        let earlier = b"\xff\xff\xff\xff\xff\xff\x02\0\0\0\0\x01\x88\xb5svcnet\0\x01\
            \0\0\0\0\0\0\0\0\0\0\xff\xff\x0a\0\0\x09\0\0\0\x03\x01\x02s1";
        let key = Key::new(&[1; 32]);

        assert!(heartbeat(Role::Holder).encode(&key).starts_with(earlier));
        assert!(!heartbeat(Role::Standby).encode(&key).starts_with(earlier));
    }
}
