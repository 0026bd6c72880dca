use proptest::prelude::*;

use super::*;

/// Netlink and generic netlink headers.
const HEADERS: usize = 20;

fn identity(text: &str, protocol: u8) -> Identity {
    let address: SocketAddr = text.parse().unwrap();
    Identity::Address(Virtual {
        ip: address.ip(),
        protocol,
        port: address.port(),
    })
}

/// The bytes of attributes as `struct nlattr` lays them out, on a little-endian machine.
#[cfg(target_endian = "little")]
#[test]
fn messages_are_what_the_kernel_reads() {
    let service = Service {
        identity: identity("10.96.0.1:80", 6),
        scheduler: "rr".into(),
        flags: Flags::default(),
        persistence: Some(Persistence {
            seconds: 10_800,
            prefix: 32,
        }),
    };
    #[rustfmt::skip]
    let mut expected: Vec<u8> = [
        // Length 128, type 0x1c (the family), flags request and ack, sequence and port zero.
        &[128, 0, 0, 0, 0x1c, 0, 5, 0, 0, 0, 0, 0, 0, 0, 0, 0][..],
        // NEW_SERVICE, version 1.
        &[1, 1, 0, 0],
        // SERVICE, nested.
        &[108, 0, 1, 0x80],
        &[6, 0, 1, 0, 2, 0, 0, 0],
        &[6, 0, 2, 0, 6, 0, 0, 0],
        &[20, 0, 3, 0, 10, 96, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
        &[6, 0, 4, 0, 0, 80, 0, 0],
        &[7, 0, 6, 0, b'r', b'r', 0, 0],
        &[12, 0, 7, 0, 1, 0, 0, 0, 0xff, 0xff, 0xff, 0xff],
        &[8, 0, 8, 0, 0x30, 0x2a, 0, 0],
        &[8, 0, 9, 0, 0xff, 0xff, 0xff, 0xff],
    ].concat();
    let length = u8::try_from(expected.len()).unwrap();
    expected[0] = length;
    expected[20] = length - 20;
    assert_eq!(op(0x1c, &Operation::AddService(service), NLM_F_ACK), expected);

    let destination = Destination::masquerade("[fd00::5]:8080".parse().unwrap(), 3);
    #[rustfmt::skip]
    let mut expected: Vec<u8> = [
        &[0, 0, 0, 0, 0x1c, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0][..],
        // SET_DEST
        &[6, 1, 0, 0],
        &[48, 0, 1, 0x80],
        &[6, 0, 1, 0, 10, 0, 0, 0],
        &[6, 0, 2, 0, 17, 0, 0, 0],
        &[20, 0, 3, 0, 0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1],
        &[6, 0, 4, 0, 0, 53, 0, 0],
        &[72, 0, 2, 0x80],
        &[20, 0, 1, 0, 0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 5],
        &[6, 0, 2, 0, 0x1f, 0x90, 0, 0],
        &[6, 0, 11, 0, 10, 0, 0, 0],
        &[8, 0, 3, 0, 0, 0, 0, 0],
        &[8, 0, 4, 0, 3, 0, 0, 0],
        &[8, 0, 5, 0, 0, 0, 0, 0],
        &[8, 0, 6, 0, 0, 0, 0, 0],
    ].concat();
    expected[0] = u8::try_from(expected.len()).unwrap();
    let message = op(
        0x1c,
        &Operation::SetDestination(identity("[fd00::1]:53", 17), destination),
        0,
    );
    assert_eq!(message, expected);
}

/// Encodes a service, and returns its netmask attribute.
fn netmask(identity: Identity, persistence: Option<Persistence>) -> Vec<u8> {
    let service = Service {
        identity,
        scheduler: "rr".into(),
        flags: Flags::default(),
        persistence,
    };
    let message = op(1, &Operation::AddService(service), 0);

    let body = Reader::new(&message[HEADERS..]).find(command::SERVICE).unwrap();
    Reader::new(body).find(service::NETMASK).unwrap().to_vec()
}

fn persistent(prefix: u8) -> Option<Persistence> {
    Some(Persistence { seconds: 1, prefix })
}

#[test]
fn netmasks_are_masks_for_ipv4_and_lengths_for_ipv6() {
    let v4 = identity("10.0.0.1:1", 6);
    assert_eq!(netmask(v4, None), [255, 255, 255, 255]);
    assert_eq!(netmask(v4, persistent(24)), [255, 255, 255, 0]);
    assert_eq!(netmask(v4, persistent(0)), [0; 4]);

    let v6 = identity("[fd00::1]:1", 6);
    assert_eq!(netmask(v6, None), 128u32.to_ne_bytes());
    assert_eq!(netmask(v6, persistent(64)), 64u32.to_ne_bytes());
}

#[test]
fn truncated_messages_are_not_read() {
    let service = Service {
        identity: identity("10.96.0.1:80", 6),
        scheduler: "wlc".into(),
        flags: Flags::SCHED_1,
        persistence: None,
    };
    let message = op(1, &Operation::AddService(service.clone()), 0);
    let body = &message[HEADERS..];

    assert_eq!(read_service(body), Some(service));
    for length in 0..body.len() {
        assert_eq!(read_service(&body[..length]), None, "{length} bytes");
    }
}

fn identities() -> impl Strategy<Value = Identity> {
    let family = prop_oneof![Just(Family::Ip), Just(Family::Ip6)];
    prop_oneof![
        3 => (any::<IpAddr>(), any::<u8>(), any::<u16>())
            .prop_map(|(ip, protocol, port)| Identity::Address(Virtual { ip, protocol, port })),
        1 => (family, 1u32..).prop_map(|(family, mark)| Identity::Mark { family, mark }),
    ]
}

proptest! {
    #[test]
    fn services_come_back(
        identity in identities(),
        name in "[a-z]{1,15}",
        flags in 0u32..16,
        seconds in proptest::option::of(any::<u32>()),
        prefix in 0u8..=32,
    ) {
        let service = Service {
            identity,
            scheduler: name.into(),
            flags: Flags(flags << 2),
            persistence: seconds.map(|seconds| Persistence { seconds, prefix }),
        };

        let message = op(1, &Operation::SetService(service.clone()), 0);
        prop_assert_eq!(read_service(&message[HEADERS..]), Some(service));
    }

    #[test]
    fn destinations_come_back(
        identity in identities(),
        address in any::<SocketAddr>(),
        weight in any::<u32>(),
        upper in any::<u32>(),
        lower in any::<u32>(),
    ) {
        // Addresses in a message have no scope and flow.
        let address = SocketAddr::new(address.ip(), address.port());
        let destination = Destination {
            weight,
            upper,
            lower,
            ..Destination::masquerade(address, 0)
        };

        let message = op(1, &Operation::AddDestination(identity, destination), 0);
        let read = read_destination(&message[HEADERS..], Family::Ip);
        prop_assert_eq!(read, Some((destination, Connections::default())));
    }

    #[test]
    fn no_bytes_cause_a_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        _ = read_service(&bytes);
        _ = read_destination(&bytes, Family::Ip6);
        _ = read_info(&bytes);
        _ = read_timeouts(&bytes);
    }
}
