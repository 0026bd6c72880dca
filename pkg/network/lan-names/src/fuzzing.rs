//! The entry point for the fuzzer in `fuzz/`, which the tests run over `fuzz/seeds`.
#![allow(clippy::expect_used, reason = "panics are findings")]

use std::time::{Duration, Instant};

use hickory_proto::op::Message;

use crate::mdns::responder::{Addresses, PORT, Responder};
use crate::mdns::wire;
use crate::view::{Entry, Names, Owner};
use crate::zone::answer::Zone;

/// A packet from the LAN, for the zone and for the responder in each of its phases. Replies must parse.
pub fn lan_names(data: &[u8]) {
    let addresses = Addresses::from([[10, 0, 0, 1].into(), [0xfd00, 0, 0, 0, 0, 0, 0, 1].into()]);
    let entry = Entry {
        addresses: addresses.clone(),
        owner: Owner {
            kind: "Ingress",
            key: String::new(),
        },
    };
    let names = Names {
        entries: [("*.apps.lab.test".to_string(), entry)].into(),
        ..Names::default()
    };

    if let Some(reply) = Zone::new("lab.test", Some(&names)).respond(data, true) {
        assert!(reply.len() <= 1232);
        Message::from_vec(&reply).expect("a valid reply");
    }

    let Some(message) = wire::parse(data) else {
        return;
    };

    for steps in 0..6 {
        let mut responder = Responder::default();
        let mut now = Instant::now();
        responder.set_names(
            [("shop.local".to_string(), addresses.clone())].into(),
            |_| true,
            now,
        );

        for _ in 0..steps {
            responder.poll(now);
            now += Duration::from_secs(1);
        }

        let replies =
            [PORT, 40000].map(|port| responder.receive(&message, ([10, 0, 0, 2], port).into(), now));
        for reply in replies.into_iter().flatten().chain(responder.poll(now)) {
            Message::from_vec(&reply.to_vec().expect("encodable")).expect("a valid reply");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    include!(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../fuzz/over_seeds.rs"
    ));

    #[test]
    fn seeds_pass() {
        over_seeds("lan_names", lan_names);
    }
}
