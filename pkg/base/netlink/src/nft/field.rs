//! Fields of packets, connections and links that rules look up.

use super::concat::Concat;
use super::expr::{Direction, Numgen, Reg, Side, address_len, ct, header, meta};
use super::object::Family;
use super::rule::Rule;
use super::uapi::*;

/// One field of a concatenation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Field {
    /// `ip saddr` or `ip6 saddr`.
    Saddr,
    /// `ip daddr` or `ip6 daddr`.
    Daddr,
    /// `meta l4proto`. Not in the key of a set of ranges: nft 1.0.6 converts its byte order there, which
    /// Linux 7.3 refuses, so that a saved ruleset does not load again. See [`Self::CtProtocol`].
    L4Proto,
    /// `ct protocol`: the transport protocol of a tracked connection.
    CtProtocol,
    /// `th dport`
    Dport,
    /// `ct original ip daddr`
    OriginalDaddr,
    /// `ct original proto-dst`; `nft` prints it only after a match on the protocol.
    OriginalDport,
    /// `ct original ip saddr`: the client, before translation.
    OriginalSaddr,
    /// `ct reply ip saddr`: the server, after translation.
    ReplySaddr,
    /// `ct reply proto-src`: the server's port, after translation. `nft` prints it only after a match on the
    /// protocol.
    ReplySport,
    /// `iifname`
    InLink,
    /// `ether saddr`
    EtherSaddr,
    /// `arp saddr ether`
    ArpSaddrEther,
    /// `arp saddr ip`
    ArpSaddrIp,
    /// The address that a neighbour advertisement announces, `@th,64,128`.
    NdTarget,
    /// `meta priority`
    Priority,
    /// `numgen random mod N`
    RandomBelow(u32),
    /// A number in the range `offset..offset + modulus`.
    Choice { by: ChosenBy, modulus: u32, offset: u32 },
    /// `jhash ip saddr . ip daddr . meta l4proto . th dport mod 2147483647 seed S`; [`client_hash`] computes
    /// the same.
    ClientHash { seed: u32 },
}

/// How a number is chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ChosenBy {
    /// `numgen random mod N offset M`
    Random,
    /// `numgen inc mod N offset M`: round robin, counted for each rule.
    Turn,
    /// `jhash ip saddr mod N seed S offset M`: a source address gets the same number on every host.
    Source,
}

/// Seed of [`ChosenBy::Source`]: any number, but the same on every host.
const SOURCE_SEED: u32 = 0x7376_6373;
/// Modulus of [`Field::ClientHash`]: the largest that `nft -j` can print.
pub const CLIENT_HASH_MODULUS: u32 = 0x7fff_ffff;
const HASHED_CLIENT: [Field; 4] = [Field::Saddr, Field::Daddr, Field::L4Proto, Field::Dport];

/// The value of [`Field::ClientHash`] for the fields that it covers.
pub fn client_hash(fields: &Concat, seed: u32) -> u32 {
    let hash = u64::from(jhash(fields.as_bytes(), seed));
    // `reciprocal_scale`
    u32::try_from((hash * u64::from(CLIENT_HASH_MODULUS)) >> 32).unwrap_or_default()
}

/// Bob Jenkins' lookup3 as in include/linux/jhash.h, for keys of whole registers.
fn jhash(key: &[u8], seed: u32) -> u32 {
    let length = u32::try_from(key.len()).unwrap_or_default();
    let start = 0xdead_beef_u32.wrapping_add(length).wrapping_add(seed);
    let mut state = [start; 3];
    let words: Vec<u32> = key
        .as_chunks()
        .0
        .iter()
        .copied()
        .map(u32::from_ne_bytes)
        .collect();

    let mut rounds = words.chunks(3).peekable();
    while let Some(round) = rounds.next() {
        for (word, input) in state.iter_mut().zip(round) {
            *word = word.wrapping_add(*input);
        }

        if rounds.peek().is_some() {
            jhash_mix(&mut state);
        } else {
            jhash_final(&mut state);
        }
    }

    state[2]
}

/// `__jhash_mix`
fn jhash_mix(state: &mut [u32; 3]) {
    let [a, b, c] = state;
    for bits in [[4, 6, 8], [16, 19, 4]] {
        *a = a.wrapping_sub(*c) ^ c.rotate_left(bits[0]);
        *c = c.wrapping_add(*b);
        *b = b.wrapping_sub(*a) ^ a.rotate_left(bits[1]);
        *a = a.wrapping_add(*c);
        *c = c.wrapping_sub(*b) ^ b.rotate_left(bits[2]);
        *b = b.wrapping_add(*a);
    }
}

