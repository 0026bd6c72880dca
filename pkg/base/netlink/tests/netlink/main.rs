//! The netlink clients against the kernel, in network namespaces.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test fails by panicking"
)]

mod chains;
mod conntrack;
mod neighbours;
mod nft;
mod packet;
mod rtnetlink;
