//! Records the results of one round of probes.

use std::collections::BTreeMap;
use std::net::IpAddr;

use tokio::time::Instant;

use crate::cause::Cause;
use crate::failures::Failures;
use crate::peer_selection::is_any_unresponsive;
use crate::probes::ProbeError;
use crate::target::ProbeTarget;
use crate::view::View;

pub(crate) type Results = Vec<(ProbeTarget, Result<(), ProbeError>)>;

/// Records `results`. `servers` are the host addresses of the API servers.
///
/// The Service probe crosses the tunnel to a server's node. When that tunnel recovers, the failures that it
/// explained are discarded: in that round, the ping may succeed although the Service probe still fails.
pub(crate) fn record(
    failures: &mut Failures,
    results: Results,
    view: &View,
    servers: &[IpAddr],
    causes: &BTreeMap<ProbeTarget, Cause>,
    now: Instant,
) {
    let has_recovered = results
        .iter()
        .any(|(target, result)| result.is_ok() && is_unresponsive_server(target, view, failures, servers));
    if has_recovered {
        failures
            .retain(|target| !matches!(target, ProbeTarget::Service { .. }) || causes.contains_key(target));
    }

    for (target, result) in results {
        failures.record(target, result, now);
    }
}

/// Whether the target is the node of an API server that did not reply last time.
fn is_unresponsive_server(
    target: &ProbeTarget,
    view: &View,
    failures: &Failures,
    servers: &[IpAddr],
) -> bool {
    let ProbeTarget::Peer { node } = target else {
        return false;
    };

    view.peer(node)
        .and_then(|peer| peer.host)
        .is_some_and(|host| servers.contains(&host) && is_any_unresponsive(view, failures, &[host]))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::view::tests::numbered;

    const SERVER: &str = "n0001";
    const OTHER: &str = "n0002";

    /// Whether the Service's failure is confirmed after each round. Its probe always fails, and each round
    /// lists the peers that do not reply.
    fn service_failures(rounds: &[&[&str]], cause: Option<Cause>) -> Vec<bool> {
        let service = ProbeTarget::Service {
            address: "10.96.0.1:443".parse().unwrap(),
        };
        let mut causes = BTreeMap::new();
        if let Some(cause) = cause {
            causes.insert(service.clone(), cause);
        }
        let view = numbered(3);
        let servers = [IpAddr::from([172, 16, 0, 1])];
        let mut failures = Failures::default();
        let mut now = Instant::now();

        let mut confirmed = Vec::new();
        for unresponsive in rounds {
            let mut results = vec![(service.clone(), Err(ProbeError::Timeout))];
            for node in [SERVER, OTHER] {
                let result = if unresponsive.contains(&node) {
                    Err(ProbeError::Timeout)
                } else {
                    Ok(())
                };
                results.push((ProbeTarget::Peer { node: node.into() }, result));
            }

            now += Duration::from_secs(1);
            record(&mut failures, results, &view, &servers, &causes, now);
            confirmed.push(failures.confirmed(now).any(|(target, _)| *target == service));
        }
        confirmed
    }

    #[test]
    fn service_failures_count_from_the_recovery_of_the_servers_tunnel() {
        let confirmed = service_failures(&[&[SERVER], &[SERVER], &[SERVER], &[], &[], &[]], None);
        assert_eq!(confirmed, [false, false, true, false, false, true]);
    }

    #[test]
    fn service_failures_that_the_server_does_not_explain_keep_counting() {
        let local_cause = Cause::Route {
            link: "cni0".to_string(),
            network: "10.244.1.0/24".parse().unwrap(),
        };
        let cases: [(&[&str], _); 3] = [
            (&[OTHER], None),
            (&[SERVER, OTHER], None),
            (&[SERVER], Some(local_cause)),
        ];
        for (unresponsive, cause) in cases {
            let confirmed = service_failures(&[unresponsive, unresponsive, unresponsive, &[]], cause);
            assert_eq!(confirmed, [false, false, true, true], "{unresponsive:?}");
        }
    }
}
