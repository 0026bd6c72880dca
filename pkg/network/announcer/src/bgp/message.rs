//! BGP-4 messages (RFC 4271), with multiprotocol extensions (RFC 4760), 4-byte AS numbers (RFC 6793) and
//! graceful restart (RFC 4724).
//!
//! svcnet only advertises, so it never parses the body of an UPDATE. That is nearly all of a BGP library, and
//! of its attack surface.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use svcnet_model::metallb::bgp::{AS_TRANS, Attributes, Community};

use super::notification::Notification;

const MARKER: [u8; 16] = [0xff; 16];
const HEADER_LENGTH: usize = 19;
pub(super) const LENGTH_MAX: usize = 4096;
const VERSION: u8 = 4;
const UNICAST: u8 = 1;
const DEFAULT_LOCAL_PREFERENCE: u32 = 100;
/// The limit for each kind of community, so that an UPDATE fits into [`LENGTH_MAX`].
pub(super) const COMMUNITIES_MAX: usize = 200;

const OPEN: u8 = 1;
const UPDATE: u8 = 2;
const NOTIFICATION: u8 = 3;
const KEEPALIVE: u8 = 4;
const ROUTE_REFRESH: u8 = 5;

const PARAMETER_CAPABILITIES: u8 = 2;
const CAPABILITY_MULTIPROTOCOL: u8 = 1;
const CAPABILITY_ROUTE_REFRESH: u8 = 2;
const CAPABILITY_GRACEFUL_RESTART: u8 = 64;
const CAPABILITY_FOUR_BYTE_ASN: u8 = 65;

const ORIGIN: AttributeType = AttributeType::new(WELL_KNOWN, 1);
const AS_PATH: AttributeType = AttributeType::new(WELL_KNOWN, 2);
const NEXT_HOP: AttributeType = AttributeType::new(WELL_KNOWN, 3);
const LOCAL_PREF: AttributeType = AttributeType::new(WELL_KNOWN, 5);
const COMMUNITIES: AttributeType = AttributeType::new(OPTIONAL_TRANSITIVE, 8);
const MP_REACH_NLRI: AttributeType = AttributeType::new(OPTIONAL, 14);
const MP_UNREACH_NLRI: AttributeType = AttributeType::new(OPTIONAL, 15);
const AS4_PATH: AttributeType = AttributeType::new(OPTIONAL_TRANSITIVE, 17);
const LARGE_COMMUNITY: AttributeType = AttributeType::new(OPTIONAL_TRANSITIVE, 32);

// The flags of path attributes.
const WELL_KNOWN: u8 = 0x40;
const OPTIONAL: u8 = 0x80;
const OPTIONAL_TRANSITIVE: u8 = 0xc0;
const FLAG_EXTENDED_LENGTH: u8 = 0x10;

/// The "Restart State" bit in the first two bytes of the graceful restart capability.
const FLAG_RESTARTED: u16 = 0x8000;

/// The type of a path attribute.
#[derive(Clone, Copy)]
struct AttributeType {
    flags: u8,
    code: u8,
}

/// An address family identifier.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Afi {
    V4 = 1,
    V6 = 2,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Message {
    Open(Open),
    Update,
    Notification(Notification),
    Keepalive,
    RouteRefresh,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Open {
    pub(super) asn: u32,
    /// The hold time, in seconds.
    pub(super) hold_time: u16,
    pub(super) router_id: Ipv4Addr,
    pub(super) families: Vec<Afi>,
    pub(super) has_four_byte_asn: bool,
    pub(super) restart: Option<Restart>,
}

/// The graceful restart capability.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Restart {
    /// How long the peer should keep the routes.
    pub(super) seconds: u16,
    /// Whether this is the sender's first session since it started.
    pub(super) has_restarted: bool,
}

/// The properties of a session that affect the attributes of its routes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sender {
    pub(super) asn: u32,
    pub(super) is_internal: bool,
    pub(super) has_four_byte_asn: bool,
}

impl AttributeType {
    const fn new(flags: u8, code: u8) -> Self {
        Self { flags, code }
    }
}

impl Afi {
    pub(super) fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// Returns the AFI and the SAFI of the family's unicast routes.
    fn unicast(self) -> [u8; 3] {
        [0, self as u8, UNICAST]
    }
}

