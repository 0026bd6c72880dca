//! A minimal SPDY client for the tests of servers.

use flate2::{Compress, Compression, FlushCompress};

pub use super::frames::{Event, Reader, encode};
use super::frames::{SYN_STREAM, frame};

/// Compresses headers as a client does, in one zlib stream.
#[derive(Default)]
pub struct HeaderWriter(Option<Compress>);

impl HeaderWriter {
    pub fn new() -> Self {
        Self::default()
    }

    #[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
    pub fn write(&mut self, headers: &[(&str, &str)]) -> Vec<u8> {
        let mut text = u32::try_from(headers.len()).unwrap().to_be_bytes().to_vec();
        for part in headers.iter().flat_map(|(name, value)| [name, value]) {
            text.extend(u32::try_from(part.len()).unwrap().to_be_bytes());
            text.extend(part.as_bytes());
        }

        let deflate = self
            .0
            .get_or_insert_with(|| Compress::new(Compression::best(), true));
        let mut block = Vec::with_capacity(4 << 10);
        deflate
            .compress_vec(&text, &mut block, FlushCompress::Sync)
            .unwrap();
        block
    }
}

/// The frame with which a client opens a stream.
pub fn open(stream: u32, headers: &[(&str, &str)], writer: &mut HeaderWriter) -> Vec<u8> {
    frame(
        SYN_STREAM,
        &[stream, 0],
        &[&[0, 0][..], &writer.write(headers)].concat(),
    )
}
