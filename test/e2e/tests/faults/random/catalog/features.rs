//! Faults that only some kinds of targets can have: in names, certificates, and the addresses of nodes.

use std::net::Ipv4Addr;

use rand::RngExt as _;
use serde_json::json;

use super::{FaultGenerator, names};
use crate::faults::random::connection::{Source, Target};
use crate::faults::random::fault::{Action, Class, Fault, Impact, Subject};
use crate::faults::random::world::{
    API_ADDRESS, FIXTURE_POOL, GATEWAY_HOSTS, GATEWAY_SECRET, Lan, NODES, Node, Site, dns_entries,
};

/// The port of the fixture's ACME CA.
const ACME_PORT: u16 = 14000;
/// A ClusterIP that no Service has.
const ABSENT_CLUSTER_IP: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 77);

/// Copies a Secret, if it exists.
fn copy_secret(from: &str, to: &str) -> Action {
    let filter = format!(r#".metadata |= {{name: "{to}", labels, annotations}}"#);
    let script = format!(
        r#"copy=$(kubectl get secret {from} --ignore-not-found -o json | jq '{filter}')
        [ -z "$copy" ] || printf %s "$copy" | kubectl apply --server-side --force-conflicts -f -"#
    );
    Action::shell(&NODES[0].name(), script)
}

impl FaultGenerator<'_> {
    /// `None` if the target uses no such feature.
    pub(super) fn feature(&mut self) -> Option<Fault> {
        let service = self.connection.service;
        // Otherwise the fault is in what the target has in common with simpler ones.
        let is_specific = self.random.random_bool(0.75);
        Some(match self.connection.target {
            Target::Ingress(Site::Published(lan)) if is_specific => self.lan_name(lan),
            Target::Ingress(site @ Site::Secure) if is_specific => {
                self.certificate(&service.site_name(site), &service.host(site), Impact::Broken)
            }
            Target::Ingress(Site::Issued) if is_specific => self.failing_order(),
            Target::Ingress(site) => self.ingress(site),
            // A listener serves a certificate for another name, which a tunnel or CDN in front may accept.
            Target::SecureGateway if is_specific => {
                self.certificate(GATEWAY_SECRET, GATEWAY_HOSTS, Impact::Reported("other.test"))
            }
            Target::Gateway | Target::SecureGateway => self.route_object(),
            Target::LanName(lan) => self.lan_name(lan),
            Target::Alias | Target::Record => self.dns_entry(),
            Target::Routed => {
                Self::without_advertisement("BGPAdvertisement", FIXTURE_POOL, "lived-in-routed")
            }
            Target::Api | Target::ApiAddress if !is_specific && self.connection.source == Source::Client => {
                Self::device_with_api_address()
            }
            // The agents keep their connections.
            Target::Api => {
                self.closed_port(NODES[0], "iifname != lo tcp dport 6443 ip saddr != 172.30.0.0/27")
            }
            Target::NodeAddress(_) | Target::SecondAddress(_) | Target::ApiAddress => self.reserved_port()?,
            _ => return None,
        })
    }

    fn dns_entry(&mut self) -> Fault {
        let service = self.connection.service;
        let (entry, word) = match self.connection.target {
            // The last valid entries stay in effect.
            _ if self.random.random_bool(0.25) => ("hosts {".to_string(), "DnsEntriesInvalid".to_string()),
            Target::Record => (
                service.hosts_entry(ABSENT_CLUSTER_IP),
                ABSENT_CLUSTER_IP.to_string(),
            ),
            _ => (
                format!("rewrite name {} shpo.default.svc.cluster.local", service.alias()),
                "shpo".to_string(),
            ),
        };
        let pointer = format!("/data/{}.override", service.name());
        Self::edit(
            Class::DnsEntry,
            &dns_entries(),
            &pointer,
            json!(entry),
            &[&[&word]],
            Impact::Partial,
        )
    }

    fn lan_name(&mut self, lan: Lan) -> Fault {
        match (self.random.random_range(0..5), lan) {
            (0, _) => self.misspelled_name(),
            (1, _) => self.taken_name(),
            (2, Lan::Zone) => Self::without_advertisement("L2Advertisement", FIXTURE_POOL, FIXTURE_POOL),
            _ => {
                let node = self.pick(&NODES);
                let port = if lan == Lan::Mdns { 5353 } else { 10053 };
                let link = self.pick(&["", "iifname eth0", "ip saddr 172.30.0.100"]);
                self.closed_port(node, &format!("{link} udp dport {port}"))
            }
        }
    }

    fn misspelled_name(&self) -> Fault {
        let service = self.connection.service;
        let wrong = format!("x{}", self.connection.host());
        let words: &[&[&str]] = &[&["NameNotResolved"], &["IngressUnknownHost"]];
        if let Target::Ingress(site) = self.connection.target {
            return Self::edit(
                Class::Ingress,
                &service.ingress(site),
                "/spec/rules/0/host",
                json!(wrong),
                words,
                Impact::Partial,
            );
        }

        let annotations = json!({"svcnet.io/hostname": wrong});
        Self::edit(
            Class::Service,
            &service.manifest(),
            "/metadata/annotations",
            annotations,
            words,
            Impact::Partial,
        )
    }

    /// A Service of another namespace, which has no endpoints, claims the name while it is free.
    fn taken_name(&self) -> Fault {
        let rival = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {
                "name": "rival",
                "namespace": "kube-system",
                "annotations": {"svcnet.io/hostname": self.connection.host()},
            },
            "spec": {"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "ports": [{"port": 80}]},
        });

        let release = self.misspelled_name();
        let claim = vec![
            Action::Apply(rival.to_string()),
            Action::AwaitClaim {
                name: self.connection.host(),
                namespace: "kube-system",
            },
        ];

        let mut causes = names(&[&["rival"], &["NameTaken"]]);
        if self.connection.lan() == Some(Lan::Mdns) {
            // No node announces the rival's address, so none answers for the name.
            causes.extend(names(&[&["NameNotResolved"]]));
        }

        Fault {
            class: Class::Name,
            subject: release.subject,
            inject: [release.inject, claim, release.revert].concat(),
            revert: vec![Action::Delete("service rival -n kube-system".to_string())],
            names: causes,
            impact: Impact::Broken,
        }
    }

    fn closed_port(&self, node: Node, matches: &str) -> Fault {
        let table = format!("guard{}", self.index);
        let scripts = [
            format!(
                "nft 'table ip {table} {{ \
                 chain c {{ type filter hook input priority 0; {matches} drop; }}; }}'"
            ),
            format!("nft delete table ip {table}"),
        ];
        Self::on_host(Class::Nftables, node, &table, scripts, &[&table])
    }

    fn certificate(&mut self, secret: &str, host: &str, impact_of_other_name: Impact) -> Fault {
        let authority = &self.fixture.authority;
        let (inject, cause, impact) = match self.random.random_range(0..3) {
            0 => (
                Action::Delete(format!("secret {secret}")),
                "DefaultCertificate",
                Impact::Broken,
            ),
            1 => (
                Action::Apply(authority.secret(secret, "other.test").to_string()),
                "other.test",
                impact_of_other_name,
            ),
            _ => (
                Action::Apply(authority.expired_secret(secret, host).to_string()),
                "CertificateExpired",
                Impact::Broken,
            ),
        };
        Fault {
            class: Class::Certificate,
            subject: Subject::Any(Class::Certificate),
            inject: vec![inject],
            revert: vec![Action::Apply(authority.secret(secret, host).to_string())],
            names: names(&[&[cause], &["Secret", secret]]),
            impact,
        }
    }

    /// The certificate is lost while the CA is unreachable. It is restored from a copy, because svcnet orders
    /// only five for the same host.
    fn failing_order(&self) -> Fault {
        let secret = self.connection.service.site_name(Site::Issued);
        let rule = format!("tcp dport {ACME_PORT} reject with tcp reset");
        let scripts = [
            format!("nft 'table ip acme {{ chain c {{ type filter hook output priority 0; {rule}; }}; }}'"),
            "nft delete table ip acme".to_string(),
        ];

        let mut fault = Self::on_host(Class::Order, NODES[0], "", scripts, &[]);
        let saved = format!("{secret}-saved");
        fault.inject.push(copy_secret(&secret, &saved));
        fault.revert.insert(0, copy_secret(&saved, &secret));
        fault
            .inject
            .push(Action::Delete(format!("secret {secret} --ignore-not-found")));
        fault.names = names(&[&["DefaultCertificate"]]);
        fault.impact = Impact::Broken;
        fault
    }

    /// A host process has used the Service's port.
    fn reserved_port(&self) -> Option<Fault> {
        let node = self.connection.entry()?;
        let port = self.connection.service.node_address_port();
        Some(Fault {
            class: Class::Port,
            // A stopped agent would not notice the program.
            subject: Subject::Any(Class::Agent),
            inject: vec![Action::Reserve(node, port)],
            revert: vec![Action::Release(node, port)],
            names: names(&[&["PortUnavailable", &node.name()]]),
            impact: Impact::Partial,
        })
    }

    /// The lab's switch simulates another device with the same address.
    fn device_with_api_address() -> Fault {
        let add = Action::shell("lan", format!("ip address add {API_ADDRESS}/24 dev lan"));
        let delete = Action::shell("lan", format!("ip address delete {API_ADDRESS}/24 dev lan"));
        Fault {
            class: Class::Device,
            subject: Subject::Any(Class::Device),
            inject: vec![add],
            revert: vec![delete],
            names: names(&[&["ApiAddressUnavailable"], &["ForeignNeighbour"]]),
            impact: Impact::Partial,
        }
    }
}
