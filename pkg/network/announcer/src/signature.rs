//! Signs and verifies heartbeats, to prove that they come from a node of the cluster.
//!
//! Agents of earlier releases have no key, and drop datagrams with unknown content. So the signature is in
//! fields that they ignore, and all nodes get the same datagram:
//!
//! - in a heartbeat, three additional link addresses. The first one is a group address, which no link has;
//! - in a chunk of a list, the incarnation and the sequence number, which are unused there.
//!
//! The signature is the first 16 bytes of an HMAC-SHA256 over the unsigned datagram.

use svcnet_netlink::packet::Mac;

use crate::message::{Body, HEALTH_MACS, MACS_MAX, Message, TAG_LENGTH, constant_time_eq, tag};

/// The prefix of the signature's link addresses: the "group" and "locally administered" bits, followed by an
/// `s`.
const MARK: [u8; 2] = [0x03, b's'];
const SIGNATURE_MACS: usize = 3;

/// A message without its signature.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Verification {
    pub(crate) message: Message,
    /// Whether the signature was made with one of the keys.
    pub(crate) is_valid: bool,
}

pub(crate) fn sign(mut message: Message, key: &[u8]) -> Message {
    match &mut message.body {
        Body::Heartbeat(heartbeat) => heartbeat.macs.truncate(MACS_MAX - SIGNATURE_MACS - HEALTH_MACS),
        Body::Chunk(_) | Body::Holdings(_) => {
            message.incarnation = 0;
            message.sequence = 0;
        }
    }

    let signature = tag(key, &message.encode(&[]));
    match &mut message.body {
        Body::Heartbeat(heartbeat) => heartbeat.macs.extend(macs(signature)),
        Body::Chunk(_) | Body::Holdings(_) => {
            let bits = u128::from_be_bytes(signature);
            message.incarnation = (bits >> 64) as u64;
            message.sequence = bits as u64;
        }
    }

    message
}

/// Removes the signature, and reports whether it was made with one of the keys.
pub(crate) fn verify(mut message: Message, keys: &[Vec<u8>]) -> Verification {
    let found: Vec<u8> = match &mut message.body {
        Body::Heartbeat(heartbeat) => {
            let Some(at) = heartbeat.macs.len().checked_sub(SIGNATURE_MACS) else {
                return Verification {
                    message,
                    is_valid: false,
                };
            };
            if !heartbeat.macs[at].starts_with(&MARK) {
                return Verification {
                    message,
                    is_valid: false,
                };
            }

            heartbeat
                .macs
                .split_off(at)
                .into_iter()
                .flatten()
                .skip(MARK.len())
                .collect()
        }
        Body::Chunk(_) | Body::Holdings(_) => {
            let numbers = [message.incarnation, message.sequence];
            message.incarnation = 0;
            message.sequence = 0;
            numbers.iter().flat_map(|field| field.to_be_bytes()).collect()
        }
    };

    let data = message.encode(&[]);
    let is_valid = keys.iter().any(|key| constant_time_eq(&tag(key, &data), &found));
    Verification { message, is_valid }
}

fn macs(signature: [u8; TAG_LENGTH]) -> [Mac; SIGNATURE_MACS] {
    let bytes: Vec<u8> = MARK.into_iter().chain(signature).collect();
    std::array::from_fn(|mac| std::array::from_fn(|byte| bytes[mac * 6 + byte]))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::IpAddr;

    use super::*;
    use crate::message::{CandidateList, DATAGRAM_LENGTH_MAX, Heartbeat, Phase, ReceiverHealth};

    const KEY: &[u8] = b"key";

    fn heartbeat(macs: usize) -> Message {
        Message {
            node: "n1".into(),
            incarnation: 7,
            sequence: 8,
            body: Body::Heartbeat(Heartbeat {
                phase: Phase::Active,
                list: 3,
                known_list: 4,
                macs: vec![[2, 0, 0, 0, 0, 1]; macs],
                receiver: Some(ReceiverHealth {
                    is_ready: true,
                    revision: 9,
                }),
            }),
        }
    }

    fn chunks(list: &CandidateList) -> Vec<Message> {
        list.chunks()
            .into_iter()
            .map(|chunk| Message {
                body: Body::Chunk(chunk),
                ..heartbeat(0)
            })
            .collect()
    }

    fn expected(message: &Message, is_valid: bool) -> Verification {
        Verification {
            message: message.clone(),
            is_valid,
        }
    }

    fn round_trip(sent: &Message) -> Message {
        let data = sent.encode(&[]);
        assert!(data.len() <= DATAGRAM_LENGTH_MAX, "{} bytes", data.len());
        Message::decode(&data, &[]).unwrap()
    }

    #[test]
    fn a_signature_is_valid_for_its_message_and_key() {
        let keys = [b"other".to_vec(), KEY.to_vec()];
        for message in [heartbeat(0), heartbeat(2)] {
            let signed = round_trip(&sign(message.clone(), KEY));
            assert_eq!(verify(signed.clone(), &keys), expected(&message, true));
            assert_eq!(verify(signed.clone(), &keys[..1]), expected(&message, false));
            assert_eq!(verify(signed.clone(), &[]), expected(&message, false));

            let later = Message {
                sequence: 9,
                ..signed
            };
            assert!(!verify(later, &keys).is_valid);
            assert_eq!(verify(round_trip(&message), &keys), expected(&message, false));
        }

        let all = round_trip(&sign(heartbeat(100), KEY));
        assert!(
            verify(all, &keys).is_valid,
            "a node with many links signs as well"
        );

        for chunk in chunks(&CandidateList::new([IpAddr::from([172, 30, 0, 200])].into())) {
            let verification = verify(round_trip(&sign(chunk.clone(), KEY)), &keys);
            assert_eq!(verification.message.body, chunk.body);
            assert!(verification.is_valid);
            assert!(!verify(round_trip(&chunk), &keys).is_valid);
        }
    }

    #[test]
    fn an_agent_without_keys_reads_signed_messages() {
        let Body::Heartbeat(signed) = round_trip(&sign(heartbeat(1), KEY)).body else {
            panic!("expected a heartbeat")
        };
        let Body::Heartbeat(plain) = heartbeat(1).body else {
            panic!("expected a heartbeat")
        };

        assert_eq!(signed.macs[0], plain.macs[0]);
        assert_eq!(
            Heartbeat {
                macs: plain.macs.clone(),
                ..signed
            },
            plain
        );

        let addresses: BTreeSet<IpAddr> = (0..250).map(|i| IpAddr::from([172, 30, 0, i])).collect();
        let list = CandidateList::new(addresses);
        let read = chunks(&list)
            .into_iter()
            .map(|chunk| round_trip(&sign(chunk, KEY)).body);
        assert!(read.eq(chunks(&list).into_iter().map(|chunk| chunk.body)));
    }
}