impl Message {
    /// The type code in the header.
    pub(super) fn kind(&self) -> u8 {
        match self {
            Self::Open(_) => OPEN,
            Self::Update => UPDATE,
            Self::Notification(_) => NOTIFICATION,
            Self::Keepalive => KEEPALIVE,
            Self::RouteRefresh => ROUTE_REFRESH,
        }
    }

    /// Parses the first message of a stream. Returns it with its length, or `None` if it is incomplete.
    pub(super) fn parse(bytes: &[u8]) -> Result<Option<(Self, usize)>, Notification> {
        let Some(header) = bytes.first_chunk::<HEADER_LENGTH>() else {
            return Ok(None);
        };
        if header[..16] != MARKER {
            return Err(Notification::NOT_SYNCHRONIZED);
        }

        let length_field = u16::from_be_bytes([header[16], header[17]]);
        let length = usize::from(length_field);
        if !(HEADER_LENGTH..=LENGTH_MAX).contains(&length) {
            return Err(Notification::bad_length(length_field));
        }

        let Some(body) = bytes.get(HEADER_LENGTH..length) else {
            return Ok(None);
        };

        let message = match (header[18], body) {
            (OPEN, _) => match body.split_first_chunk() {
                Some((fixed, rest)) => Self::Open(Open::parse(fixed, rest)?),
                None => return Err(Notification::bad_length(length_field)),
            },
            (UPDATE, [_, _, _, _, ..]) => Self::Update,
            (NOTIFICATION, [code, subcode, data @ ..]) => {
                Self::Notification(Notification::with_data(*code, *subcode, data))
            }
            (KEEPALIVE, []) => Self::Keepalive,
            (ROUTE_REFRESH, [_, _, _, _, ..]) => Self::RouteRefresh,
            (UPDATE..=ROUTE_REFRESH, _) => return Err(Notification::bad_length(length_field)),
            (kind, _) => return Err(Notification::bad_type(kind)),
        };

        Ok(Some((message, length)))
    }
}

impl Open {
    fn parse(fixed: &[u8; 10], rest: &[u8]) -> Result<Self, Notification> {
        let version = fixed[0];
        let length = fixed[9];
        let mut open = Self {
            asn: u16::from_be_bytes([fixed[1], fixed[2]]).into(),
            hold_time: u16::from_be_bytes([fixed[3], fixed[4]]),
            router_id: Ipv4Addr::new(fixed[5], fixed[6], fixed[7], fixed[8]),
            families: Vec::new(),
            has_four_byte_asn: false,
            restart: None,
        };

        if version != VERSION {
            return Err(Notification::bad_version(VERSION));
        }
        if matches!(open.hold_time, 1 | 2) {
            return Err(Notification::BAD_HOLD_TIME);
        }

        let parameters = match rest {
            // The extended format of RFC 9072.
            [255, _, _, parameters @ ..] => items(parameters, 2),
            _ if rest.len() == usize::from(length) => items(rest, 1),
            _ => None,
        };

        let mut is_multiprotocol = false;
        for (kind, value) in parameters.ok_or(Notification::MALFORMED_OPEN)? {
            if kind != PARAMETER_CAPABILITIES {
                continue;
            }

            for (code, value) in items(value, 1).ok_or(Notification::MALFORMED_OPEN)? {
                is_multiprotocol |= code == CAPABILITY_MULTIPROTOCOL;
                open.add_capability(code, value);
            }
        }

        // AS 0 marks prefixes that nobody may route (RFC 7607).
        if open.asn == 0 {
            return Err(Notification::BAD_PEER_AS);
        }

        if !is_multiprotocol {
            open.families.push(Afi::V4);
        }
        Ok(open)
    }

