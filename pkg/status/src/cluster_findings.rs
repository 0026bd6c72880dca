//! Nodes, Services and LoadBalancer addresses with a problem, as the objects of the API show them.

use std::collections::HashSet;
use std::fmt;

use k8s_openapi::api::core::v1::{Node, Service};
use serde::Serialize;
use svcnet_api::metallb::refusal;
use svcnet_api::read::{node, service};
use svcnet_api::types::ObjectKey;
use svcnet_api::wellknown::{ANNOTATION_ROLES, CONDITION_POD_NETWORK, NAMESPACE_SYSTEM};
use svcnet_controller::MissingAddress;
use svcnet_text::table;
use svcnet_why::gather::Objects;
use svcnet_why::{Reason, findings};

use crate::cluster_view::ClusterView;
use crate::load_balancers::{self, LoadBalancerFindings};
use crate::problems::{Problem, ProblemKind};
use crate::split_claims::{self, SplitClaim};
use crate::{count, replaced_programs};

/// Also the JSON of `svcnet status -o json`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ClusterFindings {
    nodes: Vec<NodeState>,
    /// Nodes whose host has another one now.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    former_nodes: Vec<String>,
    services: ServiceFindings,
    load_balancer: LoadBalancerFindings,
    /// Ingresses and Gateways whose certificate is missing or invalid.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    certificate_problems: Vec<String>,
    /// Claims that have a directory on more than one node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    split_claims: Vec<SplitClaim>,
    /// From the nodes' agents and conditions.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    node_problems: Vec<Problem>,
    /// The node whose faults the text has already named.
    #[serde(skip)]
    shown_above: Option<String>,
    /// Nodes that joined with the server's own token.
    #[serde(skip)]
    with_server_token: Vec<String>,
    /// Who does which work on nodes with a kubelet.
    #[serde(skip)]
    programs: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct NodeState {
    name: String,
    ready: bool,
    state: String,
    address: String,
    pod_cidr: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ServiceFindings {
    total: usize,
    problems: Vec<ServiceProblem>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    without_effect: Vec<String>,
    /// Services that may lead to the wrong port of their pods.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    undeclared_ports: Vec<String>,
}

/// Why a Service does not work.
#[derive(Debug, Clone, Serialize)]
struct ServiceProblem {
    service: String,
    reason: String,
}

impl ClusterFindings {
    pub(crate) fn of(view: &ClusterView) -> Self {
        let Objects {
            cluster, balancing, ..
        } = &view.objects;
        let nodes = &cluster.nodes;
        let sentences =
            |reasons: Vec<Reason>| -> Vec<String> { reasons.iter().map(Reason::sentence).collect() };
        let without_effect = cluster.services.iter();
        let without_effect = without_effect.flat_map(|service| findings::without_effect(service));
        Self {
            nodes: nodes.iter().map(NodeState::of).collect(),
            former_nodes: sentences(findings::former_nodes(nodes)),
            services: ServiceFindings {
                total: cluster.services.len(),
                problems: view.service_problems(),
                without_effect: sentences(without_effect.collect()),
                undeclared_ports: sentences(findings::undeclared_ports(cluster)),
            },
            load_balancer: load_balancers::findings(balancing, cluster),
            certificate_problems: view.certificate_problems.clone(),
            split_claims: split_claims::find(cluster, &view.volumes, &view.claim_directories),
            node_problems: view.node_problems(),
            shown_above: view.shown_above.clone(),
            with_server_token: view.with_server_token.clone(),
            programs: replaced_programs::table_of(nodes, &cluster.pods),
        }
    }

    pub(crate) fn is_healthy(&self) -> bool {
        self.nodes.iter().all(|node| node.ready)
            && !self.node_problems.iter().any(|problem| problem.fault)
            && self.services.problems.is_empty()
            && !self.load_balancer.has_fault
            && self.certificate_problems.is_empty()
            && self.split_claims.is_empty()
    }

    /// Faults come before notes.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let lines = |kind, lines: &[String], fault| -> Vec<Problem> {
            lines
                .iter()
                .map(|line| Problem::new(kind, "", line, fault))
                .collect()
        };
        let not_ready = self.nodes.iter().filter(|node| !node.ready);
        let mut all: Vec<Problem> = not_ready
            .map(|node| Problem::of_node(&node.name, &node.state, true))
            .collect();
        all.extend(self.node_problems.iter().cloned());
        all.extend(lines(ProblemKind::Node, &self.former_nodes, false));
        all.extend(
            self.services
                .problems
                .iter()
                .map(|ServiceProblem { service, reason }| {
                    Problem::new(ProblemKind::Service, service, format!("{service} {reason}"), true)
                }),
        );
        all.extend(self.load_balancer.problems());
        all.extend(self.split_claims.iter().flat_map(SplitClaim::problems));
        all.extend(lines(ProblemKind::Certificate, &self.certificate_problems, true));
        all.extend(lines(
            ProblemKind::Setting,
            &self.services.undeclared_ports,
            false,
        ));
        all.extend(lines(ProblemKind::Setting, &self.services.without_effect, false));
        all.sort_by_key(|problem| !problem.fault);
        all
    }
}

