//! Reads the JSON responses of other servers with bounded memory.

use axum::body::Body;
use futures::StreamExt as _;
use serde::Deserialize;

use super::Error;

/// Reads a body into one buffer, so that small chunks cost no more than large ones.
pub async fn read(body: Body, bytes_max: usize) -> Result<Vec<u8>, Error> {
    let mut chunks = body.into_data_stream();
    let mut bytes = Vec::new();
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|error| Error(error.to_string()))?;
        if bytes.len() + chunk.len() > bytes_max {
            return Err(Error(format!("the response is larger than {bytes_max} bytes")));
        }
        bytes.extend_from_slice(&chunk);
    }

    Ok(bytes)
}

/// Decodes a document with at most `values_max` fields and list elements. A limit on bytes is not enough:
/// each `{},` of a list becomes a struct of hundreds of bytes.
pub fn decode<'a, T: Deserialize<'a>>(text: &'a [u8], values_max: usize) -> Result<T, Error> {
    let separators = text.iter().filter(|byte| **byte == b',').count();
    if separators >= values_max {
        return Err(Error(format!("the response has more than {values_max} values")));
    }
    serde_json::from_slice(text).map_err(|error| Error(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn bytes_and_values_are_limited() {
        assert_eq!(read(Body::from("[1,2]"), 5).await.unwrap(), b"[1,2]");

        let error = read(Body::from("[1,2]"), 4).await.unwrap_err();
        assert_eq!(error.to_string(), "the response is larger than 4 bytes");

        assert_eq!(decode::<Vec<u8>>(b"[1,2]", 2).unwrap(), [1, 2]);

        let error = decode::<Vec<u8>>(b"[1,2,3]", 2).unwrap_err();
        assert_eq!(error.to_string(), "the response has more than 2 values");
    }
}
