//! Signs DNS requests and verifies their responses with a shared key (RFC 8945).
//!
//! hickory builds the records and the data to sign. Its `TSigner` refuses hmac-sha1, so this module calls the
//! functions behind that type, and passes their result to ring.

use anyhow::bail;
use hickory_proto::op::Message;
use hickory_proto::rr::Name;
use hickory_proto::rr::rdata::tsig::{
    TSIG, TsigAlgorithm, TsigError, make_tsig_record, message_tbs, signed_bitmessage_to_buf,
};
use ring::hmac;

/// The permitted difference between the clocks, as section 10 recommends.
const FUDGE_SECONDS: u16 = 300;

#[derive(PartialEq)]
pub(super) struct Key {
    /// A valid name in lowercase, without a trailing dot.
    pub(super) name: String,
    pub(super) algorithm: Algorithm,
    pub(super) secret: Vec<u8>,
}

#[derive(PartialEq)]
pub(super) struct Algorithm {
    name: TsigAlgorithm,
    hmac: hmac::Algorithm,
}

pub(super) struct SignedRequest {
    pub(super) bytes: Vec<u8>,
    mac: hmac::Tag,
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
            "hmac-sha1" => (TsigAlgorithm::HmacSha1, hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY),
            "" | "hmac-sha256" => (TsigAlgorithm::HmacSha256, hmac::HMAC_SHA256),
            "hmac-sha384" => (TsigAlgorithm::HmacSha384, hmac::HMAC_SHA384),
            "hmac-sha512" => (TsigAlgorithm::HmacSha512, hmac::HMAC_SHA512),
            _ => bail!("tsig-algorithm must be hmac-sha1, hmac-sha256, hmac-sha384 or hmac-sha512"),
        };
        Ok(Self { name, hmac })
    }
}

impl Key {
    /// Encodes a request with a TSIG record. `now` is in seconds since the epoch.
    pub(super) fn sign(&self, mut request: Message, now: u64) -> anyhow::Result<SignedRequest> {
        let name = Name::from_labels(self.name.split('.').map(str::as_bytes))?;
        let algorithm = self.algorithm.name.clone();
        let id = request.metadata.id;
        let tsig = TSIG::new(algorithm, now, FUDGE_SECONDS, Vec::new(), id, None, Vec::new());

        let mac = hmac::sign(&self.hmac_key(), &message_tbs(&request, &tsig, &name)?);
        let record = make_tsig_record(name, tsig.set_mac(mac.as_ref().to_vec()));
        request.set_signature(Box::new(record));
        Ok(SignedRequest {
            bytes: request.to_vec()?,
            mac,
        })
    }

    /// Decodes a response, and checks its signature.
    pub(super) fn verify(
        &self,
        request: &SignedRequest,
        bytes: &[u8],
        now: u64,
    ) -> anyhow::Result<(Message, Verdict)> {
        // Decoding comes first, because the next function trusts the counts in the header.
        let response = Message::from_vec(bytes)?;
        let Ok((signed, record)) = signed_bitmessage_to_buf(bytes, Some(request.mac.as_ref()), true) else {
            return Ok((response, Verdict::Unauthentic));
        };

        let tsig = record.data;
        let is_valid = hmac::verify(&self.hmac_key(), &signed, &tsig.mac).is_ok();
        let is_recent = now.abs_diff(tsig.time) <= u64::from(tsig.fudge);
        let verdict = match tsig.error {
            None if is_valid && is_recent => Verdict::Authentic,
            None => Verdict::Unauthentic,
            Some(TsigError::BadSig) => Verdict::Rejected("tsig-secret is wrong (BADSIG)"),
            Some(TsigError::BadKey) => {
                Verdict::Rejected("it does not allow this tsig-key-name and tsig-algorithm (BADKEY)")
            }
            Some(TsigError::BadTime) => Verdict::Rejected("its clock differs from this server's (BADTIME)"),
            Some(_) => Verdict::Rejected("it reports a TSIG error"),
        };
        Ok((response, verdict))
    }

    fn hmac_key(&self) -> hmac::Key {
        hmac::Key::new(self.algorithm.hmac, &self.secret)
    }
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

    fn signed_request(now: u64) -> SignedRequest {
        let request = Message::from_vec(&STANDARD.decode(REQUEST).unwrap()).unwrap();
        key().sign(request, now).unwrap()
    }

    fn is_authentic(request: &SignedRequest, response: &[u8], now: u64) -> bool {
        matches!(key().verify(request, response, now), Ok((_, Verdict::Authentic)))
    }

    #[test]
    fn signatures_agree_with_another_implementation() {
        let request = signed_request(TIME);
        assert_eq!(STANDARD.encode(&request.bytes), SIGNED);

        let response = STANDARD.decode(RESPONSE).unwrap();
        assert!(is_authentic(&request, &response, TIME + 300));
        assert!(!is_authentic(&request, &response, TIME + 301));
        assert!(!is_authentic(&signed_request(TIME + 1), &response, TIME));
        assert!(!is_authentic(&request, &request.bytes, TIME));
    }

    #[test]
    fn a_changed_or_truncated_response_is_not_authentic() {
        let request = signed_request(TIME);
        let response = STANDARD.decode(RESPONSE).unwrap();
        // The ID is replaced by the signed one, and the class and TTL of the TSIG record by constants.
        let unsigned = [0..2, 42..48];

        for index in 0..response.len() {
            assert!(!is_authentic(&request, &response[..index], TIME));

            let mut changed = response.clone();
            changed[index] ^= 1;
            if !unsigned.iter().any(|range| range.contains(&index)) {
                assert!(!is_authentic(&request, &changed, TIME), "{index}");
            }
        }

        let mut overflowing = response;
        overflowing[6..10].fill(0xff);
        assert!(!is_authentic(&request, &overflowing, TIME));
    }
}