impl fmt::Display for ClusterFindings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rows = vec![["NODE", "STATE", "ADDRESS", "PODS"].map(str::to_string)];
        rows.extend(self.nodes.iter().map(|node| {
            let NodeState {
                name,
                state,
                address,
                pod_cidr,
                ..
            } = node;
            [name, state, address, pod_cidr].map(String::clone)
        }));
        write!(f, "\n{}", table(&rows))?;
        let is_shown =
            |problem: &Problem| problem.fault && self.shown_above.as_ref() == Some(&problem.object);
        let problems = self.node_problems.iter().filter(|problem| !is_shown(problem));
        for line in problems.map(|problem| &problem.text).chain(&self.former_nodes) {
            writeln!(f, "  {line}")?;
        }
        if !self.with_server_token.is_empty() {
            writeln!(
                f,
                "  Note: joined with the server's own token, which admits any node: {}. Remove it from their settings, then\n  \
                 replace it with `svcnet token revoke server`; the nodes stay members",
                self.with_server_token.join(", ")
            )?;
        }
        f.write_str(&self.programs)?;
        let ServiceFindings {
            total,
            problems,
            without_effect,
            undeclared_ports,
        } = &self.services;
        writeln!(
            f,
            "\n{}, {} with a problem",
            count(*total, "Service"),
            problems.len()
        )?;
        for problem in problems {
            writeln!(f, "  {} {}", problem.service, problem.reason)?;
        }
        write!(f, "{}", self.load_balancer)?;
        let split_claims = self.split_claims.iter().flat_map(SplitClaim::problems);
        let split_claims = split_claims.map(|problem| problem.text).collect();
        let parts = [
            ("Volume claims with data on several nodes:", &split_claims),
            (
                "Certificates that are missing or invalid:",
                &self.certificate_problems,
            ),
            ("Ports that no container declares:", undeclared_ports),
            ("Settings without effect:", without_effect),
        ];
        for (title, lines) in parts.into_iter().filter(|(_, lines)| !lines.is_empty()) {
            writeln!(f, "\n{title}")?;
            lines.iter().try_for_each(|line| writeln!(f, "  {line}"))?;
        }
        Ok(())
    }
}

impl NodeState {
    fn of(node: &Node) -> Self {
        let state = match node::ready(node) {
            Some(condition) if condition.status == "True" => "Ready".to_string(),
            Some(condition) => format!("NotReady ({})", condition.reason.as_deref().unwrap_or("unknown")),
            None => "NotReady (no status)".to_string(),
        };
        let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_string());
        Self {
            name: node.metadata.name.clone().unwrap_or_default(),
            ready: state == "Ready",
            state,
            address: or_dash(node::internal_ips(node).next().map(|address| address.to_string())),
            pod_cidr: or_dash(node::pod_cidrs(node).first().map(ToString::to_string)),
        }
    }
}

