//! Annotates the Node with the host's addresses that are not in its status, so that no pool assigns them.
//!
//! The cluster's own addresses are excluded: IPVS keeps Service addresses on a separate link, the API's
//! virtual address has a limited lifetime, and announced LoadBalancer addresses are on no link.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, json};
use svcnet_model::read::node;
use svcnet_model::reserved_addresses::{ANNOTATION_HOST_ADDRESSES, NODE_ADDRESSES_MAX};
use svcnet_model::wellknown::OWN_LINKS;
use svcnet_netlink::Rtnl;
use svcnet_netlink::addr::Address;
use svcnet_netlink::monitor::{ChangeKind, Event, Group, Monitor};
use svcnet_runtime::backoff::Backoff;
use svcnet_runtime::{Change, Context, NodePart, Scope, one_node};
use tokio::sync::{mpsc, watch};

use crate::plan::annotation;

/// The link on which svcnet's proxy and kube-proxy put the addresses of Services in IPVS mode.
const IPVS_LINK: &str = "kube-ipvs0";
/// Bounds the rate of dumps and of writes.
const DEBOUNCE: Duration = Duration::from_secs(1);

/// Maintains the annotation `svcnet.io/host-addresses` on this machine's Node.
pub struct HostAddresses {
    context: Context,
    changes: mpsc::Receiver<Change<Node>>,
    cluster_dns: Vec<IpAddr>,
}

/// The addresses that the Node lists.
#[derive(Debug, Clone, PartialEq, Eq)]
struct NodeAddresses {
    in_status: Vec<IpAddr>,
    annotation: String,
}

/// The kernel's state at the last dump.
struct Scan {
    /// The links whose addresses belong to the cluster.
    cluster_links: Vec<u32>,
    /// The addresses of all other links.
    present: BTreeSet<Address>,
    /// The host addresses: the subset of `present` that the node reports.
    own: BTreeSet<IpAddr>,
}

impl HostAddresses {
    /// Subscribes to the Nodes. Every node has the addresses `cluster_dns`.
    pub fn new(context: &Context, cluster_dns: Vec<IpAddr>) -> Self {
        Self {
            context: context.clone(),
            changes: context.informers.subscribe(Scope::default()),
            cluster_dns,
        }
    }

    /// Runs until shutdown. The annotation stays, because the host keeps its addresses.
    pub async fn run(mut self) -> Result<(), Infallible> {
        let shutdown = self.context.shutdown.clone();
        shutdown.run_until_cancelled(self.maintain()).await;
        Ok(())
    }

    async fn maintain(&mut self) {
        let desired = watch::Sender::new(None);
        let observed = watch::Sender::new(None);
        let part = NodePart {
            name: "annotation svcnet.io/host-addresses",
            desired: desired.subscribe(),
            observed: observed.subscribe(),
        };
        let name = &self.context.node_name;

        let watch_node = async {
            while let Some(change) = self.changes.recv().await {
                if let Some(node) = one_node(&change, name) {
                    let observed_addresses = node.map(NodeAddresses::of);
                    if *observed.borrow() != observed_addresses {
                        observed.send_replace(observed_addresses);
                    }
                }
            }
        };
        let watch_host = async {
            let mut backoff = Backoff::default();
            loop {
                let Err(error) = watch_kernel(&self.cluster_dns, &desired).await;
                let what = "cannot read the host's addresses, retrying";
                tokio::time::sleep(backoff.failed_quietly(what, &format!("{error:#}"))).await;
            }
        };
        let write = part.keep(self.context.client.clone(), name, patch);
        tokio::join!(write, watch_node, watch_host);
    }
}

/// Sends the host's addresses whenever they change.
async fn watch_kernel(
    cluster_dns: &[IpAddr],
    desired: &watch::Sender<Option<BTreeSet<IpAddr>>>,
) -> anyhow::Result<Infallible> {
    let mut monitor = Monitor::open(&[Group::Address])?;
    loop {
        let scan = Scan::read(cluster_dns).await?;
        if desired.borrow().as_ref() != Some(&scan.own) {
            desired.send_replace(Some(scan.own.clone()));
        }

        loop {
            let events = monitor.next().await?;
            if events.iter().any(|event| scan.is_outdated_by(event)) {
                break;
            }
        }
        tokio::time::sleep(DEBOUNCE).await;
    }
}

impl Scan {
    async fn read(cluster_dns: &[IpAddr]) -> anyhow::Result<Self> {
        let mut rtnl = Rtnl::shared()?;
        let all = rtnl.addresses(None).await?;
        let permanent = rtnl.stable_addresses().await?;

        // Read the links after the addresses, so that the link of every address is known.
        let mut cluster_links = Vec::new();
        for name in OWN_LINKS.into_iter().chain([IPVS_LINK]) {
            if let Some(link) = rtnl.link(name).await? {
                cluster_links.push(link.index);
            }
        }

        let present = all
            .into_iter()
            .filter(|address| is_relevant(address, &cluster_links));
        let own = permanent
            .iter()
            .filter(|address| is_relevant(address, &cluster_links))
            .map(|address| address.net.addr())
            .filter(|address| !cluster_dns.contains(address));

        Ok(Self {
            present: present.collect(),
            own: own.collect(),
            cluster_links,
        })
    }

