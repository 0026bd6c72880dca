use futures::FutureExt as _;
use http_body_util::StreamBody;
use hyper::body::Frame;

use super::*;

const LIMIT: usize = 4;
/// The string `hi` in field 1, which is exactly as long as the limit.
const HI: &[u8] = b"\0\0\0\0\x04\x0a\x02hi";
const OK: Fields = &[("grpc-status", "0")];

type Fields = &'static [(&'static str, &'static str)];

fn header_map(fields: Fields) -> HeaderMap {
    fields
        .iter()
        .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
        .collect()
}

/// A response whose body arrives one byte at a time. Without `trailers`, it has no frame for them.
fn reader(
    headers: Fields,
    body: &[u8],
    trailers: Fields,
) -> Result<Reader<impl Body<Data = Bytes, Error = hyper::Error> + Unpin>, Error> {
    let mut frames: Vec<_> = body
        .iter()
        .map(|byte| Frame::data(Bytes::from(vec![*byte])))
        .collect();
    if !trailers.is_empty() {
        frames.push(Frame::trailers(header_map(trailers)));
    }

    let frames = futures::stream::iter(frames.into_iter().map(Ok));
    let mut response = http::Response::new(StreamBody::new(frames));
    *response.headers_mut() = header_map(headers);
    Reader::new(response, LIMIT)
}

fn unary(headers: Fields, body: &[u8], trailers: Fields) -> Result<String, Error> {
    reader(headers, body, trailers)?.unary().now_or_never().unwrap()
}

#[test]
fn a_message_follows_its_flag_and_length() {
    assert_eq!(frame(&"hi".to_string()), HI);
    assert_eq!(frame(&String::new()), [0; PREFIX_LEN].as_slice());
    assert_eq!(unary(&[], HI, OK).unwrap(), "hi");
}

#[test]
fn a_stream_yields_each_message_and_then_completes() {
    let body = [HI, &[0; PREFIX_LEN], HI].concat();
    let mut reader = reader(&[], &body, OK).unwrap();

    let messages = std::iter::from_fn(|| reader.message::<String>().now_or_never().unwrap().unwrap());
    assert_eq!(messages.collect::<Vec<_>>(), ["hi", "", "hi"]);
}

#[test]
fn a_message_truncated_anywhere_is_rejected() {
    for length in 1..HI.len() {
        for trailers in [OK, &[]] {
            let result = unary(&[], &HI[..length], trailers);
            assert!(matches!(result, Err(Error::Truncated)), "{length}: {result:?}");
        }
    }
}

#[test]
fn an_oversized_message_is_rejected_by_its_prefix() {
    let result = unary(&[], b"\0\0\0\0\x05", OK);
    assert!(matches!(
        result,
        Err(Error::TooLarge {
            length: 5,
            limit: LIMIT
        })
    ));

    let result = unary(&[], b"\0\xff\xff\xff\xff", OK);
    assert!(matches!(result, Err(Error::TooLarge { .. })));
}

#[test]
fn a_compressed_message_is_rejected() {
    let result = unary(&[], &[&[1], &HI[1..]].concat(), OK);
    assert!(matches!(result, Err(Error::Compressed)));
}

#[test]
fn an_error_status_is_read_from_headers_or_trailers() {
    let status = &[("grpc-status", "5"), ("grpc-message", "no pod %C3%A4")];

    for result in [
        unary(status, b"", &[]),
        unary(&[], HI, status),
        unary(&[], &HI[..6], status),
    ] {
        assert_eq!(result.unwrap_err().to_string(), "gRPC status 5: no pod ä");
    }

    let result = unary(&[], HI, &[("grpc-status", "fine")]);
    assert!(matches!(
        result,
        Err(Error::Status {
            code: code::UNKNOWN,
            ..
        })
    ));
}

#[test]
fn a_unary_call_needs_one_valid_message_and_a_status() {
    assert!(matches!(unary(&[], HI, &[]), Err(Error::NoStatus)));
    assert!(matches!(unary(OK, b"", &[]), Err(Error::NoMessage)));
    assert!(matches!(unary(&[], &HI.repeat(2), OK), Err(Error::ExtraMessage)));
    assert!(matches!(
        unary(&[], b"\0\0\0\0\x01\x0a", OK),
        Err(Error::Decode(_))
    ));
}
