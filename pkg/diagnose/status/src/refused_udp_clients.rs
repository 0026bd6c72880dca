//! UDP clients that the relays of userspace mode could not serve.

use svcnet_proxy::Mode;

const REFUSED: &str = "svcnet_proxy_udp_clients_refused_total";

/// A note if the limit of open files has kept clients from being served since the agent started.
pub(crate) fn read(metrics: &dyn Fn() -> String, mode: Mode) -> Option<String> {
    if mode != Mode::Userspace {
        return None;
    }
    note(&metrics())
}

fn note(metrics: &str) -> Option<String> {
    let refused = metrics
        .lines()
        .find_map(|line| line.strip_prefix(REFUSED)?.trim().parse::<u64>().ok())?;
    if refused == 0 {
        return None;
    }

    Some(format!(
        "{refused} UDP clients got no response since the agent started, because it reached its open \
         file limit: use nftables mode (--proxy-mode), or raise LimitNOFILE in its unit"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metrics(number: u64) -> String {
        format!("# TYPE {REFUSED} counter\n{REFUSED} {number}\n\nsvcnet_other 9\n")
    }

    #[test]
    fn refused_clients_are_counted() {
        assert_eq!(note(&metrics(0)), None);
        assert_eq!(note("svcnet_other 9\n"), None);
        assert!(
            note(&metrics(3))
                .unwrap()
                .starts_with("3 UDP clients got no response")
        );
    }
}