impl ClusterView {
    /// What agents report, and what the conditions of nodes add about their pod network and their proxy's mode.
    fn node_problems(&self) -> Vec<Problem> {
        let nodes = &self.objects.cluster.nodes;
        let reported = |name: &str| {
            self.agent_problems
                .iter()
                .any(|problem| problem.fault && problem.object == name)
        };
        let networks = nodes.iter().filter(|node| node.metadata.name != self.shown_above);
        let networks = networks.filter_map(|node| {
            let (name, message) = condition(node, CONDITION_POD_NETWORK, |status| status == "False")?;
            (!reported(name)).then(|| Problem::of_node(name, message, false))
        });
        // Another mode than requested still works, so it does not count as a failure.
        let modes = nodes.iter().filter_map(|node| {
            let (name, message) = condition(node, svcnet_proxy::CONDITION, |status| status != "True")?;
            Some(Problem::of_node(name, &format!("proxy mode: {message}"), false))
        });
        networks
            .chain(self.agent_problems.iter().cloned())
            .chain(modes)
            .collect()
    }

    fn service_problems(&self) -> Vec<ServiceProblem> {
        let Objects {
            cluster, balancing, ..
        } = &self.objects;
        let services = || cluster.services.iter().map(AsRef::as_ref);
        let missing = balancing.missing_addresses(&cluster.nodes, services());
        let without_endpoints = cluster.without_endpoints().into_iter();
        let without_endpoints = without_endpoints.map(|service| ObjectKey::of(&service.metadata));
        let without_endpoints: HashSet<ObjectKey> = without_endpoints.collect();
        services()
            .filter_map(|service| {
                let key = ObjectKey::of(&service.metadata);
                let is_served = !without_endpoints.contains(&key);
                let reason = self.service_problem(service, &key, is_served, &missing)?;
                Some(ServiceProblem {
                    service: key.to_string(),
                    reason,
                })
            })
            .collect()
    }

    fn service_problem(
        &self,
        service: &Service,
        key: &ObjectKey,
        has_endpoint: bool,
        missing: &[MissingAddress],
    ) -> Option<String> {
        let Objects {
            cluster,
            balancing,
            pods_refused,
        } = &self.objects;
        let is_dns = service::cluster_ips(service).any(|ip| self.dns.contains(&ip));
        if service::external_name(service).is_some() || is_dns {
            return None;
        }
        let has_address = !service::load_balancer_ingress(service).is_empty();
        if service::is_load_balancer(service) && !has_address {
            let shown = key.to_string();
            let missing = missing.iter().find(|missing| missing.service == shown);
            return Some(match (missing, refusal(service)) {
                (Some(missing), _) => missing.to_string(),
                (None, Some(why)) => format!("has no LoadBalancer address: {why}"),
                (None, None) => "has no LoadBalancer address yet".to_string(),
            });
        }
        let is_of_coredns = *key == ObjectKey::new(NAMESPACE_SYSTEM, "kube-dns");
        let is_answered = is_of_coredns && cluster.nodes.iter().any(answers_dns);
        if !has_endpoint && !is_answered {
            return Some(match pods_refused {
                None => findings::no_endpoints(cluster, service).sentence(),
                Some(_) => "has no ready endpoint: connections to it are refused".to_string(),
            });
        }
        let announcer = balancing.announcers.get(key)?;
        let node = cluster.node(announcer).filter(|node| !is_ready(node))?;
        let node = node.metadata.name.as_deref()?;
        Some(format!(
            "is announced by {node}, which is not ready: clients outside the cluster may get no answer. Repair {node}, or \
             add a ready node that its L2Advertisements select"
        ))
    }
}

/// Whether svcnet's DNS server runs on a node: it answers at the address of the Service, which has no endpoints then. Older
/// releases only name the roles where a kubelet runs.
fn answers_dns(node: &Node) -> bool {
    let annotations = node.metadata.annotations.as_ref();
    let roles = annotations.and_then(|all| all.get(ANNOTATION_ROLES));
    match roles {
        Some(roles) => roles.split(',').any(|role| role == "dns"),
        None => node::system_info(node).is_some() && !node::has_kubelet(node),
    }
}

