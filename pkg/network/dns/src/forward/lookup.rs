//! A query for the upstreams, which is also the cache key of its response.

use crate::wire::{CLASS_IN, Query, RecordType, UDP_MAX};

const DNSSEC_OK: u8 = 1;
const CHECKING_DISABLED: u8 = 2;

/// Name, type and class in wire format, then a byte with the two flags that change the answer; and
/// the forwarder.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Lookup(Box<[u8]>, u64);

impl Lookup {
    /// A client's query for `name`: the queried name, or the target of an alias.
    pub(crate) fn new(query: &Query<'_>, name: &[u8]) -> Self {
        let mut flags = 0;
        if query.edns.is_some_and(|edns| edns.dnssec_ok) {
            flags |= DNSSEC_OK;
        }
        if query.checking_disabled() {
            flags |= CHECKING_DISABLED;
        }

        Self::from_parts(name, query.record_type, query.class, flags)
    }

    /// A query that originates from this server.
    pub(crate) fn plain(name: &[u8], record_type: RecordType) -> Self {
        Self::from_parts(name, record_type, CLASS_IN, 0)
    }

    fn from_parts(name: &[u8], record_type: RecordType, class: u16, flags: u8) -> Self {
        let numbers = [record_type.0.to_be_bytes(), class.to_be_bytes()].concat();
        Self([name, &numbers, &[flags]].concat().into(), 0)
    }

    pub(super) fn via(self, forwarder: u64) -> Self {
        Self(self.0, forwarder)
    }

    /// The question section.
    pub(crate) fn question(&self) -> &[u8] {
        &self.0[..self.0.len() - 1]
    }

    /// The message to send to an upstream.
    pub(crate) fn message(&self, id: u16, edns: bool) -> Vec<u8> {
        let flags = self.0.last().copied().unwrap_or_default();
        let checking_disabled = u8::from(flags & CHECKING_DISABLED != 0);
        let dnssec_ok = u8::from(flags & DNSSEC_OK != 0);
        let recursion_desired = 1;

        let mut message = Vec::with_capacity(64);
        message.extend(id.to_be_bytes());
        message.extend([recursion_desired, checking_disabled << 4]);
        message.extend([0, 1, 0, 0, 0, 0, 0, u8::from(edns)]);
        message.extend(self.question());

        if edns {
            message.extend([0, 0, RecordType::OPT.0 as u8]);
            message.extend((UDP_MAX as u16).to_be_bytes());
            message.extend([0, 0, dnssec_ok << 7, 0, 0, 0]);
        }

        message
    }
}
