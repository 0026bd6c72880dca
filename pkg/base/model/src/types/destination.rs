use std::net::IpAddr;

/// Whether a server or agent may connect to the address on behalf of a client. Such a client must reach
/// neither the services on the host's loopback interface nor link-local ones, such as a cloud's metadata
/// service.
pub fn is_remote_unicast(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    let is_special = match ip {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    !(is_special || ip.is_loopback() || ip.is_multicast() || ip.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_allowed(text: &str) -> bool {
        is_remote_unicast(text.parse().unwrap())
    }

    #[test]
    fn local_and_group_addresses_are_refused() {
        assert!(is_allowed("10.244.1.2"));
        assert!(is_allowed("fd00::2"));

        for text in [
            "127.0.0.2",
            "::1",
            "0.0.0.0",
            "169.254.0.7",
            "::ffff:169.254.0.7",
            "fe80::1",
            "224.0.0.1",
            "255.255.255.255",
        ] {
            assert!(!is_allowed(text), "{text}");
        }
    }
}
