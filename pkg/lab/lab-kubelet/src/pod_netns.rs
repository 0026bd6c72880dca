//! Names of the pods' network namespaces. A lab recognizes its own by them, even after all processes of its
//! nodes were killed.

use std::fmt;

/// Maximum length of a file name.
const LENGTH_MAX: usize = 255;

/// `LAB.NODE.NAMESPACE.POD.UID`, with the first 8 digits of the UID: a StatefulSet reuses names. No part
/// before POD contains a dot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodNetns {
    pub lab: String,
    pub node: String,
    pub namespace: String,
    /// The pod's name, truncated if the whole name would be too long.
    pub pod: String,
    pub uid: String,
}

impl PodNetns {
    pub fn new(lab: &str, node: &str, namespace: &str, pod: &str, uid: &str) -> Self {
        let uid: String = uid.chars().take(8).collect();
        let others = lab.len() + node.len() + namespace.len() + uid.len() + 4;
        let length = pod.len().min(LENGTH_MAX.saturating_sub(others));

        Self {
            lab: lab.to_string(),
            node: node.to_string(),
            namespace: namespace.to_string(),
            pod: pod.get(..length).unwrap_or(pod).to_string(),
            uid,
        }
    }

    /// Returns `None` for other namespaces.
    pub fn parse(name: &str) -> Option<Self> {
        let (rest, uid) = name.rsplit_once('.')?;
        let mut parts = rest.splitn(4, '.').map(str::to_string);
        Some(Self {
            lab: parts.next()?,
            node: parts.next()?,
            namespace: parts.next()?,
            pod: parts.next()?,
            uid: uid.to_string(),
        })
    }
}

impl fmt::Display for PodNetns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            lab,
            node,
            namespace,
            pod,
            uid,
        } = self;
        write!(f, "{lab}.{node}.{namespace}.{pod}.{uid}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_as_they_are_written() {
        let uid = "0b9c5a0e-1111-4222-8333-444455556666";
        let netns = PodNetns::new("tour", "n2", "shop", "web-0.a", uid);

        assert_eq!(netns.to_string(), "tour.n2.shop.web-0.a.0b9c5a0e");
        assert_eq!(PodNetns::parse(&netns.to_string()), Some(netns));
        assert_eq!(PodNetns::parse("tour-n2"), None);

        let long = PodNetns::new("tour", "n2", "shop", &"a".repeat(253), uid).to_string();
        assert_eq!(long.len(), 255);
    }
}
