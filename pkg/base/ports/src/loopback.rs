//! Whether node ports and host ports can be served on `::1`, which takes rules that rewrite addresses
//! without NAT. Recent kernels refuse those in a user namespace, as in an unprivileged LXC container.

use std::io;
use std::net::Ipv4Addr;
use std::sync::LazyLock;

use svcnet_netlink::netns::NetNs;
use svcnet_netlink::nft::{Batch, Chain, Family, Rule, Socket, Table};

/// Probes once, and only in a user namespace.
pub fn can_rewrite_addresses() -> bool {
    static IS_REFUSED: LazyLock<bool> = LazyLock::new(|| is_in_user_namespace() && is_refused());
    !*IS_REFUSED
}

fn is_in_user_namespace() -> bool {
    std::fs::read_to_string("/proc/self/uid_map")
        .is_ok_and(|map| !map.split_whitespace().eq(["0", "0", "4294967295"]))
}

fn is_refused() -> bool {
    // The rules are kept if this is unknown, so their role reports any error.
    let Ok(Ok(mut socket)) = NetNs::unnamed().and_then(|netns| netns.run(Socket::open)) else {
        return false;
    };

    let table = Table::new(Family::Ip, "probe");
    let mut batch = Batch::new();
    batch.add_table(&table, None);
    batch.add_chain(&table, &Chain::regular("probe"));
    batch.add_rule(&table, &Rule::new("probe").set_saddr(Ipv4Addr::LOCALHOST));

    let errno = socket.commit(batch).err().and_then(|error| error.errno());
    errno.is_some_and(|errno| io::Error::from(errno).kind() == io::ErrorKind::PermissionDenied)
}
