//! Keys and values of sets, as registers hold them.

use std::net::IpAddr;

/// `NFT_DATA_VALUE_MAXLEN`
const LEN_MAX: usize = 64;
const IFNAMSIZ: usize = 16;

/// A concatenation of fields, each padded to four bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub struct Concat {
    bytes: [u8; LEN_MAX],
    len: u8,
}

impl Default for Concat {
    fn default() -> Self {
        Self::new()
    }
}

impl Concat {
    pub const fn new() -> Self {
        Self {
            bytes: [0; LEN_MAX],
            len: 0,
        }
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..usize::from(self.len)]
    }

    pub fn ip(self, address: IpAddr) -> Self {
        match address {
            IpAddr::V4(address) => self.field(&address.octets()),
            IpAddr::V6(address) => self.field(&address.octets()),
        }
    }

    /// The name of a link.
    pub fn link(self, name: &str) -> Self {
        let mut bytes = [0; IFNAMSIZ];
        for (to, from) in bytes.iter_mut().zip(name.bytes()) {
            *to = from;
        }
        self.field(&bytes)
    }

    pub fn ether(self, address: [u8; 6]) -> Self {
        self.field(&address)
    }

    pub fn proto(self, protocol: u8) -> Self {
        self.field(&[protocol])
    }

    pub fn port(self, port: u16) -> Self {
        self.field(&port.to_be_bytes())
    }

    /// A number in host byte order: a mark, a priority, the result of `numgen`.
    pub fn number(self, number: u32) -> Self {
        self.field(&number.to_ne_bytes())
    }

    fn field(mut self, bytes: &[u8]) -> Self {
        let start = usize::from(self.len);
        let end = start + bytes.len().next_multiple_of(4);
        // The longest key in use, two IPv6 addresses with protocol and port, has 40 bytes.
        if end <= LEN_MAX {
            self.bytes[start..start + bytes.len()].copy_from_slice(bytes);
            self.len = u8::try_from(end).unwrap_or(u8::MAX);
        }

        self
    }
}

/// Splits a concatenation into its fields.
#[derive(Debug, Clone)]
pub struct Fields<'a>(pub &'a [u8]);

impl<'a> Fields<'a> {
    /// The next field, which has `len` bytes.
    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let field = self.0.get(..len)?;
        self.0 = self.0.get(len.next_multiple_of(4)..).unwrap_or_default();
        Some(field)
    }

    pub fn ip(&mut self, v6: bool) -> Option<IpAddr> {
        if v6 {
            Some(IpAddr::from(<[u8; 16]>::try_from(self.take(16)?).ok()?))
        } else {
            Some(IpAddr::from(<[u8; 4]>::try_from(self.take(4)?).ok()?))
        }
    }

    pub fn proto(&mut self) -> Option<u8> {
        self.take(1).map(|field| field[0])
    }

    pub fn port(&mut self) -> Option<u16> {
        self.take(2).map(|field| u16::from_be_bytes([field[0], field[1]]))
    }

    /// A number in host byte order.
    pub fn number(&mut self) -> Option<u32> {
        Some(u32::from_ne_bytes(self.take(4)?.try_into().ok()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_concatenation_splits_into_its_fields() {
        for address in ["10.96.0.1", "fd00::1"] {
            let address: IpAddr = address.parse().unwrap();
            let key = Concat::new().ip(address).proto(6).port(443).number(7);

            let mut fields = Fields(key.as_bytes());
            assert_eq!(fields.ip(address.is_ipv6()), Some(address));
            assert_eq!(fields.proto(), Some(6));
            assert_eq!(fields.port(), Some(443));
            assert_eq!(fields.number(), Some(7));
            assert_eq!(fields.number(), None);
        }
    }
}
