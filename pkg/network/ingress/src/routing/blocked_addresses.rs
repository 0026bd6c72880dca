//! Addresses that a manifest cannot make svcnet send requests to, because they belong to the node or to the
//! cloud's metadata service.

use std::net::IpAddr;

/// Whether an address is loopback, link-local, unspecified or multicast. IPv4 addresses embedded in IPv6
/// count too.
pub(crate) fn is_blocked(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(v4) => {
            v4.is_loopback()
                || v4.is_link_local()
                || v4.is_unspecified()
                || v4.is_multicast()
                || v4.is_broadcast()
        }
        IpAddr::V6(v6) => {
            let compatible = v6.to_ipv4().is_some_and(|v4| is_blocked(v4.into()));
            v6.is_loopback()
                || v6.is_unicast_link_local()
                || v6.is_unspecified()
                || v6.is_multicast()
                || compatible
        }
    }
}

/// The address in a URL or host name, if it is blocked.
pub(crate) fn blocked_literal(url: &str) -> Option<IpAddr> {
    let authority = url.split_once("://").map_or(url, |(_, rest)| rest);
    let authority = authority.split(['/', '?', '#']).next()?;
    let host = authority.rsplit_once('@').map_or(authority, |(_, host)| host);
    let host = match host.strip_prefix('[') {
        Some(v6) => v6.split(']').next()?,
        None if host.matches(':').count() == 1 => host.split(':').next()?,
        None => host,
    };

    // Resolvers map this name to an address of the node itself.
    if host.trim_end_matches('.').eq_ignore_ascii_case("localhost") {
        return Some(IpAddr::from([127, 0, 0, 1]));
    }
    host.trim_end_matches('.')
        .parse()
        .ok()
        .filter(|address| is_blocked(*address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_of_the_node_and_of_metadata_services_are_found() {
        for url in [
            "http://127.0.0.1/x",
            "http://u:p@127.1.2.3:80?x",
            "http://169.254.169.254",
            "https://[::1]:443/",
            "http://[::ffff:127.0.0.1]/",
            "http://0.0.0.0",
            "localhost:80",
            "fe80::1",
        ] {
            assert!(blocked_literal(url).is_some(), "{url}");
        }

        for url in [
            "http://10.0.0.1/127.0.0.1",
            "http://auth.default.svc:80/",
            "https://[fd00::1]/",
            "a.test",
        ] {
            assert_eq!(blocked_literal(url), None, "{url}");
        }
    }
}
