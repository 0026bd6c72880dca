//! Frames (SPDY/3, section 2.2).

use std::io;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _};

use super::headers::{HeaderReader, Headers};
use crate::stream::{CHUNK_MAX, Frame};

/// Limit on the content of a control frame, in bytes.
const CONTROL_MAX: usize = 16 << 10;
/// In the first word of a control frame, with the version.
const CONTROL: u32 = 0x8003_0000;
const IS_CONTROL: u32 = 0x8000_0000;
const LENGTH_MASK: u32 = 0x00ff_ffff;
/// The sender closes the stream with this frame.
const FLAG_FIN: u8 = 1;

pub(super) const SYN_STREAM: u32 = 1;
const SYN_REPLY: u32 = 2;
const RST_STREAM: u32 = 3;
const PING: u32 = 6;
const GOAWAY: u32 = 7;
const HEADERS: u32 = 8;

/// The reset status for a stream that was not processed.
const REFUSED_STREAM: u32 = 3;
/// A header block without headers: an uncompressed block of four bytes, and an empty one that makes the
/// reader deliver it.
const NO_HEADERS: [u8; 14] = [0, 4, 0, 0xfb, 0xff, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff];
/// The beginning of a zlib stream.
const ZLIB_HEADER: [u8; 2] = [0x78, 1];

/// An event from the peer.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// `SYN_STREAM`
    Open {
        stream: u32,
        headers: Headers,
        is_last: bool,
    },
    /// A part of the content of a frame.
    Data {
        stream: u32,
        bytes: Bytes,
        is_last: bool,
    },
    /// `RST_STREAM`
    Reset(u32),
    /// `PING`, which must be echoed.
    Ping(u32),
    /// `GOAWAY`
    Leave,
    Other,
}

/// Reads the frames of the peer.
#[derive(Debug)]
pub struct Reader<R> {
    client: R,
    buffer: BytesMut,
    headers: HeaderReader,
    /// The current data frame.
    stream: u32,
    remaining: usize,
    is_last: bool,
    replies: usize,
}

impl<R: AsyncRead + Unpin> Reader<R> {
    pub fn new(client: R) -> Self {
        Self {
            client,
            buffer: BytesMut::new(),
            headers: HeaderReader::default(),
            stream: 0,
            remaining: 0,
            is_last: false,
            replies: 0,
        }
    }

    /// The number of streams that the peer has accepted.
    pub(crate) fn replies(&self) -> usize {
        self.replies
    }

    /// Fails at the end of the connection, and at the first invalid frame. It must not be cancelled.
    pub async fn next(&mut self) -> io::Result<Event> {
        if self.remaining > 0 {
            return self.data().await;
        }

        let first = self.client.read_u32().await?;
        let second = self.client.read_u32().await?;
        let length = usize::try_from(second & LENGTH_MASK).unwrap_or(usize::MAX);
        let is_last = second.to_be_bytes()[0] & FLAG_FIN != 0;
        if first & IS_CONTROL == 0 {
            self.stream = first;
            self.remaining = length;
            self.is_last = is_last;
            return self.data().await;
        }

        if length > CONTROL_MAX {
            return Err(invalid("a control frame is too long"));
        }

        let mut content = vec![0; length];
        self.client.read_exact(&mut content).await?;
        if first == CONTROL | SYN_REPLY {
            self.replies += 1;
        }
        parse_control(first, is_last, &content, &mut self.headers)
    }

    /// Returns the available part of the current data frame.
    async fn data(&mut self) -> io::Result<Event> {
        let limit = self.remaining.min(CHUNK_MAX);
        self.buffer.resize(limit, 0);
        let read = match limit {
            0 => 0,
            _ => self.client.read(&mut self.buffer).await?,
        };
        if read == 0 && limit > 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        self.remaining -= read;
        Ok(Event::Data {
            stream: self.stream,
            bytes: self.buffer.split_to(read).freeze(),
            is_last: self.is_last && self.remaining == 0,
        })
    }
}

