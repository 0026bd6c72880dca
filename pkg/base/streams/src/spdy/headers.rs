//! Header blocks. All blocks of one direction are one zlib stream.

use std::io;

use flate2::{Decompress, FlushDecompress, Status};

use super::frames::invalid;

/// Limit on the headers of a frame, in bytes. kubectl sends fewer than 100.
const HEADERS_MAX: usize = 16 << 10;

/// The dictionary with which clients compress (SPDY/3, section 2.6.10.1): these names, each after its length,
/// then the text.
const DICTIONARY_NAMES: &str = "options head post put delete trace accept accept-charset accept-encoding \
    accept-language accept-ranges age allow authorization cache-control connection content-base \
    content-encoding content-language content-length content-location content-md5 content-range content-type \
    date etag expect expires from host if-match if-modified-since if-none-match if-range if-unmodified-since \
    last-modified location max-forwards pragma proxy-authenticate proxy-authorization range referer \
    retry-after server te trailer transfer-encoding upgrade user-agent vary via warning www-authenticate \
    method get status 200\u{a0}OK version HTTP/1.1 url public set-cookie keep-alive origin";
const DICTIONARY_TEXT: &str = "100101201202205206300302303304305306307402405406407408409410411412413414415416\
    417502504505203 Non-Authoritative Information204 No Content301 Moved Permanently400 Bad Request401 \
    Unauthorized403 Forbidden404 Not Found500 Internal Server Error501 Not Implemented503 Service \
    UnavailableJan Feb Mar Apr May Jun Jul Aug Sept Oct Nov Dec 00:00:00 Mon, Tue, Wed, Thu, Fri, Sat, Sun, \
    GMTchunked,text/html,image/png,image/jpg,image/gif,application/xml,application/xhtml+xml,text/plain,\
    text/javascript,publicprivatemax-age=gzip,deflate,sdchcharset=utf-8charset=iso-8859-1,utf-,*,enq=0.";
/// The dictionary's checksum, which a client sends if it uses the dictionary.
const DICTIONARY_ID: [u8; 4] = 0xe3c6_a7c2_u32.to_be_bytes();
/// In the second byte of a zlib stream: whether such a checksum follows.
const HAS_DICTIONARY: u8 = 0x20;

fn dictionary() -> Vec<u8> {
    let mut dictionary = Vec::new();
    for name in DICTIONARY_NAMES.split(' ') {
        let name = name.replace('\u{a0}', " ");
        dictionary.extend(u32::try_from(name.len()).unwrap_or_default().to_be_bytes());
        dictionary.extend(name.into_bytes());
    }
    dictionary.extend(DICTIONARY_TEXT.as_bytes());
    dictionary
}

/// Headers, with names in lower case.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Headers(Vec<(String, String)>);

impl Headers {
    pub fn get(&self, name: &str) -> &str {
        self.0
            .iter()
            .find(|(known, _)| known == name)
            .map_or("", |(_, value)| value)
    }
}

impl<const N: usize> From<[(&str, &str); N]> for Headers {
    fn from(headers: [(&str, &str); N]) -> Self {
        Self(
            headers
                .map(|(name, value)| (name.to_string(), value.to_string()))
                .into(),
        )
    }
}

/// Decompresses the header blocks of a client.
#[derive(Debug, Default)]
pub(super) struct HeaderReader(Option<Decompress>);

impl HeaderReader {
    pub(super) fn read(&mut self, mut block: &[u8]) -> io::Result<Headers> {
        let inflate = match &mut self.0 {
            Some(inflate) => inflate,
            slot => {
                let inflate = slot.insert(Decompress::new(false));
                let (head, rest) = block
                    .split_at_checked(2)
                    .ok_or_else(|| invalid("no zlib stream"))?;
                block = rest;

                if head[1] & HAS_DICTIONARY != 0 {
                    block = block
                        .strip_prefix(&DICTIONARY_ID)
                        .ok_or_else(|| invalid("another dictionary"))?;

                    // An uncompressed block has the effect of a dictionary, which this library cannot set.
                    let dictionary = dictionary();
                    let length = u16::try_from(dictionary.len()).unwrap_or_default();
                    let stored = [
                        &[0][..],
                        &length.to_le_bytes(),
                        &(!length).to_le_bytes(),
                        &dictionary,
                    ];
                    decompress(inflate, &stored.concat())?;
                }
                inflate
            }
        };

        let text = decompress(inflate, block)?;
        parse(&text).ok_or_else(|| invalid("incomplete headers"))
    }
}

