//! Entry points for the fuzzer in `fuzz/`, which the tests run over `fuzz/seeds`.
#![allow(clippy::expect_used, reason = "panics are findings")]

use std::io::ErrorKind;

use tokio::io::{AsyncRead, AsyncReadExt as _};

use crate::{CHUNK_MAX, Input, Reader};

/// Frames of a client or a server give the same messages wherever TCP splits them. The first byte selects the
/// position of the split.
pub fn frames(data: &[u8]) {
    let Some((&position, bytes)) = data.split_first() else {
        return;
    };
    let (first, second) = bytes.split_at(usize::from(position).min(bytes.len()));

    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.expect("a runtime").block_on(async {
        let unsplit = read_messages(Reader::new(bytes)).await;
        assert_eq!(unsplit, read_messages(Reader::new(first.chain(second))).await);

        let unsplit = read_messages(Reader::for_server_frames(bytes)).await;
        assert_eq!(
            unsplit,
            read_messages(Reader::for_server_frames(first.chain(second))).await
        );
    });
}

/// Returns all input with adjacent chunks of a message joined, and the error that stopped the reader.
async fn read_messages(mut reader: Reader<impl AsyncRead + Unpin>) -> (Vec<Input>, ErrorKind) {
    let mut inputs = Vec::new();
    loop {
        let input = match reader.next().await {
            Ok(input) => input,
            Err(error) => return (inputs, error.kind()),
        };
        match &input {
            Input::Data { bytes, .. } => assert!(bytes.len() <= CHUNK_MAX),
            Input::Ping(content) | Input::Close(content) => assert!(content.len() <= 125),
            Input::Pong => {}
        }

        match (inputs.last_mut(), input) {
            (
                Some(Input::Data { bytes: joined, .. }),
                Input::Data {
                    is_first: false,
                    bytes,
                },
            ) => {
                *joined = [&joined[..], &bytes].concat().into();
            }
            (_, input) => inputs.push(input),
        }
    }
}

#[cfg(test)]
mod tests {
    include!(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../fuzz/over_seeds.rs"
    ));

    #[test]
    fn seeds_pass() {
        over_seeds("websocket", super::frames);
    }
}
