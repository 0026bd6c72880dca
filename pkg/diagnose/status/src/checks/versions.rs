//! Version skew: nodes whose svcnet differs from the server's, and kubelets that the API does not support.

use svcnet_model::read::node;
use svcnet_model::wellknown::ROLE_SERVER;

use crate::build::Build;
use crate::catalogue::FindingId as Id;
use crate::cluster_view::ClusterView;
use crate::finding::Finding;
use crate::node_roles::has_role;

/// A kubelet may be this many minor versions older than the API server, and never newer (Kubernetes' version
/// skew policy).
const KUBELET_MINORS_OLDER_MAX: u32 = 3;

/// A node whose agent has responded.
struct NodeBuild<'a> {
    name: &'a str,
    is_server: bool,
    build: Option<Build>,
}

pub(super) fn check(view: &ClusterView) -> Vec<Finding> {
    let cluster = &view.objects.cluster;
    let node_builds: Vec<NodeBuild<'_>> = view
        .received_reports()
        .map(|(name, report)| NodeBuild {
            name,
            is_server: cluster.node(name).is_some_and(|node| has_role(node, ROLE_SERVER)),
            build: Build::reported(&report.roles),
        })
        .collect();

    // Under another Kubernetes, or if no server is a node, there is nothing to compare with.
    let servers = node_builds.iter().filter(|node_build| node_build.is_server);
    let Some(server) = servers.max_by(|a, b| a.version_key().cmp(&b.version_key())) else {
        return Vec::new();
    };

    let mut found: Vec<Finding> = node_builds
        .iter()
        .filter(|node_build| node_build.build != server.build)
        .map(|node_build| version_skew(node_build, server))
        .collect();

    if let Some(build) = &server.build {
        for kubelet in cluster.nodes.iter().filter(|found| node::has_kubelet(found)) {
            let name = kubelet.metadata.name.as_deref().unwrap_or_default();
            if let Some(info) = node::system_info(kubelet)
                && let Some(finding) = kubelet_skew(name, &info.kubelet_version, &build.kubernetes)
            {
                found.push(finding);
            }
        }
    }
    found
}

impl NodeBuild<'_> {
    fn version_key(&self) -> Option<(Vec<u64>, Option<&str>)> {
        self.build.as_ref().map(Build::version_key)
    }

    fn version(&self) -> String {
        match &self.build {
            Some(build) => build.to_string(),
            None => "an earlier release of svcnet".to_string(),
        }
    }
}

fn version_skew(node_build: &NodeBuild<'_>, server: &NodeBuild<'_>) -> Finding {
    let name = node_build.name;
    let cause = format!(
        "runs {}, but the server {} runs {}",
        node_build.version(),
        server.name,
        server.version()
    );

    let remedy = if node_build.version_key() > server.version_key() {
        format!(
            "servers are upgraded first: run the newer `install.sh server` on {}",
            server.name
        )
    } else if node_build.is_server {
        format!("run the newer `install.sh server` on {name}")
    } else if node_build.build.is_none() {
        format!("that release has no `svcnet upgrade`: run the newer `install.sh agent` on {name}")
    } else {
        format!("run `svcnet upgrade` on {name}")
    };

    Finding::of_node(Id::VersionSkew, name, cause).remedy(remedy)
}

fn kubelet_skew(name: &str, version: &str, api: &str) -> Option<Finding> {
    let newest = minor(api)?;
    let oldest = newest.saturating_sub(KUBELET_MINORS_OLDER_MAX);
    let kubelet = minor(version)?;
    if (oldest..=newest).contains(&kubelet) {
        return None;
    }

    let cause = format!(
        "its kubelet is {version:.40}, but the API of Kubernetes {api} supports 1.{oldest} to 1.{newest}"
    );
    let remedy = format!(
        "install a kubelet of 1.{newest} on {name}; `svcnet upgrade` does that if svcnet provides it"
    );
    Some(Finding::of_node(Id::KubeletVersionUnsupported, name, cause).remedy(remedy))
}

/// The minor version in `1.36` or `v1.36.2+k3s1`.
fn minor(version: &str) -> Option<u32> {
    let rest = version.trim_start_matches('v').strip_prefix("1.")?;
    rest.split(['.', '-', '+']).next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_reported(version: &str) -> bool {
        kubelet_skew("n1", version, "1.36").is_some()
    }

    #[test]
    fn kubelets_may_be_three_minor_versions_older() {
        assert!(is_reported("v1.32.9"));
        assert!(!is_reported("v1.33.0"));
        assert!(!is_reported("v1.36.3+k3s1"));
        assert!(is_reported("v1.37.0-rc.1"));
        assert!(!is_reported("unknown"));
    }
}