/// `__jhash_final`
fn jhash_final(state: &mut [u32; 3]) {
    let [a, b, c] = state;
    for bits in [[14, 11, 25], [16, 4, 14]] {
        *c = (*c ^ *b).wrapping_sub(b.rotate_left(bits[0]));
        *a = (*a ^ *c).wrapping_sub(c.rotate_left(bits[1]));
        *b = (*b ^ *a).wrapping_sub(a.rotate_left(bits[2]));
    }
    *c = (*c ^ *b).wrapping_sub(b.rotate_left(24));
}

impl Rule {
    /// Loads fields into adjacent registers from `reg` on, and returns the next free one.
    pub(super) fn load_at(mut self, family: Family, fields: &[Field], mut reg: Reg) -> (Self, Reg) {
        for field in fields {
            let len;
            (self, len) = self.load_field(family, *field, reg);
            reg += u32::div_ceil(len, 4);
        }
        (self, reg)
    }

    /// Loads a field, and returns its length in bytes.
    fn load_field(self, family: Family, field: Field, reg: Reg) -> (Self, u32) {
        use Direction::{Original, Reply};

        let address = address_len(family);
        let saddr = Side::Source.address_offset(family);
        let daddr = Side::Destination.address_offset(family);
        let (ct_saddr, ct_daddr) = match family {
            Family::Ip => (ct::SRC_IP, ct::DST_IP),
            Family::Ip6 => (ct::SRC_IP6, ct::DST_IP6),
        };

        match field {
            Field::Saddr => (self.payload(header::NETWORK, saddr, address, reg), address),
            Field::Daddr => (self.payload(header::NETWORK, daddr, address, reg), address),
            Field::L4Proto => (self.meta(meta::L4PROTO, reg), 1),
            Field::CtProtocol => (self.ct(ct::PROTOCOL, None, reg), 1),
            Field::Dport => (self.payload(header::TRANSPORT, 2, 2, reg), 2),
            Field::OriginalSaddr => (self.ct(ct_saddr, Some(Original), reg), address),
            Field::OriginalDaddr => (self.ct(ct_daddr, Some(Original), reg), address),
            Field::OriginalDport => (self.ct(ct::PROTO_DST, Some(Original), reg), 2),
            Field::ReplySaddr => (self.ct(ct_saddr, Some(Reply), reg), address),
            Field::ReplySport => (self.ct(ct::PROTO_SRC, Some(Reply), reg), 2),
            Field::InLink => (self.meta(meta::IIFNAME, reg), 16),
            Field::EtherSaddr => (self.payload(header::LINK, 6, 6, reg), 6),
            Field::ArpSaddrEther => (self.payload(header::NETWORK, 8, 6, reg), 6),
            Field::ArpSaddrIp => (self.payload(header::NETWORK, 14, 4, reg), 4),
            Field::NdTarget => (self.payload(header::TRANSPORT, 8, 16, reg), 16),
            Field::Priority => (self.meta(meta::PRIORITY, reg), 4),
            Field::RandomBelow(modulus) => (self.numgen(Numgen::Random, modulus, 0, reg), 4),
            Field::Choice { by, modulus, offset } => {
                let rule = match by {
                    ChosenBy::Random => self.numgen(Numgen::Random, modulus, offset, reg),
                    ChosenBy::Turn => self.numgen(Numgen::Incremental, modulus, offset, reg),
                    ChosenBy::Source => self.hash(family, &[Field::Saddr], modulus, SOURCE_SEED, offset, reg),
                };
                (rule, 4)
            }
            Field::ClientHash { seed } => {
                let rule = self.hash(family, &HASHED_CLIENT, CLIENT_HASH_MODULUS, seed, 0, reg);
                (rule, 4)
            }
        }
    }

    /// `jhash FIELDS mod M seed S offset O`
    fn hash(self, family: Family, fields: &[Field], modulus: u32, seed: u32, offset: u32, reg: Reg) -> Self {
        // Load the hash input after the result register, where the next field may overwrite it.
        let from = reg + 1;
        let (rule, end) = self.load_at(family, fields, from);
        let length = (end - from) * 4;

        let numbers = [
            (NFTA_HASH_SREG, from),
            (NFTA_HASH_DREG, reg),
            (NFTA_HASH_LEN, length),
            (NFTA_HASH_MODULUS, modulus),
            (NFTA_HASH_SEED, seed),
            (NFTA_HASH_OFFSET, offset),
            (NFTA_HASH_TYPE, NFT_HASH_JENKINS),
        ];
        rule.numbers("hash", &numbers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(port: u16) -> Concat {
        Concat::new()
            .ip([10, 0, 0, 1].into())
            .ip([10, 96, 0, 1].into())
            .proto(6)
            .port(port)
    }

    #[test]
    fn hashes_depend_on_every_field_and_the_seed() {
        let hashes = [(80, 1), (81, 1), (80, 2)].map(|(port, seed)| client_hash(&key(port), seed));
        let distinct: std::collections::BTreeSet<u32> = hashes.into_iter().collect();
        assert_eq!(distinct.len(), 3);
    }
}
