//! Limits the nesting of the JSON in lists and watches.
//!
//! serde_json fails beyond 128 levels, whereas Go accepts 10,000, and any client can store them in a
//! schemaless field such as `managedFields[].fieldsV1`. One such object would fail every list of its kind. No
//! field that svcnet reads is that deep, so the arrays and objects at the limit are emptied before the text
//! is parsed.

use std::borrow::Cow;

/// The nesting limit. It exceeds the 118 levels that svcnet's own API server stores, plus those of a list or
/// a watch event.
const DEPTH_MAX: usize = 122;

/// The position in a stream of JSON values that arrives in chunks.
#[derive(Debug, Default)]
pub(crate) struct NestingLimit {
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl NestingLimit {
    /// Consumes a chunk. Returns what remains of it, or `None` if it is unchanged.
    pub(crate) fn filter(&mut self, chunk: &[u8]) -> Option<Vec<u8>> {
        let mut filtered: Option<Vec<u8>> = None;
        for (position, byte) in chunk.iter().enumerate() {
            let is_kept = self.advance(*byte);
            match (is_kept, &mut filtered) {
                (true, Some(filtered)) => filtered.push(*byte),
                (false, None) => filtered = Some(chunk[..position].to_vec()),
                _ => {}
            }
        }
        filtered
    }

    /// Consumes one byte, and returns whether it belongs in the output.
    fn advance(&mut self, byte: u8) -> bool {
        let before = self.depth;
        match byte {
            _ if self.is_escaped => self.is_escaped = false,
            b'"' => self.is_in_string = !self.is_in_string,
            b'\\' => self.is_escaped = self.is_in_string,
            b'{' | b'[' if !self.is_in_string => self.depth += 1,
            b'}' | b']' if !self.is_in_string => self.depth = self.depth.saturating_sub(1),
            _ => {}
        }
        before.min(self.depth) < DEPTH_MAX
    }
}

/// Empties the arrays and objects in `json` that are nested too deeply to parse.
pub fn limit_nesting(json: &str) -> Cow<'_, str> {
    match NestingLimit::default().filter(json.as_bytes()) {
        Some(filtered) => String::from_utf8_lossy(&filtered).into_owned().into(),
        None => json.into(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn deep_values_are_emptied_wherever_the_chunks_end() {
        let deep = format!(r#"{}"]\"}}"{}"#, r#"{"a":["#.repeat(500), "]}".repeat(500));
        let text = "[".repeat(200);
        let json = format!(r#"{{"text":"\\\"{text}","deep":{deep},"after":1}}"#);
        assert!(serde_json::from_str::<Value>(&json).is_err());

        let limited = limit_nesting(&json);
        let value: Value = serde_json::from_str(&limited).unwrap();
        assert_eq!(value["text"], format!("\\\"{text}"));
        assert_eq!(value["after"], 1);

        let mut limit = NestingLimit::default();
        let chunks = json.as_bytes().chunks(1);
        let streamed: Vec<u8> = chunks
            .flat_map(|chunk| limit.filter(chunk).unwrap_or(chunk.to_vec()))
            .collect();
        assert_eq!(streamed, limited.as_bytes());
    }
}