    fn add_capability(&mut self, code: u8, value: &[u8]) {
        match (code, value) {
            (CAPABILITY_MULTIPROTOCOL, [0, 1, _, UNICAST]) => self.families.push(Afi::V4),
            (CAPABILITY_MULTIPROTOCOL, [0, 2, _, UNICAST]) => self.families.push(Afi::V6),
            (CAPABILITY_FOUR_BYTE_ASN, &[a, b, c, d]) => {
                self.asn = u32::from_be_bytes([a, b, c, d]);
                self.has_four_byte_asn = true;
            }
            (CAPABILITY_GRACEFUL_RESTART, &[high, low, ..]) => {
                self.restart = Some(Restart {
                    seconds: u16::from_be_bytes([high & 0x0f, low]),
                    has_restarted: high & 0x80 != 0,
                });
            }
            _ => {}
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut capabilities = item(CAPABILITY_ROUTE_REFRESH, &[]);
        for family in &self.families {
            capabilities.extend(item(CAPABILITY_MULTIPROTOCOL, &[0, *family as u8, 0, UNICAST]));
        }

        if self.has_four_byte_asn {
            capabilities.extend(item(CAPABILITY_FOUR_BYTE_ASN, &self.asn.to_be_bytes()));
        }

        if let Some(Restart {
            seconds,
            has_restarted,
        }) = self.restart
        {
            let flags = if has_restarted { FLAG_RESTARTED } else { 0 };
            let mut value = (flags | seconds).to_be_bytes().to_vec();
            for family in &self.families {
                // The forwarding state is always preserved: it is in the kernel.
                value.extend(family.unicast());
                value.push(0x80);
            }
            capabilities.extend(item(CAPABILITY_GRACEFUL_RESTART, &value));
        }

        let parameters = item(PARAMETER_CAPABILITIES, &capabilities);
        let short_asn = u16::try_from(self.asn).unwrap_or(AS_TRANS);

        let mut body = vec![VERSION];
        body.extend(short_asn.to_be_bytes());
        body.extend(self.hold_time.to_be_bytes());
        body.extend(self.router_id.octets());
        body.push(parameters.len() as u8);
        body.extend(parameters);
        frame(OPEN, &body)
    }
}

/// Encodes an item of the form type, length, value.
fn item(code: u8, value: &[u8]) -> Vec<u8> {
    [&[code, value.len() as u8], value].concat()
}

/// Splits items of the form type, length, value. `width` is the size of the length in bytes.
fn items(mut bytes: &[u8], width: usize) -> Option<Vec<(u8, &[u8])>> {
    let mut items = Vec::new();
    while let Some((&kind, rest)) = bytes.split_first() {
        let (length, rest) = rest.split_at_checked(width)?;
        let length = length.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte));
        let (value, rest) = rest.split_at_checked(length)?;
        items.push((kind, value));
        bytes = rest;
    }

    Some(items)
}

fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
    let length = ((HEADER_LENGTH + body.len()) as u16).to_be_bytes();
    [&MARKER[..], &length, &[kind], body].concat()
}

pub(super) fn notification(Notification { code, subcode, data }: &Notification) -> Vec<u8> {
    frame(NOTIFICATION, &[&[*code, *subcode], data.as_slice()].concat())
}

pub(super) fn keepalive() -> Vec<u8> {
    frame(KEEPALIVE, &[])
}

fn update(withdrawn: &[u8], attributes: &[u8], reachable: &[u8]) -> Vec<u8> {
    let withdrawn_length = (withdrawn.len() as u16).to_be_bytes();
    let attributes_length = (attributes.len() as u16).to_be_bytes();
    let body = [
        &withdrawn_length,
        withdrawn,
        &attributes_length,
        attributes,
        reachable,
    ]
    .concat();
    frame(UPDATE, &body)
}

fn attribute(AttributeType { flags, code }: AttributeType, value: &[u8]) -> Vec<u8> {
    match u8::try_from(value.len()) {
        Ok(length) => [&[flags, code, length], value].concat(),
        Err(_) => {
            let length = (value.len() as u16).to_be_bytes();
            [&[flags | FLAG_EXTENDED_LENGTH, code], &length, value].concat()
        }
    }
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    }
}

fn nlri(prefix: IpNet) -> Vec<u8> {
    let length = prefix.prefix_len();
    let network = octets(prefix.network());
    [&[length], &network[..usize::from(length.div_ceil(8))]].concat()
}