pub(super) fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// `first` is the first word of the frame.
fn parse_control(first: u32, is_last: bool, content: &[u8], headers: &mut HeaderReader) -> io::Result<Event> {
    // Unknown frames are ignored.
    let kind = first ^ CONTROL;
    if !matches!(
        kind,
        SYN_STREAM | SYN_REPLY | RST_STREAM | PING | GOAWAY | HEADERS
    ) {
        return Ok(Event::Other);
    }

    let (number, rest) = content
        .split_first_chunk()
        .ok_or_else(|| invalid("a control frame is too short"))?;
    let number = u32::from_be_bytes(*number);
    match kind {
        SYN_STREAM => {
            // Another stream, a priority and a slot precede the headers.
            let block = rest
                .get(6..)
                .ok_or_else(|| invalid("a control frame is too short"))?;
            Ok(Event::Open {
                stream: number,
                headers: headers.read(block)?,
                is_last,
            })
        }
        // Their headers are unused, but later blocks depend on the decompressor's state.
        SYN_REPLY | HEADERS => headers.read(rest).map(|_| Event::Other),
        RST_STREAM => Ok(Event::Reset(number)),
        PING => Ok(Event::Ping(number)),
        _ => Ok(Event::Leave),
    }
}

pub(super) fn frame(kind: u32, words: &[u32], rest: &[u8]) -> Vec<u8> {
    let length = u32::try_from(words.len() * 4 + rest.len()).unwrap_or_default();
    let mut frame: Vec<u8> = [CONTROL | kind, length]
        .iter()
        .chain(words)
        .flat_map(|word| word.to_be_bytes())
        .collect();
    frame.extend(rest);
    frame
}

/// Opens a stream with one header. The first stream of a connection begins the zlib stream of this side. The
/// header is not compressed, because a compressor needs 300 KB.
pub(crate) fn open(stream: u32, name: &str, value: &str, is_first: bool) -> Vec<u8> {
    let mut text = 1_u32.to_be_bytes().to_vec();
    for part in [name, value] {
        text.extend(u32::try_from(part.len()).unwrap_or_default().to_be_bytes());
        text.extend(part.as_bytes());
    }

    // A priority and a slot precede the headers.
    let mut rest = vec![0, 0];
    if is_first {
        rest.extend(ZLIB_HEADER);
    }
    // The empty block makes the reader deliver the first.
    for block in [&text[..], &[]] {
        let length = u16::try_from(block.len()).unwrap_or_default();
        rest.push(0);
        rest.extend(length.to_le_bytes());
        rest.extend((!length).to_le_bytes());
        rest.extend(block);
    }
    frame(SYN_STREAM, &[stream, 0], &rest)
}

/// Accepts a stream. The first reply of a connection begins the zlib stream of this side.
pub(crate) fn reply(stream: u32, is_first: bool) -> Vec<u8> {
    let zlib_header = if is_first { &ZLIB_HEADER[..] } else { &[] };
    frame(SYN_REPLY, &[stream], &[zlib_header, &NO_HEADERS].concat())
}

pub(super) fn refuse_stream(stream: u32) -> Vec<u8> {
    frame(RST_STREAM, &[stream, REFUSED_STREAM], &[])
}

pub(crate) fn ping(id: u32) -> Vec<u8> {
    frame(PING, &[id], &[])
}

fn data_frame(stream: u32, flags: u8, bytes: &[u8]) -> Vec<u8> {
    let length = u32::try_from(bytes.len()).unwrap_or_default();
    let head = [stream, u32::from(flags) << 24 | length];
    let mut frame: Vec<u8> = head.into_iter().flat_map(u32::to_be_bytes).collect();
    frame.extend(bytes);
    frame
}