/// The node's name and the message of its condition `type_`, if the status of that `fits`.
fn condition<'a>(node: &'a Node, type_: &str, fits: fn(&str) -> bool) -> Option<(&'a str, &'a str)> {
    let found = node::condition(node, type_).filter(|condition| fits(&condition.status))?;
    Some((
        node.metadata.name.as_deref().unwrap_or_default(),
        found.message.as_deref().unwrap_or_default(),
    ))
}

fn is_ready(node: &Node) -> bool {
    NodeState::of(node).ready && condition(node, CONDITION_POD_NETWORK, |status| status == "False").is_none()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde::de::DeserializeOwned;
    use serde_json::{Value, json};
    use svcnet_api::wellknown::LABEL_SERVICE_NAME;
    use svcnet_why::Cluster;
    use svcnet_why::gather::balancing::Balancing;

    use super::*;

    fn object<T: DeserializeOwned>(value: Value) -> T {
        serde_json::from_value(value).unwrap()
    }

    fn service(name: &str, spec: Value) -> Service {
        object(json!({ "metadata": { "namespace": "default", "name": name }, "spec": spec }))
    }

    #[test]
    fn problems_of_nodes_and_services_are_found() {
        let nodes = vec![
            object(json!({
                "metadata": { "name": "n1" },
                "spec": { "podCIDR": "10.244.0.0/24" },
                "status": {
                    "addresses": [{ "type": "InternalIP", "address": "192.0.2.11" }],
                    "conditions": [
                        { "type": "Ready", "status": "True" },
                        { "type": CONDITION_POD_NETWORK, "status": "False", "message": "no packets pass" },
                    ],
                },
            })),
            object(json!({
                "metadata": { "name": "n2" },
                "status": { "conditions": [{ "type": "Ready", "status": "False", "reason": "Lost" }] },
            })),
        ];
        let selector = json!({ "app": "web" });
        let services = vec![
            service("web", json!({ "clusterIP": "10.96.0.5", "selector": selector })),
            service("idle", json!({ "clusterIP": "10.96.0.6", "selector": selector })),
            service("dns", json!({ "clusterIP": "10.96.0.10", "selector": selector })),
            service(
                "elsewhere",
                json!({ "type": "ExternalName", "externalName": "a.test" }),
            ),
        ];
        let slice = object(json!({
            "metadata": { "namespace": "default", "labels": { LABEL_SERVICE_NAME: "web" } },
            "addressType": "IPv4",
            "endpoints": [{ "addresses": ["10.244.0.2"], "conditions": { "ready": true } }],
        }));
        let mut view = ClusterView {
            objects: Objects {
                cluster: Cluster {
                    nodes,
                    services: services.into_iter().map(Arc::new).collect(),
                    slices: vec![Arc::new(slice)],
                    ..Cluster::default()
                },
                balancing: Balancing::default(),
                pods_refused: None,
            },
            certificate_problems: Vec::new(),
            dns: vec![[10, 96, 0, 10].into()],
            agent_problems: Vec::new(),
            shown_above: None,
            with_server_token: Vec::new(),
            volumes: Vec::new(),
            claim_directories: Vec::new(),
        };
        let findings = ClusterFindings::of(&view);
        let text = "
NODE   STATE             ADDRESS      PODS
n1     Ready             192.0.2.11   10.244.0.0/24
n2     NotReady (Lost)   -            -
  n1: no packets pass

4 Services, 1 with a problem
  default/idle has no endpoints: no pod of its namespace has the labels app=web; run a pod with these labels, or correct spec.selector
";
        assert_eq!(findings.to_string(), text);
        assert!(!findings.is_healthy());
        let json = serde_json::to_value(&findings).unwrap();
        assert_eq!(json["nodes"][1]["state"], "NotReady (Lost)");
        assert_eq!(json["services"]["problems"][0]["service"], "default/idle");
        view.objects.cluster.nodes.pop();
        view.objects.cluster.services.remove(1);
        // A node that is Ready counts as healthy, unless its agent reports the fault of its pod network.
        assert!(ClusterFindings::of(&view).is_healthy());
    }
}
