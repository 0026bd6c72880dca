//! Indents compact JSON while it is sent, for `?pretty=true`.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use bytes::{Buf as _, Bytes};
use hyper::body::{Body as HttpBody, Frame};

use super::body::CHUNK;

#[derive(Debug)]
pub(super) struct Pretty {
    /// `None` at the end.
    body: Option<Body>,
    input: Bytes,
    indenter: Indenter,
}

#[derive(Debug, Default)]
struct Indenter {
    depth: usize,
    state: State,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum State {
    #[default]
    Structure,
    /// After `{` or `[`. An empty map or list stays on one line.
    Opened,
    String,
    Escape,
}

impl Pretty {
    pub(super) fn new(body: Body) -> Self {
        Self {
            body: Some(body),
            input: Bytes::new(),
            indenter: Indenter::default(),
        }
    }
}

impl HttpBody for Pretty {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = &mut *self;
        while this.input.is_empty() {
            let Some(body) = &mut this.body else {
                return Poll::Ready(None);
            };
            let Some(frame) = ready!(Pin::new(body).poll_frame(context)) else {
                this.body = None;
                return Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(b"\n")))));
            };
            this.input = frame?.into_data().unwrap_or_default();
        }

        let mut output = Vec::new();
        while output.len() < CHUNK && this.input.has_remaining() {
            this.indenter.write(this.input.get_u8(), &mut output);
        }
        Poll::Ready(Some(Ok(Frame::data(output.into()))))
    }
}

impl Indenter {
    fn write(&mut self, byte: u8, output: &mut Vec<u8>) {
        let is_closing = matches!(byte, b'}' | b']');
        let state = std::mem::take(&mut self.state);
        match state {
            State::String | State::Escape => {
                output.push(byte);
                self.state = match byte {
                    _ if state == State::Escape => State::String,
                    b'\\' => State::Escape,
                    b'"' => State::Structure,
                    _ => State::String,
                };
                return;
            }

            State::Opened if !is_closing => {
                self.depth += 1;
                self.break_line(output);
            }
            State::Structure if is_closing => {
                self.depth = self.depth.saturating_sub(1);
                self.break_line(output);
            }
            State::Opened | State::Structure => {}
        }

        output.push(byte);
        match byte {
            b'{' | b'[' => self.state = State::Opened,
            b'"' => self.state = State::String,
            b':' => output.push(b' '),
            b',' => self.break_line(output),
            _ => {}
        }
    }

    fn break_line(&self, output: &mut Vec<u8>) {
        output.push(b'\n');
        output.resize(output.len() + 2 * self.depth, b' ');
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn the_result_is_that_of_serde_json_however_the_input_is_cut() {
        let value = json!({
            "a": [],
            "b": {},
            "c": [[1, null], {"d": "{[\",:\\", "é": [{}]}],
            "e": vec![0; 20_000],
        });
        let compact = Bytes::from(value.to_string());

        for size in [1, 7, compact.len()] {
            let chunks: Vec<Result<Bytes, Infallible>> =
                compact.chunks(size).map(|c| Ok(compact.slice_ref(c))).collect();

            let body = Body::new(Pretty::new(Body::from_stream(futures::stream::iter(chunks))));
            let text = axum::body::to_bytes(body, usize::MAX).await.unwrap();
            assert_eq!(text, serde_json::to_string_pretty(&value).unwrap() + "\n");
        }
    }
}
