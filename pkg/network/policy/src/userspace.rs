//! Evaluates policies in user space, for connections that the kernel cannot match to a client: those of the
//! proxy's relays, which accept a pod's connection and open another one from the node's own address, and
//! those of the ingress, whose Pod uses the host's network.
//!
//! A relay checks both directions, the client's egress and the endpoint's ingress, whatever node the endpoint
//! is on. Pods on this node accept the new connection because it comes from their own node. To pods on other
//! nodes, it comes from a reserved address ([`PodCidr::relay`]), which the tables there accept while this
//! Node's conditions say that it has relays or serves Ingresses.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use svcnet_model::connection_policy::{Client, ConnectionPolicy, PolicyDecision};
use svcnet_model::types::PodCidr;
use svcnet_netlink::nft::{Error, Family, Socket};
use svcnet_sync::Mutex;
use tokio::sync::watch;

use crate::drops::{self, Denial, DenialLog, RecentDrops};
use crate::model::{Direction, Protocol};
use crate::shared::{IndexedView, SharedView};
use crate::tiers::{Connection, Listener};
use crate::verdict::{ConnectionEnd, Target};
use crate::view::PodFacts;

/// Evaluates policies for individual connections. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Evaluator(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    view: SharedView,
    /// Whether all initial lists have arrived. Until then, all connections are denied.
    is_listed: AtomicBool,
    /// The source addresses of relays towards pods of other nodes.
    sources: Mutex<Vec<IpAddr>>,
    changes: watch::Sender<u64>,
    denials: DenialLog,
    /// The sockets of this node that the tiers do not apply to.
    exemptions: watch::Sender<BTreeSet<Listener>>,
}

impl Evaluator {
    pub(crate) fn new(view: SharedView) -> Self {
        Self(Arc::new(Inner {
            view,
            is_listed: AtomicBool::new(false),
            sources: Mutex::default(),
            changes: watch::Sender::new(0),
            denials: DenialLog::default(),
            exemptions: watch::Sender::new(BTreeSet::new()),
        }))
    }

    /// The recent denials, by this evaluator or by the tables in the calling thread's network namespace.
    /// Blocks.
    pub fn recent_drops(&self) -> Result<RecentDrops, Error> {
        let mut socket = Socket::open()?;
        let mut sources = vec![self.0.denials.recent(Instant::now())];
        for family in [Family::Ip, Family::Ip6] {
            for direction in Direction::BOTH {
                sources.push(drops::read_set(&mut socket, family, direction)?);
            }
        }

        let view = self.0.view.read();
        let mut recent = RecentDrops::default();
        for denials in &sources {
            recent.extend(denials, &view);
        }
        Ok(recent)
    }

    fn evaluate_in(
        &self,
        view: &IndexedView,
        client: Client<'_>,
        from: ConnectionEnd<'_>,
        endpoint: SocketAddr,
        protocol: Protocol,
    ) -> PolicyDecision {
        let to = view.end_at(endpoint.ip());
        let target = Target {
            protocol: Some(protocol),
            port: endpoint.port(),
        };

        let has_policies = !view.policies.is_empty() || !view.tiers.policies.is_empty();
        if has_policies
            && let Some(denied) = view
                .tiers
                .evaluate(view, Connection::new(from, to, target))
                .denial()
        {
            let denial = Denial {
                client: from.address,
                is_from_ingress: matches!(client, Client::Pod(_)),
                server: endpoint,
                protocol,
                direction: denied.direction,
            };
            self.0.denials.record(denial, Instant::now());
            return PolicyDecision::Denied;
        }

        // From any other address, the endpoint's node would apply the policies of a pod that is unknown here.
        let is_remote = to.pod.is_some_and(|(_, pod)| !pod.local);
        let sources = self.0.sources.lock();
        let from = if is_remote {
            sources
                .iter()
                .find(|source| source.is_ipv6() == endpoint.is_ipv6())
                .copied()
        } else {
            None
        };
        PolicyDecision::Allowed { from }
    }

    pub(crate) fn exemptions(&self) -> watch::Receiver<BTreeSet<Listener>> {
        self.0.exemptions.subscribe()
    }

    pub(crate) fn set_exempt(&self, listener: Listener, is_exempt: bool) {
        self.0.exemptions.send_if_modified(|listeners| {
            if is_exempt {
                listeners.insert(listener)
            } else {
                listeners.remove(&listener)
            }
        });
    }

    pub(crate) fn set_networks(&self, networks: &[PodCidr]) {
        let sources = networks.iter().filter_map(|network| network.relay()).collect();
        *self.0.sources.lock() = sources;
    }