/// Whether [`advertise`] omits some of the communities.
pub(super) fn has_too_many_communities(attributes: &Attributes) -> bool {
    let all = &attributes.communities;
    let large = all
        .iter()
        .filter(|one| matches!(one, Community::Large(_)))
        .count();
    large > COMMUNITIES_MAX || all.len() - large > COMMUNITIES_MAX
}

/// `next_hop` must be of the prefix's family.
pub(super) fn advertise(prefix: IpNet, next_hop: IpAddr, configured: &Attributes, sender: Sender) -> Vec<u8> {
    const IGP: u8 = 0;
    const SEQUENCE_OF_ONE: [u8; 2] = [2, 1];

    let long_path = [&SEQUENCE_OF_ONE[..], &sender.asn.to_be_bytes()].concat();
    let short_asn = u16::try_from(sender.asn);
    let path = match (sender.is_internal, sender.has_four_byte_asn) {
        (true, _) => Vec::new(),
        (false, true) => long_path.clone(),
        (false, false) => [SEQUENCE_OF_ONE, short_asn.unwrap_or(AS_TRANS).to_be_bytes()].concat(),
    };

    let mut standard = Vec::new();
    let mut large = Vec::new();
    for community in &configured.communities {
        match community {
            Community::Standard(parts) => standard.extend(parts.iter().flat_map(|part| part.to_be_bytes())),
            Community::Large(parts) => large.extend(parts.iter().flat_map(|part| part.to_be_bytes())),
        }
    }

    // The well-known communities, which restrict propagation, sort last and are kept.
    standard.drain(..standard.len().saturating_sub(4 * COMMUNITIES_MAX));
    large.truncate(12 * COMMUNITIES_MAX);

    // The prefix comes first, so that a router can withdraw it if a later attribute is malformed (RFC 7606,
    // section 5.1).
    let mut attributes = Vec::new();
    if next_hop.is_ipv6() {
        let reach = [
            &Afi::V6.unicast()[..],
            &[16],
            &octets(next_hop),
            &[0],
            &nlri(prefix),
        ]
        .concat();
        attributes.extend(attribute(MP_REACH_NLRI, &reach));
    }

    attributes.extend(attribute(ORIGIN, &[IGP]));
    attributes.extend(attribute(AS_PATH, &path));
    if next_hop.is_ipv4() {
        attributes.extend(attribute(NEXT_HOP, &octets(next_hop)));
    }

    if sender.is_internal {
        let preference = configured.local_preference.unwrap_or(DEFAULT_LOCAL_PREFERENCE);
        attributes.extend(attribute(LOCAL_PREF, &preference.to_be_bytes()));
    }
    if !standard.is_empty() {
        attributes.extend(attribute(COMMUNITIES, &standard));
    }

    if !sender.is_internal && !sender.has_four_byte_asn && short_asn.is_err() {
        attributes.extend(attribute(AS4_PATH, &long_path));
    }
    if !large.is_empty() {
        attributes.extend(attribute(LARGE_COMMUNITY, &large));
    }

    let reachable = if next_hop.is_ipv4() {
        nlri(prefix)
    } else {
        Vec::new()
    };
    update(&[], &attributes, &reachable)
}

pub(super) fn withdraw(prefix: IpNet) -> Vec<u8> {
    unreachable(Afi::of(prefix.addr()), &nlri(prefix))
}

/// Marks the end of the initial routes. The peer then drops the routes that it kept during a restart.
pub(super) fn end_of_rib(family: Afi) -> Vec<u8> {
    unreachable(family, &[])
}