fn decompress(inflate: &mut Decompress, mut compressed: &[u8]) -> io::Result<Vec<u8>> {
    let mut text = Vec::with_capacity(4 << 10);
    loop {
        let total_before = inflate.total_in();
        let written = text.len();
        let status = inflate.decompress_vec(compressed, &mut text, FlushDecompress::Sync)?;
        let read = usize::try_from(inflate.total_in() - total_before).unwrap_or(usize::MAX);
        compressed = compressed.get(read..).unwrap_or_default();

        let is_full = text.len() == text.capacity();
        if compressed.is_empty() && !is_full {
            return Ok(text);
        }
        let is_stalled = read == 0 && text.len() == written && !is_full;
        if status == Status::StreamEnd || text.len() > HEADERS_MAX || is_stalled {
            return Err(invalid("too many or malformed headers"));
        }

        text.reserve(text.capacity());
    }
}

/// Parses a count, followed by that many length-prefixed names and values.
fn parse(mut text: &[u8]) -> Option<Headers> {
    let count = read_u32(&mut text)?;
    let mut headers = Headers::default();
    for _ in 0..count {
        let name = read_string(&mut text)?;
        let value = read_string(&mut text)?;
        headers.0.push((name, value));
    }
    Some(headers)
}

fn read_u32(text: &mut &[u8]) -> Option<u32> {
    let (number, rest) = text.split_first_chunk()?;
    *text = rest;
    Some(u32::from_be_bytes(*number))
}

fn read_string(text: &mut &[u8]) -> Option<String> {
    let length = usize::try_from(read_u32(text)?).ok()?;
    let (string, rest) = text.split_at_checked(length)?;
    *text = rest;
    Some(String::from_utf8_lossy(string).into_owned())
}

#[cfg(test)]
mod tests {
    use flate2::{Compress, Compression, FlushCompress};

    use super::super::client::HeaderWriter;
    use super::*;

    #[test]
    fn the_dictionary_is_that_of_the_protocol() {
        // Adler-32 (RFC 1950).
        let mut low = 1_u32;
        let mut high = 0_u32;

        for byte in dictionary() {
            low = (low + u32::from(byte)) % 65_521;
            high = (high + low) % 65_521;
        }

        assert_eq!((high << 16 | low).to_be_bytes(), DICTIONARY_ID);
    }

    #[test]
    fn blocks_share_one_stream() {
        let mut writer = HeaderWriter::new();
        let mut reader = HeaderReader::default();

        for id in ["1", "2", "3"] {
            let headers = [("streamtype", "error"), ("port", "80"), ("requestid", id)];
            assert_eq!(
                reader.read(&writer.write(&headers)).unwrap(),
                Headers::from(headers)
            );
        }
    }

    /// zlib has made these blocks with the dictionary, from which the first name and value come.
    #[test]
    fn blocks_may_refer_to_the_dictionary() {
        let blocks: [&[u8]; 2] = [
            b"x\xf9\xe3\xc6\xa7\xc2\x02\xe5\x0e\xace*+X;8\x09\x96\x14\xa5&\xe6BK\x19\
              \xd6TP\x1c\x00\x00\x00\x00\xff\xff",
            b"\x22U\x170\x0b\xa4\xe4\x97\x96\x00\x00\x00\x00\xff\xff",
        ];
        let mut reader = HeaderReader::default();

        for (block, stream) in blocks.into_iter().zip(["error", "stdout"]) {
            let headers = Headers::from([("accept-charset", "utf-8"), ("streamtype", stream)]);
            assert_eq!(reader.read(block).unwrap(), headers);
        }

        let mut wrong_dictionary = blocks[0].to_vec();
        wrong_dictionary[2] = 0;
        HeaderReader::default().read(&wrong_dictionary).unwrap_err();
    }

    #[test]
    fn a_small_block_cannot_become_large() {
        let long = "x".repeat(1 << 20);
        let mut deflate = Compress::new(Compression::best(), true);
        let mut block = Vec::with_capacity(1 << 20);
        deflate
            .compress_vec(long.as_bytes(), &mut block, FlushCompress::Sync)
            .unwrap();

        assert!(block.len() < 4096);

        HeaderReader::default().read(&block).unwrap_err();
    }
}
