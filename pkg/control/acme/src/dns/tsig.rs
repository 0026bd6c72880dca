//! Signs DNS requests and verifies their responses with a shared key (RFC 8945).
//!
//! hickory signs only with its DNSSEC feature, which would enlarge the binary for every role.

use anyhow::{Context as _, bail, ensure};
use hickory_proto::op::{Header, Message};
use hickory_proto::rr::rdata::TSIG;
use hickory_proto::rr::{RData, Record};
use hickory_proto::serialize::binary::{BinDecodable as _, BinDecoder};
use ring::hmac;

const TYPE_TSIG: u16 = 250;
const CLASS_ANY: u16 = 255;
/// The permitted difference between the clocks, as section 10 recommends.
const FUDGE_SECONDS: u16 = 300;
const HEADER_BYTES: usize = 12;
/// The position of ARCOUNT in the header.
const ADDITIONAL_COUNT: std::ops::Range<usize> = 10..12;

#[derive(PartialEq)]
pub(super) struct Key {
    /// A valid name in lowercase, without a trailing dot.
    pub(super) name: String,
    pub(super) algorithm: Algorithm,
    pub(super) secret: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) struct Algorithm {
    name: &'static str,
    hmac: hmac::Algorithm,
}

pub(super) struct SignedRequest {
    pub(super) bytes: Vec<u8>,
    mac: Vec<u8>,
}

/// The result of checking a response.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Authentic,
    /// The server reports a TSIG error (section 5.2), which is described here.
    Rejected(&'static str),
    /// The signature is missing, wrong or too old.
    Unauthentic,
}

impl Algorithm {
    pub(super) fn parse(text: &str) -> anyhow::Result<Self> {
        let (name, hmac) = match text.trim_end_matches('.').to_ascii_lowercase().as_str() {
            "hmac-sha1" => ("hmac-sha1", hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY),
            "" | "hmac-sha256" => ("hmac-sha256", hmac::HMAC_SHA256),
            "hmac-sha384" => ("hmac-sha384", hmac::HMAC_SHA384),
            "hmac-sha512" => ("hmac-sha512", hmac::HMAC_SHA512),
            _ => bail!("tsig-algorithm must be hmac-sha1, hmac-sha256, hmac-sha384 or hmac-sha512"),
        };
        Ok(Self { name, hmac })
    }
}

impl Key {
    /// Appends a TSIG record (section 4.2) to an encoded request. `now` is in seconds since the epoch.
    pub(super) fn sign(&self, request: &[u8], now: u64) -> anyhow::Result<SignedRequest> {
        let header = Header::from_bytes(request)?;
        let signed = [request, &self.variables(now, FUDGE_SECONDS, &[])].concat();
        let mac = hmac::sign(&self.hmac_key(), &signed).as_ref().to_vec();

        let mut data = wire_name(self.algorithm.name);
        data.extend(timers(now, FUDGE_SECONDS));
        data.extend(with_length(&mac));
        data.extend(header.metadata.id.to_be_bytes());
        // The error code and the length of the other data are zero.
        data.extend([0; 4]);

        let mut bytes = request.to_vec();
        bytes[ADDITIONAL_COUNT].copy_from_slice(&(header.counts.additionals + 1).to_be_bytes());
        bytes.extend(wire_name(&self.name));
        bytes.extend(TYPE_TSIG.to_be_bytes());
        bytes.extend(CLASS_ANY.to_be_bytes());
        bytes.extend(0_u32.to_be_bytes());
        bytes.extend(with_length(&data));
        Ok(SignedRequest { bytes, mac })
    }

    pub(super) fn verify(&self, request: &SignedRequest, response: &[u8], now: u64) -> Verdict {
        let Ok((unsigned, signature)) = split(response) else {
            return Verdict::Unauthentic;
        };

        match signature.error.map_or(0, u16::from) {
            0 => {}
            16 => return Verdict::Rejected("tsig-secret is wrong (BADSIG)"),
            17 => {
                return Verdict::Rejected("it does not allow this tsig-key-name and tsig-algorithm (BADKEY)");
            }
            18 => return Verdict::Rejected("its clock differs from this server's (BADTIME)"),
            _ => return Verdict::Rejected("it reports a TSIG error"),
        }

        // The digest of a response begins with the MAC of the request (section 4.3.1).
        let variables = self.variables(signature.time, signature.fudge, &signature.other);
        let signed = [with_length(&request.mac), unsigned, variables].concat();
        let is_valid = hmac::verify(&self.hmac_key(), &signed, &signature.mac).is_ok();

        if is_valid && now.abs_diff(signature.time) <= u64::from(signature.fudge) {
            Verdict::Authentic
        } else {
            Verdict::Unauthentic
        }
    }

