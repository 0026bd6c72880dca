//! Entry points for the fuzzer in `fuzz/`, which the tests run over `fuzz/seeds`.
#![allow(clippy::expect_used, reason = "panics are findings")]

use std::io::ErrorKind;

use tokio::io::{AsyncRead, AsyncReadExt as _};

use super::frames::{Event, Reader};
use crate::stream::CHUNK_MAX;

/// A client's frames give the same events wherever TCP splits them. The first byte selects the position of
/// the split.
pub fn spdy(data: &[u8]) {
    let Some((&position, bytes)) = data.split_first() else {
        return;
    };
    let (first, second) = bytes.split_at(usize::from(position).min(bytes.len()));

    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.expect("a runtime").block_on(async {
        assert_eq!(read_events(bytes).await, read_events(first.chain(second)).await);
    });
}

/// Returns all events with adjacent data of a stream joined, and the error that stopped the reader.
async fn read_events(client: impl AsyncRead + Unpin) -> (Vec<Event>, ErrorKind) {
    let mut reader = Reader::new(client);
    let mut events = Vec::new();

    loop {
        let mut event = match reader.next().await {
            Ok(event) => event,
            Err(error) => return (events, error.kind()),
        };

        if let Event::Data { stream, bytes, .. } = &mut event {
            assert!(bytes.len() <= CHUNK_MAX);
            if let Some(Event::Data {
                stream: previous,
                bytes: earlier,
                is_last: false,
            }) = events.last()
                && previous == stream
            {
                *bytes = [&earlier[..], &bytes[..]].concat().into();
                events.pop();
            }
        }
        events.push(event);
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
        over_seeds("spdy", super::spdy);
    }
}
