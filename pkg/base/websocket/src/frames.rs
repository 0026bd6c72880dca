//! Frames (section 5). Messages are read in chunks as they arrive, so that their length needs no limit.

use std::io;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// Limit on the chunks in which messages are read, in bytes.
pub const CHUNK_MAX: usize = 32 << 10;
/// The maximum payload of a control frame, in bytes (section 5.5).
const CONTROL_MAX: u64 = 125;
/// The fields of the first byte: FIN, the reserved bits for extensions, and the opcode.
const FIN: u8 = 0x80;
const RESERVED: u8 = 0x70;
const OPCODE: u8 = 0x0f;
/// The MASK bit of the second byte.
const MASKED: u8 = 0x80;

/// The type of an unfragmented frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Frame {
    Text = 1,
    Binary = 2,
    Close = 8,
    Ping = 9,
    Pong = 10,
}

/// Input from the peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// A part of a message. The first one may be empty.
    Data {
        is_first: bool,
        bytes: Bytes,
    },
    /// Expects a [`Frame::Pong`] with the same content.
    Ping(Bytes),
    Pong,
    /// Expects a [`Frame::Close`] with the same content.
    Close(Bytes),
}

/// Reads the peer's frames.
#[derive(Debug)]
pub struct Reader<R> {
    stream: R,
    buffer: BytesMut,
    /// The number of unread bytes in the current data frame.
    remaining: u64,
    /// The masking key, rotated so that its first byte applies to the next payload byte.
    mask: [u8; 4],
    is_masked: bool,
}

impl<R: AsyncRead + Unpin> Reader<R> {
    /// Reads the frames of a client.
    pub fn new(stream: R) -> Self {
        Self {
            stream,
            buffer: BytesMut::new(),
            remaining: 0,
            mask: [0; 4],
            is_masked: true,
        }
    }

    pub(crate) fn for_server_frames(stream: R) -> Self {
        Self {
            is_masked: false,
            ..Self::new(stream)
        }
    }

    /// Reads the next input. Fails when the connection is closed, and at the first invalid frame. Not cancel
    /// safe.
    pub async fn next(&mut self) -> io::Result<Input> {
        if self.remaining > 0 {
            return Ok(Input::Data {
                is_first: false,
                bytes: self.chunk().await?,
            });
        }

        let kind = self.stream.read_u8().await?;
        let length = self.stream.read_u8().await?;
        // Clients must mask their frames, and servers must not (section 5.1).
        if (length & MASKED != 0) != self.is_masked || kind & RESERVED != 0 {
            return Err(invalid("a frame has invalid masking, or uses an extension"));
        }

        self.remaining = match length & !MASKED {
            126 => u64::from(self.stream.read_u16().await?),
            127 => self.stream.read_u64().await?,
            length => u64::from(length),
        };
        if self.is_masked {
            self.stream.read_exact(&mut self.mask).await?;
        }

        let opcode = kind & OPCODE;
        if opcode <= Frame::Binary as u8 {
            return Ok(Input::Data {
                is_first: opcode != 0,
                bytes: self.chunk().await?,
            });
        }

        if self.remaining > CONTROL_MAX || kind & FIN == 0 {
            return Err(invalid("a control frame is too long, or fragmented"));
        }

        let mut content = BytesMut::new();
        while self.remaining > 0 {
            content.extend(self.chunk().await?);
        }

        match opcode {
            8 => Ok(Input::Close(content.freeze())),
            9 => Ok(Input::Ping(content.freeze())),
            10 => Ok(Input::Pong),
            _ => Err(invalid("a frame has an unknown type")),
        }
    }