    /// Notifies subscribers of changes to the view, once all lists have arrived.
    pub(crate) fn publish(&self) {
        self.0.is_listed.store(true, Ordering::Release);
        // Avoid 0, which means that the lists are incomplete.
        let version = self.0.view.read().version + 1;
        self.0.changes.send_if_modified(|published| {
            let is_changed = *published != version;
            *published = version;
            is_changed
        });
    }
}

impl ConnectionPolicy for Evaluator {
    fn decide(&self, client: Client<'_>, endpoint: SocketAddr, protocol: Protocol) -> PolicyDecision {
        let view = self.0.view.read();
        if !self.0.is_listed.load(Ordering::Acquire) || view.is_quarantined(endpoint.ip()) {
            return PolicyDecision::Denied;
        }

        let pod = match client {
            Client::Address(address) if view.is_quarantined(address) => return PolicyDecision::Denied,
            Client::Address(address) => {
                return self.evaluate_in(&view, client, view.end_at(address), endpoint, protocol);
            }
            Client::Pod(pod) => pod,
        };

        let address = pod
            .addresses
            .iter()
            .find(|address| address.is_ipv4() == endpoint.is_ipv4())
            .or(pod.addresses.first());
        let facts;
        let known = match view.pods.get_key_value(&pod.key) {
            Some(known) => known,
            None => {
                facts = PodFacts {
                    labels: pod.labels.clone(),
                    ..PodFacts::default()
                };
                (&pod.key, &facts)
            }
        };

        let from = ConnectionEnd {
            address: address.copied().unwrap_or(Ipv4Addr::UNSPECIFIED.into()),
            pod: Some(known),
        };
        self.evaluate_in(&view, client, from, endpoint, protocol)
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.0.changes.subscribe()
    }