pub fn encode(frame: Frame) -> Vec<u8> {
    match frame {
        Frame::Data(stream, bytes) => data_frame(stream, 0, &bytes),
        Frame::End(stream) => data_frame(stream, FLAG_FIN, &[]),
        Frame::Raw(bytes) => bytes.into(),
        // Servers use even IDs.
        Frame::Heartbeat => ping(2),
        // The client closes the connection once all its streams have ended.
        Frame::Finish => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::super::client::{HeaderWriter, open};
    use super::*;

    /// Returns all events in the input, and why the reader stopped.
    fn read(bytes: &[u8]) -> (Vec<Event>, io::ErrorKind) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let mut reader = Reader::new(bytes);
            let mut events = Vec::new();
            loop {
                match reader.next().await {
                    Ok(event) => events.push(event),
                    Err(error) => return (events, error.kind()),
                }
            }
        })
    }

    #[test]
    fn frames_have_the_bytes_of_the_protocol() {
        assert_eq!(
            reply(1, true),
            b"\x80\x03\0\x02\0\0\0\x14\0\0\0\x01\x78\x01\0\x04\0\xfb\xff\0\0\0\0\0\0\0\xff\xff"
        );
        assert_eq!(refuse_stream(5), b"\x80\x03\0\x03\0\0\0\x08\0\0\0\x05\0\0\0\x03");

        let data = Frame::Data(3, Bytes::from_static(b"ab"));
        assert_eq!(encode(data), b"\0\0\0\x03\0\0\0\x02ab");
        assert_eq!(encode(Frame::End(3)), b"\0\0\0\x03\x01\0\0\0");
        assert_eq!(encode(Frame::Heartbeat), b"\x80\x03\0\x06\0\0\0\x04\0\0\0\x02");
    }

    fn open_event(stream: u32, headers: Headers) -> Event {
        Event::Open {
            stream,
            headers,
            is_last: false,
        }
    }

    fn data_event(bytes: &'static [u8], is_last: bool) -> Event {
        Event::Data {
            stream: 1,
            bytes: Bytes::from_static(bytes),
            is_last,
        }
    }

    #[test]
    fn frames_of_a_client_are_read() {
        let mut writer = HeaderWriter::new();
        let headers = [("streamtype", "stdin")];
        let bytes = [
            open(1, &headers, &mut writer),
            ping(1),
            // SETTINGS, with a length that its type does not have.
            frame(4, &[0], &[]),
            frame(HEADERS, &[1], &writer.write(&[])),
            open(3, &headers, &mut writer),
            encode(Frame::Data(1, Bytes::from_static(b"ab"))),
            encode(Frame::End(1)),
            frame(RST_STREAM, &[3, 5], &[]),
            frame(GOAWAY, &[0, 0], &[]),
        ];

        let expected = vec![
            open_event(1, headers.into()),
            Event::Ping(1),
            Event::Other,
            Event::Other,
            open_event(3, headers.into()),
            data_event(b"ab", false),
            data_event(b"", true),
            Event::Reset(3),
            Event::Leave,
        ];

        let (events, error) = read(&bytes.concat());
        assert_eq!(events, expected);
        assert_eq!(error, io::ErrorKind::UnexpectedEof);
    }

    /// A frame with a plausible head.
    fn any_frame() -> impl Strategy<Value = Vec<u8>> {
        let content = prop::collection::vec(any::<u8>(), 0..40);
        (0..12_u32, any::<bool>(), content).prop_map(|(kind, is_control, content)| {
            if is_control {
                frame(kind, &[], &content)
            } else {
                encode(Frame::Data(kind, content.into()))
            }
        })
    }

    fn config() -> ProptestConfig {
        ProptestConfig {
            cases: 100,
            rng_seed: RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::default()
        }
    }

    proptest! {
        #![proptest_config(config())]

        /// Any input is read to its end, or refused.
        #[test]
        fn any_frames_are_read_without_harm(
            frames in prop::collection::vec(any_frame(), 0..8),
            cut in 0..40_usize,
        ) {
            let bytes = frames.concat();
            read(&bytes[..bytes.len().saturating_sub(cut)]);
        }

        #[test]
        fn data_arrives_in_order(lengths in prop::collection::vec(0..40_000_usize, 0..3)) {
            let mut sent: Vec<u8> = Vec::new();
            let mut frames: Vec<u8> = Vec::new();
            for (byte, length) in (0_u8..).zip(lengths) {
                let part = vec![byte; length];
                sent.extend_from_slice(&part);
                frames.extend(encode(Frame::Data(1, part.into())));
            }

            let (events, _) = read(&frames);
            let received = events.into_iter().flat_map(|event| match event {
                Event::Data { bytes, .. } => bytes.to_vec(),
                other => panic!("{other:?}"),
            });
            prop_assert_eq!(received.collect::<Vec<u8>>(), sent);
        }
    }
}