    /// Renewed leases, and the changes that come with each pod and Service, need no new dump.
    fn is_outdated_by(&self, event: &Event) -> bool {
        match event {
            Event::Address(ChangeKind::Set, address) => {
                is_relevant(address, &self.cluster_links) && !self.present.contains(address)
            }
            Event::Address(ChangeKind::Deleted, address) => is_relevant(address, &self.cluster_links),
            _ => *event == Event::Lost,
        }
    }
}

fn is_relevant(address: &Address, cluster_links: &[u32]) -> bool {
    let ip = address.net.addr();
    let is_link_local = matches!(ip, IpAddr::V6(v6) if v6.is_unicast_link_local());
    !ip.is_loopback() && !is_link_local && !cluster_links.contains(&address.link)
}

impl NodeAddresses {
    fn of(node: &Node) -> Self {
        Self {
            in_status: node::addresses(node).collect(),
            annotation: annotation(node, ANNOTATION_HOST_ADDRESSES)
                .unwrap_or_default()
                .to_string(),
        }
    }
}

fn patch(own: &BTreeSet<IpAddr>, observed_addresses: &NodeAddresses) -> Option<Value> {
    let others: Vec<String> = own
        .iter()
        .filter(|address| !observed_addresses.in_status.contains(address))
        .take(NODE_ADDRESSES_MAX)
        .map(ToString::to_string)
        .collect();
    let text = others.join(",");
    if text == observed_addresses.annotation {
        return None;
    }

    let value = if text.is_empty() { None } else { Some(text) };
    Some(json!({"metadata": {"annotations": {ANNOTATION_HOST_ADDRESSES: value}}}))
}

#[cfg(test)]
mod tests {
    use svcnet_model::wellknown::BRIDGE_NAME;
    use svcnet_netlink::netns::OwnedNetNs;

    use super::*;

    fn addresses(texts: &[&str]) -> BTreeSet<IpAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    fn link_address(rtnl: &mut Rtnl, link: &str, net: &str) -> Address {
        Address {
            link: rtnl.link(link).unwrap().unwrap().index,
            net: net.parse().unwrap(),
        }
    }

    async fn expect_addresses(receiver: &mut watch::Receiver<Option<BTreeSet<IpAddr>>>, texts: &[&str]) {
        let changed = tokio::time::timeout(Duration::from_secs(60), receiver.changed());
        changed.await.unwrap().unwrap();
        assert_eq!(*receiver.borrow_and_update(), Some(addresses(texts)));
    }

    #[test]
    fn the_hosts_addresses_are_followed_and_those_of_the_cluster_are_left_out() {
        let netns = OwnedNetNs::unique("svcnet-addresses").unwrap();
        let mut rtnl = Rtnl::open_in(&netns).unwrap();
        rtnl.set_loopback_up().unwrap();
        for link in ["eth0", IPVS_LINK, BRIDGE_NAME] {
            rtnl.add_bridge(link, None, None).unwrap();
        }

        for (link, net) in [
            ("eth0", "172.30.0.11/24"),
            ("eth0", "172.30.0.21/24"),
            ("eth0", "fd30::11/64"),
            ("eth0", "fe80::11/64"),
            ("lo", "10.96.0.10/32"),
            (IPVS_LINK, "172.30.0.240/32"),
            (BRIDGE_NAME, "10.244.0.1/24"),
        ] {
            let address = link_address(&mut rtnl, link, net);
            rtnl.replace_address(address).unwrap();
        }

        for net in ["172.30.0.10/32", "fd30::10/128"] {
            let virtual_address = link_address(&mut rtnl, "eth0", net);
            rtnl.lease_address(virtual_address, 600).unwrap();
        }

        let cluster_dns = [IpAddr::from([10, 96, 0, 10])];
        let desired = watch::Sender::new(None);
        let mut receiver = desired.subscribe();
        let steps = async {
            expect_addresses(&mut receiver, &["172.30.0.11", "172.30.0.21", "fd30::11"]).await;

            let added = link_address(&mut rtnl, "lo", "192.0.2.1/32");
            rtnl.replace_address(added).unwrap();
            expect_addresses(
                &mut receiver,
                &["172.30.0.11", "172.30.0.21", "192.0.2.1", "fd30::11"],
            )
            .await;

            rtnl.delete_address(added).unwrap();
            expect_addresses(&mut receiver, &["172.30.0.11", "172.30.0.21", "fd30::11"]).await;
        };
        let both = async {
            tokio::select! {
                failed = watch_kernel(&cluster_dns, &desired) => panic!("{failed:?}"),
                () = steps => {}
            }
        };
        netns
            .run(|| {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
                runtime.unwrap().block_on(both);
            })
            .unwrap();
    }

    #[test]
    fn the_annotation_has_only_what_the_status_lacks() {
        let mut observed_addresses = NodeAddresses {
            in_status: vec![IpAddr::from([172, 30, 0, 11])],
            annotation: String::new(),
        };
        let one = addresses(&["172.30.0.11"]);
        let three = addresses(&["172.30.0.11", "172.30.0.21", "fd30::11"]);
        assert_eq!(patch(&one, &observed_addresses), None);
        assert_eq!(
            patch(&three, &observed_addresses).unwrap()["metadata"]["annotations"],
            json!({ANNOTATION_HOST_ADDRESSES: "172.30.0.21,fd30::11"})
        );

        observed_addresses.annotation = "172.30.0.21,fd30::11".to_string();
        assert_eq!(patch(&three, &observed_addresses), None);
        assert_eq!(
            patch(&one, &observed_addresses).unwrap()["metadata"]["annotations"],
            json!({ANNOTATION_HOST_ADDRESSES: null})
        );
    }
}