    fn set_relay(&self, address: SocketAddr, protocol: Protocol, is_listening: bool) {
        self.set_exempt(Listener { address, protocol }, is_listening);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;
    use svcnet_model::connection_policy::HostNetworkPod;

    use super::*;
    use crate::engine::Engine;
    use crate::model::{ObjectKey, Policy};

    const LOCAL_POD: &str = "10.244.1.2";
    const REMOTE_POD: &str = "10.244.2.2";
    const RELAY: &str = "10.244.1.255";

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn engine() -> Engine {
        let mut engine = Engine::new(&[Family::Ip]);
        engine.set_namespace("default", Some([].into()));
        for (name, address, local) in [("near", LOCAL_POD, true), ("far", REMOTE_POD, false)] {
            let facts = PodFacts {
                labels: [("app".to_string(), name.to_string())].into(),
                addresses: vec![ip(address)],
                local,
                ..PodFacts::default()
            };
            engine.set_pod(&ObjectKey::new("default", name), Some(facts));
        }
        engine
    }

    fn isolate(engine: &mut Engine, app: &str, spec: &serde_json::Value) {
        let mut spec = spec.clone();
        spec["podSelector"] = json!({"matchLabels": {"app": app}});
        let object = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        let (policy, _) = Policy::parse("default", &object).unwrap();
        engine.set_policy(&ObjectKey::new("default", app), Some(policy));
    }

    fn evaluate(evaluator: &Evaluator, client: &str, endpoint: &str) -> PolicyDecision {
        let client = Client::Address(ip(client));
        evaluator.decide(client, SocketAddr::new(ip(endpoint), 80), Protocol::Tcp)
    }

    /// Evaluates a connection from a pod on the host's network.
    fn evaluate_pod(evaluator: &Evaluator, client: &ObjectKey, to: &str) -> PolicyDecision {
        let endpoint = SocketAddr::new(ip(to), 80);
        let client = HostNetworkPod {
            key: client.clone(),
            labels: BTreeMap::new(),
            addresses: vec![ip("192.0.2.1")],
        };
        evaluator.decide(Client::Pod(&client), endpoint, Protocol::Tcp)
    }

    #[test]
    fn both_ends_are_evaluated_and_other_nodes_see_the_relay_address() {
        let mut engine = engine();
        let evaluator = Evaluator::new(engine.shared_view());
        evaluator.set_networks(&["10.244.1.0/24".parse().unwrap()]);
        assert_eq!(
            evaluate(&evaluator, LOCAL_POD, REMOTE_POD),
            PolicyDecision::Denied,
            "nothing is listed yet"
        );

        evaluator.publish();
        let relayed = PolicyDecision::Allowed {
            from: Some(ip(RELAY)),
        };
        let direct = PolicyDecision::Allowed { from: None };
        assert_eq!(evaluate(&evaluator, LOCAL_POD, REMOTE_POD), relayed);
        assert_eq!(
            evaluate(&evaluator, "192.0.2.1", LOCAL_POD),
            direct,
            "pods accept their own node"
        );
        assert_eq!(
            evaluate(&evaluator, LOCAL_POD, "10.244.2.9"),
            direct,
            "not a known pod"
        );

        isolate(
            &mut engine,
            "far",
            &json!({"ingress": [{"from": [{"ipBlock": {"cidr": "10.244.1.2/32"}}]}]}),
        );
        assert_eq!(evaluate(&evaluator, LOCAL_POD, REMOTE_POD), relayed);
        assert_eq!(
            evaluate(&evaluator, "192.0.2.1", REMOTE_POD),
            PolicyDecision::Denied
        );

        isolate(
            &mut engine,
            "near",
            &json!({"policyTypes": ["Egress"], "egress": [{"ports": [{"port": 443}]}]}),
        );
        assert_eq!(
            evaluate(&evaluator, LOCAL_POD, REMOTE_POD),
            PolicyDecision::Denied
        );
        assert_eq!(
            evaluate(&evaluator, LOCAL_POD, LOCAL_POD),
            direct,
            "a pod reaches itself"
        );

        engine.hold(&[ip(LOCAL_POD)]);
        assert_eq!(evaluate(&evaluator, LOCAL_POD, LOCAL_POD), PolicyDecision::Denied);
        engine.release(&[ip(LOCAL_POD)]);
        assert_eq!(evaluate(&evaluator, LOCAL_POD, LOCAL_POD), direct);
    }

    #[test]
    fn a_pod_on_the_network_of_its_node_has_its_labels() {
        let mut engine = engine();
        let evaluator = Evaluator::new(engine.shared_view());
        evaluator.set_networks(&["10.244.1.0/24".parse().unwrap()]);
        evaluator.publish();
        engine.set_namespace("edge", Some([("zone".to_string(), "edge".to_string())].into()));

        let client = ObjectKey::new("edge", "controller");
        let from_edge = json!({
            "ingress": [{
                "from": [{"namespaceSelector": {"matchLabels": {"zone": "edge"}}}],
            }],
        });
        let other = ObjectKey::new("default", "other");

        isolate(&mut engine, "near", &from_edge);
        isolate(&mut engine, "far", &from_edge);
        assert_eq!(
            evaluate_pod(&evaluator, &client, LOCAL_POD),
            PolicyDecision::Allowed { from: None }
        );
        let relayed = PolicyDecision::Allowed {
            from: Some(ip(RELAY)),
        };
        assert_eq!(evaluate_pod(&evaluator, &client, REMOTE_POD), relayed);
        assert_eq!(
            evaluate_pod(&evaluator, &other, LOCAL_POD),
            PolicyDecision::Denied
        );

        isolate(
            &mut engine,
            "near",
            &json!({"ingress": [{"from": [{"ipBlock": {"cidr": "192.0.2.0/24"}}]}]}),
        );
        assert_eq!(
            evaluate_pod(&evaluator, &client, LOCAL_POD),
            PolicyDecision::Allowed { from: None },
            "by its address"
        );

        isolate(&mut engine, "near", &json!({"ingress": []}));
        assert_eq!(
            evaluate_pod(&evaluator, &client, LOCAL_POD),
            PolicyDecision::Denied,
            "also on its own node"
        );
    }

    #[test]
    fn an_address_is_evaluated_for_the_pod_that_has_it_now() {
        let mut engine = engine();
        let evaluator = Evaluator::new(engine.shared_view());
        evaluator.publish();
        isolate(&mut engine, "far", &json!({"ingress": []}));
        assert_eq!(
            evaluate(&evaluator, LOCAL_POD, REMOTE_POD),
            PolicyDecision::Denied
        );

        let facts = PodFacts {
            addresses: vec![ip(REMOTE_POD)],
            ..PodFacts::default()
        };
        engine.set_pod(&ObjectKey::new("default", "successor"), Some(facts));
        engine.set_pod(&ObjectKey::new("default", "far"), None);
        assert!(matches!(
            evaluate(&evaluator, LOCAL_POD, REMOTE_POD),
            PolicyDecision::Allowed { .. }
        ));
    }

    #[test]
    fn changes_are_published_once() {
        let mut engine = engine();
        let evaluator = Evaluator::new(engine.shared_view());
        let mut changes = evaluator.changes();

        evaluator.publish();
        assert!(changes.has_changed().unwrap());
        changes.borrow_and_update();

        evaluator.publish();
        assert!(!changes.has_changed().unwrap(), "nothing is new");

        isolate(&mut engine, "far", &json!({"ingress": []}));
        evaluator.publish();
        assert!(changes.has_changed().unwrap());
    }
}