    /// The TSIG variables of a message without an error (section 4.3.3).
    fn variables(&self, time: u64, fudge: u16, other: &[u8]) -> Vec<u8> {
        let mut bytes = wire_name(&self.name);
        bytes.extend(CLASS_ANY.to_be_bytes());
        bytes.extend(0_u32.to_be_bytes());
        bytes.extend(wire_name(self.algorithm.name));
        bytes.extend(timers(time, fudge));
        bytes.extend(0_u16.to_be_bytes());
        bytes.extend(with_length(other));
        bytes
    }

    fn hmac_key(&self) -> hmac::Key {
        hmac::Key::new(self.algorithm.hmac, &self.secret)
    }
}

/// Separates the final TSIG record from the message as it was before signing (section 4.3.2).
fn split(message: &[u8]) -> anyhow::Result<(Vec<u8>, TSIG)> {
    let mut decoder = BinDecoder::new(message);
    let counts = Header::read(&mut decoder)?.counts;
    let additionals = counts.additionals.checked_sub(1).context("it is not signed")?;

    Message::read_queries(&mut decoder, usize::from(counts.queries))?;
    for _ in 0..usize::from(counts.answers) + usize::from(counts.authorities) + usize::from(additionals) {
        Record::<RData>::read(&mut decoder)?;
    }

    let mut unsigned = message[..decoder.index()].to_vec();
    let RData::TSIG(signature) = Record::<RData>::read(&mut decoder)?.data else {
        bail!("it is not signed");
    };
    ensure!(
        decoder.is_empty() && unsigned.len() >= HEADER_BYTES,
        "it is malformed"
    );

    unsigned[..2].copy_from_slice(&signature.oid.to_be_bytes());
    unsigned[ADDITIONAL_COUNT].copy_from_slice(&additionals.to_be_bytes());
    Ok((unsigned, signature))
}

/// Encodes a name without compression.
fn wire_name(name: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    for label in name.split('.') {
        bytes.push(u8::try_from(label.len()).unwrap_or(u8::MAX));
        bytes.extend(label.bytes());
    }
    bytes.push(0);
    bytes
}

/// Encodes the time in 48 bits, and the fudge.
fn timers(time: u64, fudge: u16) -> Vec<u8> {
    [&time.to_be_bytes()[2..], &fudge.to_be_bytes()[..]].concat()
}

fn with_length(data: &[u8]) -> Vec<u8> {
    let length = u16::try_from(data.len()).unwrap_or(u16::MAX);
    [&length.to_be_bytes()[..], data].concat()
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    /// An update, the same with a signature, and its response, as dnspython encodes them at `TIME`.
    const REQUEST: &str = "AAcoAAABAAAAAAAAB2V4YW1wbGUEdGVzdAAABgAB";
    const SIGNED: &str = "AAcoAAABAAAAAAABB2V4YW1wbGUEdGVzdAAABgABBGFjbWUDa2V5AAD6AP8AAAAAAD0LaG1hYy1z\
        aGEyNTYAAABlU/EAASwAIBL7MlQdeArl9Dss3oTwtM9hXxFubs8w+xkTLouFVKq0AAcAAAAA";
    const RESPONSE: &str = "AAeoAAABAAAAAAABB2V4YW1wbGUEdGVzdAAABgABBGFjbWUDa2V5AAD6AP8AAAAAAD0LaG1hYy1z\
        aGEyNTYAAABlU/EAASwAINEJ4rmjUIgEb7/CaFa49zfhETwVRkOWlxZclKLp8spHAAcAAAAA";
    const TIME: u64 = 1_700_000_000;

    fn key() -> Key {
        Key {
            name: "acme.key".to_string(),
            algorithm: Algorithm::parse("").unwrap(),
            secret: b"0123456789abcdef".to_vec(),
        }
    }

    fn signed_request() -> SignedRequest {
        key().sign(&STANDARD.decode(REQUEST).unwrap(), TIME).unwrap()
    }

    #[test]
    fn signatures_agree_with_another_implementation() {
        let request = signed_request();
        assert_eq!(STANDARD.encode(&request.bytes), SIGNED);

        let response = STANDARD.decode(RESPONSE).unwrap();
        assert_eq!(key().verify(&request, &response, TIME + 300), Verdict::Authentic);
        assert_eq!(
            key().verify(&request, &response, TIME + 301),
            Verdict::Unauthentic
        );
    }

    #[test]
    fn a_changed_or_truncated_response_is_not_authentic() {
        let request = signed_request();
        let response = STANDARD.decode(RESPONSE).unwrap();
        let (unsigned, _) = split(&response).unwrap();

        for index in 0..response.len() {
            assert_ne!(
                key().verify(&request, &response[..index], TIME),
                Verdict::Authentic
            );

            // The ID is replaced by the signed one, and the key's name is taken from the settings.
            let mut changed = response.clone();
            changed[index] ^= 1;
            let verdict = key().verify(&request, &changed, TIME);
            if (2..unsigned.len()).contains(&index) {
                assert_ne!(verdict, Verdict::Authentic, "{index}");
            }
        }
    }
}
