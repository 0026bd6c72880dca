//! Node ports.

use std::fmt;
use std::str::FromStr;

use super::ParseError;

const EXPECTED_RANGE: &str = "a port range like 30000-32767";

/// A port of a [`NodePortRange`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodePort(u16);

impl NodePort {
    pub fn get(self) -> u16 {
        self.0
    }
}

impl fmt::Display for NodePort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// `--service-node-port-range`. Includes both ends, is never empty and never contains port 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodePortRange {
    first: u16,
    last: u16,
}

impl NodePortRange {
    pub fn new(first: u16, last: u16) -> Result<Self, ParseError> {
        if first == 0 || last < first {
            return Err(ParseError::new(format!("{first}-{last}"), EXPECTED_RANGE));
        }

        Ok(Self { first, last })
    }

    pub fn first(self) -> u16 {
        self.first
    }

    pub fn last(self) -> u16 {
        self.last
    }

    /// The number of ports.
    pub fn size(self) -> u32 {
        u32::from(self.last) - u32::from(self.first) + 1
    }

    /// `None` for a port outside the range.
    pub fn port(self, number: u16) -> Option<NodePort> {
        if (self.first..=self.last).contains(&number) {
            Some(NodePort(number))
        } else {
            None
        }
    }
}

impl fmt::Display for NodePortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.first, self.last)
    }
}

impl FromStr for NodePortRange {
    type Err = ParseError;

    /// `30000-32767`, `30000:32767` (which kube-apiserver accepts too) or a single port.
    fn from_str(text: &str) -> Result<Self, ParseError> {
        let (first, last) = text.split_once(['-', ':']).unwrap_or((text, text));
        if let Ok(first) = first.trim().parse()
            && let Ok(last) = last.trim().parse()
            && let Ok(range) = Self::new(first, last)
        {
            return Ok(range);
        }

        Err(ParseError::new(text, EXPECTED_RANGE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_parse_in_both_notations() {
        let range: NodePortRange = "30000-32767".parse().unwrap();
        assert_eq!("30000:32767".parse(), Ok(range));
        assert_eq!(range.size(), 2768);
        assert!(range.port(30000).is_some());
        assert!(range.port(32767).is_some());
        assert!(range.port(29999).is_none());
        assert!(range.port(32768).is_none());

        for bad in ["", "x", "32767-30000", "0-10", "30000-99999", "1-2-3"] {
            assert!(bad.parse::<NodePortRange>().is_err(), "{bad}");
        }
    }
}
