//! Assigns this node's ports to Services. Pure.

use std::collections::{BTreeMap, BTreeSet};

use svcnet_api::node_addresses::{Grant, Grants, Port};
use svcnet_sort::CompactSort as _;

/// The limits on ports and on Services keep the annotation within the API's limit of 256 kB.
const PORTS_MAX: usize = 4096;
const SERVICES_MAX: usize = 400;

/// A Service that uses the nodes' addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Request {
    /// Seconds since the epoch.
    pub(super) created: i64,
    pub(super) ports: BTreeSet<Port>,
    /// `externalTrafficPolicy: Local`.
    pub(super) is_local: bool,
}

/// A user of a port that has precedence over LoadBalancer Services.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct User {
    pub(super) name: String,
    /// Whether it is a socket of svcnet. On a port that is already granted, that is the userspace proxy.
    pub(super) is_own: bool,
}

/// A Service keeps the ports that it has. Free ones go to the oldest Service that can get all that it needs.
pub(super) fn plan(
    mut requests: Vec<(String, &Request)>,
    before: &Grants,
    users: &BTreeMap<Port, User>,
    has_local_endpoint: impl Fn(&str) -> bool,
) -> Grants {
    requests.compact_sort_by_key(|(name, request)| (!before.contains_key(name), request.created));
    requests.truncate(SERVICES_MAX);
    requests.compact_sort_by_key(|(_, request)| request.created);

    let mut holders: BTreeMap<Port, &str> = BTreeMap::new();
    for (name, request) in &requests {
        let held = before
            .get(name)
            .into_iter()
            .flat_map(|grant| grant.ports.intersection(&request.ports));
        for port in held.filter(|port| users.get(port).is_none_or(|user| user.is_own)) {
            holders.entry(*port).or_insert(name);
        }
    }

    let mut grants = Grants::new();
    for (name, request) in &requests {
        let (mut ports, missing): (BTreeSet<Port>, BTreeSet<Port>) = request
            .ports
            .iter()
            .partition(|port| holders.get(port) == Some(&name.as_str()));
        let conflict = missing
            .iter()
            .find_map(|port| match (holders.get(port), users.get(port)) {
                (Some(service), _) => Some(format!("port {port} is used by the Service {service}")),
                (None, user) => Some(format!("port {port} is used by {}", user?.name)),
            });
        let exceeds = || {
            (holders.len() + missing.len() > PORTS_MAX)
                .then(|| format!("a node forwards at most {PORTS_MAX} ports"))
        };

        let mut refusal = conflict.or_else(exceeds);
        if refusal.is_none() {
            holders.extend(missing.iter().map(|port| (*port, name.as_str())));
            ports.extend(missing);
            let lacks_endpoint = request.is_local && !has_local_endpoint(name);
            refusal = lacks_endpoint
                .then(|| "externalTrafficPolicy is Local, and the node has no ready endpoint".to_string());
        }
        grants.insert(name.clone(), Grant::new(ports, refusal));
    }
    grants
}

#[cfg(test)]
mod tests {
    use svcnet_api::types::Protocol;

    use super::*;

    fn request(created: i64, ports: &[u16]) -> Request {
        Request {
            created,
            ports: ports.iter().map(|port| Port(*port, Protocol::Tcp)).collect(),
            is_local: false,
        }
    }

    fn planned(requests: &[(&str, Request)], before: &Grants, users: &[(u16, bool)]) -> Grants {
        let user = |&(port, is_own): &(u16, bool)| {
            (
                Port(port, Protocol::Tcp),
                User {
                    name: "sshd".into(),
                    is_own,
                },
            )
        };
        let users = users.iter().map(user).collect();
        let requests = || {
            requests
                .iter()
                .map(|(name, request)| (name.to_string(), request))
                .collect()
        };
        let grants = plan(requests(), before, &users, |_| false);
        assert_eq!(
            plan(requests(), &grants, &users, |_| false),
            grants,
            "a fixed point"
        );
        grants
    }

    fn text(grants: &Grants) -> String {
        serde_json::to_string(grants).unwrap().replace('"', "")
    }

    #[test]
    fn a_port_stays_with_its_service_even_if_an_older_one_wants_it() {
        let first = planned(
            &[("new", request(2, &[80])), ("old", request(1, &[81]))],
            &Grants::new(),
            &[],
        );
        let second = planned(
            &[("new", request(2, &[80])), ("old", request(1, &[80, 81, 82]))],
            &first,
            &[],
        );
        assert_eq!(
            text(&second),
            "{new:{ports:[80/TCP]},old:{ports:[81/TCP],refusal:port 80/TCP is used by the Service new}}"
        );
        let third = planned(&[("old", request(1, &[80, 81, 82]))], &second, &[]);
        assert_eq!(text(&third), "{old:{ports:[80/TCP,81/TCP,82/TCP]}}");
    }

    #[test]
    fn programs_keep_their_ports_and_get_them_back() {
        let requests = [("a", request(1, &[22]))];
        let refused = "{a:{refusal:port 22/TCP is used by sshd}}";
        let granted = planned(&requests, &Grants::new(), &[]);
        assert_eq!(text(&planned(&requests, &granted, &[(22, false)])), refused);
        assert_eq!(text(&planned(&requests, &Grants::new(), &[(22, true)])), refused);
        assert_eq!(planned(&requests, &granted, &[(22, true)]), granted);
    }

    #[test]
    fn the_annotation_is_bounded() {
        let many: Vec<u16> = (1..=u16::MAX).collect();
        let grants = planned(&[("a", request(1, &many))], &Grants::new(), &[]);
        assert_eq!(text(&grants), "{a:{refusal:a node forwards at most 4096 ports}}");
    }
}