fn unreachable(family: Afi, prefixes: &[u8]) -> Vec<u8> {
    match family {
        Afi::V4 => update(prefixes, &[], &[]),
        Afi::V6 => {
            let unreach = [&family.unicast(), prefixes].concat();
            update(&[], &attribute(MP_UNREACH_NLRI, &unreach), &[])
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_without_four_byte_numbers_gets_as_trans_and_the_real_path() {
        let sender = Sender {
            asn: 4_200_000_000,
            is_internal: false,
            has_four_byte_asn: false,
        };

        let bytes = advertise(
            "10.1.0.0/23".parse().unwrap(),
            [10, 0, 0, 1].into(),
            &Attributes::default(),
            sender,
        );

        let expected: [&[u8]; 6] = [
            &[0, 0, 0, 27],
            &[0x40, 1, 1, 0],
            &[0x40, 2, 4, 2, 1, 0x5b, 0xa0],
            &[0x40, 3, 4, 10, 0, 0, 1],
            &[0xc0, 17, 6, 2, 1, 0xfa, 0x56, 0xea, 0],
            &[23, 10, 1, 0],
        ];
        assert_eq!(bytes[HEADER_LENGTH..], expected.concat());
    }

    fn communities(n: u16) -> [Community; 2] {
        [Community::Standard([1, n]), Community::Large([1, 2, n.into()])]
    }

    #[test]
    fn any_number_of_communities_fits_into_a_message() {
        let mut attributes = Attributes::default();
        attributes.communities.extend((0..1000).flat_map(communities));
        let sender = Sender {
            asn: 1,
            is_internal: true,
            has_four_byte_asn: true,
        };

        let bytes = advertise(
            "fd00::1/128".parse().unwrap(),
            "fd00::2".parse().unwrap(),
            &attributes,
            sender,
        );
        assert_eq!(Message::parse(&bytes), Ok(Some((Message::Update, bytes.len()))));
        assert_eq!(
            bytes[HEADER_LENGTH + 5],
            MP_REACH_NLRI.code,
            "it is the first attribute"
        );
        assert!(has_too_many_communities(&attributes));

        attributes.communities = (0..200).flat_map(communities).collect();
        assert!(!has_too_many_communities(&attributes));
    }

    #[test]
    fn a_notification_contains_the_erroneous_field() {
        for (received, expected) in [
            (frame(KEEPALIVE, &[0]), &[1, 2, 0, 20][..]),
            (frame(OPEN, &[4]), &[1, 2, 0, 20]),
            (frame(UPDATE, &[0; LENGTH_MAX]), &[1, 2, 0x10, 19]),
            (frame(9, &[]), &[1, 3, 9]),
        ] {
            let error = Message::parse(&received).unwrap_err();
            assert_eq!(notification(&error), frame(NOTIFICATION, expected));
        }
    }

    #[test]
    fn as_zero_is_refused() {
        let short = [4, 0, 0, 0, 90, 10, 0, 0, 1, 0];
        let long = [4, 0x5b, 0xa0, 0, 90, 10, 0, 0, 1, 8, 2, 6, 65, 4, 0, 0, 0, 0];
        assert_eq!(parse_open(&short), Err(Notification::BAD_PEER_AS));
        assert_eq!(parse_open(&long), Err(Notification::BAD_PEER_AS));
    }

    fn parse_open(body: &[u8]) -> Result<Message, Notification> {
        let (message, _) = Message::parse(&frame(OPEN, body))?.unwrap();
        Ok(message)
    }

    #[test]
    fn an_open_without_capabilities_means_ipv4_and_invalid_ones_are_refused() {
        let Ok(Message::Open(plain)) = parse_open(&[4, 0xfb, 0xf5, 0, 90, 10, 0, 0, 1, 0]) else {
            panic!("expected an OPEN")
        };
        assert_eq!(plain.asn, 64501);
        assert_eq!(plain.families, [Afi::V4]);

        let extended = [
            4, 0x5b, 0xa0, 0, 90, 10, 0, 0, 1, 255, 255, 0, 9, 2, 0, 6, 65, 4, 0, 1, 0, 0,
        ];

        assert!(matches!(
            parse_open(&extended),
            Ok(Message::Open(Open { asn: 65536, .. }))
        ));

        assert_eq!(
            parse_open(&[3, 0, 1, 0, 90, 10, 0, 0, 1, 0]),
            Err(Notification::with_data(2, 1, &[0, 4]))
        );
        assert_eq!(
            parse_open(&[4, 0, 1, 0, 2, 10, 0, 0, 1, 0]),
            Err(Notification::BAD_HOLD_TIME)
        );
        assert_eq!(
            parse_open(&[4, 0, 1, 0, 90, 10, 0, 0, 1, 2, 2, 9]),
            Err(Notification::MALFORMED_OPEN)
        );
        assert_eq!(
            Message::parse(b"HTTP/1.1 400 Bad Request"),
            Err(Notification::NOT_SYNCHRONIZED)
        );
    }
}
