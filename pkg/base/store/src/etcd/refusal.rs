//! Classifies etcd's error messages, because one gRPC code has several causes.
//!
//! The messages are those of `api/v3rpc/rpctypes/error.go` in etcd, and grpc-go's for an oversized message.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The request needs a leader, and there is none.
    NoLeader,
    TooManyRequests,
    /// The NOSPACE alarm is raised.
    NoSpace,
    TooLarge,
    TooManyOperations,
    Other,
}

impl Refusal {
    pub(super) fn parse(message: &str) -> Self {
        if message == "etcdserver: no leader" {
            Self::NoLeader
        } else if message.contains("too many requests") {
            Self::TooManyRequests
        } else if message.contains("space exceeded") {
            Self::NoSpace
        } else if message.contains("too large") || message.contains("larger than max") {
            Self::TooLarge
        } else if message.contains("too many operations") {
            Self::TooManyOperations
        } else {
            Self::Other
        }
    }

    pub(super) fn remedy(self, is_managed: bool) -> Option<&'static str> {
        match self {
            Self::NoSpace if is_managed => Some("delete large objects; svcnet then frees their space"),
            Self::TooLarge if is_managed => Some("make the object smaller"),
            Self::TooManyRequests => Some("etcd is overloaded; check the write latency of its disks"),
            Self::NoSpace => Some("free space there with `etcdctl defrag`, then `etcdctl alarm disarm`"),
            Self::TooLarge => Some("make the object smaller, or raise etcd's --max-request-bytes"),
            Self::TooManyOperations => Some("raise etcd's --max-txn-ops to 128 or more"),
            Self::NoLeader | Self::Other => None,
        }
    }
}