    /// Reads the available bytes of the current frame.
    async fn chunk(&mut self) -> io::Result<Bytes> {
        let limit = usize::try_from(self.remaining).map_or(CHUNK_MAX, |remaining| remaining.min(CHUNK_MAX));
        if limit == 0 {
            return Ok(Bytes::new());
        }

        self.buffer.resize(limit, 0);
        let read = self.stream.read(&mut self.buffer).await?;
        if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        self.remaining -= read as u64;
        let mut chunk = self.buffer.split_to(read);
        for (byte, mask) in chunk.iter_mut().zip(self.mask.iter().cycle()) {
            *byte ^= mask;
        }
        self.mask.rotate_left(read % 4);
        Ok(chunk.freeze())
    }
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// Returns the frame header for a message of this length.
pub fn head(frame: Frame, length: usize) -> Vec<u8> {
    let mut head = vec![FIN | frame as u8];
    match (u8::try_from(length), u16::try_from(length)) {
        (Ok(length @ ..126), _) => head.push(length),
        (_, Ok(length)) => {
            head.push(126);
            head.extend(length.to_be_bytes());
        }
        _ => {
            head.push(127);
            head.extend((length as u64).to_be_bytes());
        }
    }
    head
}

/// Sends a message or control frame.
pub async fn write<W: AsyncWrite + Unpin>(writer: &mut W, frame: Frame, content: &[u8]) -> io::Result<()> {
    writer.write_all(&head(frame, content.len())).await?;
    writer.write_all(content).await?;
    writer.flush().await
}

/// Sends a masked message or control frame, as a client must.
pub(crate) async fn write_masked<W: AsyncWrite + Unpin>(
    writer: &mut W,
    frame: Frame,
    content: &[u8],
) -> io::Result<()> {
    let mask: [u8; 4] = rand::random();
    let mut bytes = head(frame, content.len());
    bytes[1] |= MASKED;
    bytes.extend(mask);

    bytes.extend(
        content
            .iter()
            .zip(mask.iter().cycle())
            .map(|(byte, mask)| byte ^ mask),
    );

    writer.write_all(&bytes).await?;
    writer.flush().await
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    /// A frame as a client sends it.
    fn masked_frame(first: u8, content: &[u8]) -> Vec<u8> {
        let mut frame = head(Frame::Text, content.len());
        frame[0] = first;
        frame[1] |= MASKED;
        let mask = [1, 2, 3, 4];
        frame.extend(mask);
        let content = content.iter().zip(mask.iter().cycle());
        frame.extend(content.map(|(byte, mask)| byte ^ mask));
        frame
    }

    /// Returns the inputs in a client's frames, and the error that stopped the reader.
    fn read(bytes: &[u8]) -> (Vec<Input>, io::ErrorKind) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let mut reader = Reader::new(bytes);
            let mut inputs = Vec::new();
            loop {
                match reader.next().await {
                    Ok(input) => inputs.push(input),
                    Err(error) => return (inputs, error.kind()),
                }
            }
        })
    }

    fn data(is_first: bool, bytes: &'static [u8]) -> Input {
        Input::Data {
            is_first,
            bytes: Bytes::from_static(bytes),
        }
    }

    #[test]
    fn controls_may_come_within_a_message() {
        let frames = [
            masked_frame(0x02, b"one"),
            masked_frame(0x89, b"there?"),
            masked_frame(0x80, b"two"),
            masked_frame(0x82, b""),
        ];
        let expected = vec![
            data(true, b"one"),
            Input::Ping(Bytes::from_static(b"there?")),
            data(false, b"two"),
            data(true, b""),
        ];

        let (inputs, error) = read(&frames.concat());
        assert_eq!(inputs, expected);
        assert_eq!(error, io::ErrorKind::UnexpectedEof);
    }

    #[test]
    fn invalid_frames_end_the_connection() {
        let long = masked_frame(0x89, &[0; 126]);

        for frame in [
            &b"\x82\x01x"[..],
            &masked_frame(0xc2, b"x"),
            &masked_frame(0x8b, b""),
            &long,
        ] {
            let (inputs, error) = read(frame);
            assert_eq!(inputs, [], "{frame:?}");
            assert_eq!(error, io::ErrorKind::InvalidData, "{frame:?}");
        }
    }

    fn config() -> ProptestConfig {
        ProptestConfig {
            cases: 30,
            rng_seed: RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::default()
        }
    }

    proptest! {
        #![proptest_config(config())]

        /// The length has three forms, and long messages arrive in chunks.
        #[test]
        fn messages_of_any_length_arrive(
            length in prop_oneof![0..130_usize, 32_760..32_780_usize, 65_530..65_540_usize],
        ) {
            let message: Vec<u8> = (0..=250).cycle().take(length).collect();

            let (inputs, _) = read(&masked_frame(0x82, &message));
            let bytes = inputs.iter().flat_map(|input| match input {
                Input::Data { bytes, .. } => bytes.to_vec(),
                other => panic!("{other:?}"),
            });
            prop_assert_eq!(bytes.collect::<Vec<u8>>(), message);
        }

        /// Any input is read to its end, or refused.
        #[test]
        fn any_frames_are_read_without_harm(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            read(&bytes);
        }
    }
}
