//! Conntrack limits, which are raised as in kube-proxy and never lowered.
//!
//! Only the host's network namespace can change the size of the table.

use svcnet_netlink::sysctl;

use crate::proxy_mode::Mode;
use crate::sysctls::Sysctls;

/// The timeout for clients that have closed their side and still wait for data (kubernetes#32551). The
/// kernel's default is 60 s.
const CLOSE_WAIT: &str = "net/netfilter/nf_conntrack_tcp_timeout_close_wait";
/// Maximum number of connections. Beyond it, the kernel drops packets of new ones.
const MAX: &str = "net/netfilter/nf_conntrack_max";
const BUCKETS: &str = "net/netfilter/nf_conntrack_buckets";
/// The parameter names, in the order in which they are set.
const NAMES: [&str; 3] = [CLOSE_WAIT, BUCKETS, MAX];

const CLOSE_WAIT_SECONDS: u64 = 3600;
const MAX_PER_CORE: u64 = 32_768;
const MAX_FLOOR: u64 = 131_072;
/// Connections per hash bucket. A higher value slows down lookups.
const PER_BUCKET: u64 = 4;

/// The minimum of each parameter, in the order of [`NAMES`].
fn desired(cores: u64) -> [u64; 3] {
    let max = MAX_FLOOR.max(MAX_PER_CORE * cores);
    [CLOSE_WAIT_SECONDS, max / PER_BUCKET, max]
}

/// Raises limits that are too low. If the host does not allow it, logs that and continues.
pub(crate) fn raise(sysctls: &Sysctls) {
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
    for (name, minimum) in NAMES.into_iter().zip(desired(cores)) {
        let current = sysctl::read(name).ok().and_then(|text| text.parse::<u64>().ok());
        if current.is_none_or(|current| current >= minimum) || sysctl::is_read_only(name) {
            continue;
        }

        match sysctls.set(Mode::Nftables, name, &minimum.to_string()) {
            Ok(()) => tracing::info!(
                name = name.replace('/', "."),
                from = current,
                to = minimum,
                "raised a conntrack limit"
            ),
            Err(error) => {
                tracing::warn!(%error, "cannot raise a conntrack limit; set it with sysctl -w")
            }
        }
    }
}

/// Restores the original limits.
pub(crate) fn restore(sysctls: &Sysctls) -> Result<bool, crate::sysctls::Error> {
    sysctls.restore(Mode::Nftables, &NAMES)
}

#[cfg(test)]
mod tests {
    use svcnet_netlink::netns::OwnedNetNs;

    use super::*;

    #[test]
    fn limits_match_kube_proxy() {
        assert_eq!(desired(1), [3600, 32_768, 131_072]);
        assert_eq!(desired(16), [3600, 131_072, 524_288]);
    }

    fn close_wait_timeout() -> String {
        sysctl::read(CLOSE_WAIT).unwrap()
    }

    #[test]
    fn half_closed_connections_live_for_at_least_an_hour() {
        let netns = OwnedNetNs::unique("svcnet-track").unwrap();
        let dir = tempfile::tempdir().unwrap();

        netns
            .run(|| {
                let sysctls = Sysctls::new(dir.path());
                assert_eq!(close_wait_timeout(), "60");

                raise(&sysctls);
                assert_eq!(close_wait_timeout(), "3600");

                assert!(restore(&sysctls).unwrap());
                assert_eq!(close_wait_timeout(), "60");
                assert!(!sysctls.path().exists(), "nothing is left to restore");

                sysctl::set(CLOSE_WAIT, "7200").unwrap();
                raise(&sysctls);
                assert_eq!(close_wait_timeout(), "7200");
            })
            .unwrap();
    }
}
