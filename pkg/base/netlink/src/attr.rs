//! Netlink attributes.

use std::net::IpAddr;

/// `NLA_F_NESTED`
const NESTED: u16 = 1 << 15;
/// `NLA_TYPE_MASK`
const TYPE_MASK: u16 = 0x3fff;
const HEADER: usize = 4;

/// Appends attributes to a message.
pub(crate) struct Writer<'a> {
    bytes: &'a mut Vec<u8>,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(bytes: &'a mut Vec<u8>) -> Self {
        Self { bytes }
    }

    pub(crate) fn raw(&mut self, kind: u16, value: &[u8]) -> &mut Self {
        self.header(kind, HEADER + value.len());
        self.bytes.extend_from_slice(value);
        self.pad()
    }

    /// A string with its terminating NUL, which the kernel's policies require.
    pub(crate) fn text(&mut self, kind: u16, value: &str) -> &mut Self {
        self.header(kind, HEADER + value.len() + 1);
        self.bytes.extend_from_slice(value.as_bytes());
        self.bytes.push(0);
        self.pad()
    }

    pub(crate) fn be32(&mut self, kind: u16, value: u32) -> &mut Self {
        self.raw(kind, &value.to_be_bytes())
    }

    pub(crate) fn be64(&mut self, kind: u16, value: u64) -> &mut Self {
        self.raw(kind, &value.to_be_bytes())
    }

    /// Appends a nested attribute whose contents `contents` writes.
    pub(crate) fn nest(&mut self, kind: u16, contents: impl FnOnce(&mut Writer<'_>)) -> &mut Self {
        let start = open(self.bytes, kind);
        contents(&mut Writer { bytes: self.bytes });
        close(self.bytes, start);
        self
    }

    /// Appends encoded attributes.
    pub(crate) fn encoded(&mut self, attributes: &[u8]) {
        self.bytes.extend_from_slice(attributes);
    }

    fn header(&mut self, kind: u16, length: usize) {
        // Only element lists are long, and the batch splits them below 64 KiB.
        let length = u16::try_from(length).unwrap_or(u16::MAX);
        self.bytes.extend_from_slice(&length.to_ne_bytes());
        self.bytes.extend_from_slice(&kind.to_ne_bytes());
    }

    fn pad(&mut self) -> &mut Self {
        let length = self.bytes.len().next_multiple_of(4);
        self.bytes.resize(length, 0);
        self
    }
}

/// Starts a nested attribute that is filled incrementally. [`close`] completes it.
pub(crate) fn open(bytes: &mut Vec<u8>, kind: u16) -> usize {
    let start = bytes.len();
    Writer::new(bytes).header(kind | NESTED, 0);
    start
}

/// Completes the attribute that begins at `start`.
pub(crate) fn close(bytes: &mut [u8], start: usize) {
    let length = u16::try_from(bytes.len() - start).unwrap_or(u16::MAX);
    bytes[start..start + 2].copy_from_slice(&length.to_ne_bytes());
}

/// Iterates over attributes; stops at the first truncated one.
#[derive(Debug, Clone)]
pub(crate) struct Reader<'a> {
    bytes: &'a [u8],
}

impl<'a> Reader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self { bytes }
    }

    /// The value of the first attribute of a type.
    pub(crate) fn find(&self, kind: u16) -> Option<&'a [u8]> {
        // The inherent `find` shadows `Iterator::find`.
        let (_, value) = Iterator::find(&mut self.clone(), |(found, _)| *found == kind)?;
        Some(value)
    }

    pub(crate) fn be32(&self, kind: u16) -> Option<u32> {
        self.find(kind).and_then(be32)
    }

    pub(crate) fn be64(&self, kind: u16) -> Option<u64> {
        Some(u64::from_be_bytes(self.find(kind)?.get(..8)?.try_into().ok()?))
    }

    /// A string up to its NUL.
    pub(crate) fn text(&self, kind: u16) -> Option<&'a str> {
        self.find(kind).map(text)
    }

    /// The value of an attribute within an attribute.
    pub(crate) fn find_nested(&self, kind: u16, inner: u16) -> Option<&'a [u8]> {
        self.nested(kind)?.find(inner)
    }

    /// The attributes within an attribute.
    pub(crate) fn nested(&self, kind: u16) -> Option<Self> {
        self.find(kind).map(Self::new)
    }
}

impl<'a> Iterator for Reader<'a> {
    type Item = (u16, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let length = usize::from(u16_at(self.bytes, 0)?);
        let kind = u16_at(self.bytes, 2)? & TYPE_MASK;
        let value = self.bytes.get(HEADER..length)?;

        self.bytes = self.bytes.get(length.next_multiple_of(4)..).unwrap_or(&[]);
        Some((kind, value))
    }
}

pub(crate) fn be32(bytes: &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(bytes.get(..4)?.try_into().ok()?))
}

/// Parses an IPv4 or IPv6 address, depending on the length.
pub(crate) fn ip(bytes: &[u8]) -> Option<IpAddr> {
    match <[u8; 4]>::try_from(bytes) {
        Ok(octets) => Some(octets.into()),
        Err(_) => <[u8; 16]>::try_from(bytes).map(IpAddr::from).ok(),
    }
}

/// Reads `N` bytes at an offset, if there are enough.
pub(crate) fn bytes_at<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..at + N)?.try_into().ok()
}

/// Reads a `u16` in host byte order at an offset.
pub(crate) fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    bytes_at(bytes, at).map(u16::from_ne_bytes)
}

/// Reads a `u32` in host byte order at an offset.
pub(crate) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes_at(bytes, at).map(u32::from_ne_bytes)
}

/// A string up to its NUL.
pub(crate) fn text(bytes: &[u8]) -> &str {
    let end = bytes.iter().position(|b| *b == 0).unwrap_or(bytes.len());
    std::str::from_utf8(&bytes[..end]).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_reads_back() {
        let mut bytes = Vec::new();
        Writer::new(&mut bytes).text(1, "svcnet").be32(2, 7).nest(3, |w| {
            w.raw(1, &[1, 2, 3]).be64(2, 9);
        });
        assert_eq!(bytes.len() % 4, 0);

        let reader = Reader::new(&bytes);
        assert_eq!(reader.text(1), Some("svcnet"));
        assert_eq!(reader.be32(2), Some(7));

        let inner = reader.nested(3).unwrap();
        assert_eq!(inner.find(1), Some(&[1, 2, 3][..]));
        assert_eq!(inner.be64(2), Some(9));
    }

    #[test]
    fn garbage_ends_the_reading() {
        for truncated in [&[][..], &[9][..], &[9, 0, 1, 0, 1][..], &[0, 0, 0, 0][..]] {
            assert_eq!(Reader::new(truncated).count(), 0);
        }
    }
}
