//! Keeps a node's name when the server's host is renamed. The pod CIDR belongs to the name, so under a new
//! name running pods would lose their network.

/// The requested node name, and the one that this data directory had before.
#[derive(Debug)]
pub struct NodeName {
    /// The value of `--node-name`, if set.
    pub given: Option<String>,
    /// The hostname. It may not be a valid node name, and is ignored if there is a previous name.
    pub host: String,
    pub former: Option<String>,
}

impl NodeName {
    /// The name to start with. `has_pods` returns whether pods with a network run on this host.
    pub fn choose(self, has_pods: impl FnOnce() -> bool) -> String {
        let Self { given, host, former } = self;
        match (given, former) {
            (Some(name), None) => name,
            (Some(name), Some(former)) if name == former => name,
            (Some(name), Some(former)) if has_pods() => {
                tracing::warn!(
                    "keeping the node name {former}: running pods would lose their network under the name \
                        {name} (--node-name). To rename the node, run `kubectl drain {former}`, stop its \
                        pods, and restart svcnet"
                );
                former
            }
            (Some(name), Some(former)) => {
                tracing::info!(
                    "renamed this node from {former} to {name}; `kubectl delete node {former}` removes the \
                        old Node, and `svcnet volume adopt` takes over its volumes"
                );
                name
            }
            (None, Some(former)) => {
                if former != host {
                    tracing::info!(
                        "keeping the node name {former} and its pods' network, although the host name is \
                            {host}; --node-name sets another name"
                    );
                }
                former
            }
            (None, None) => host,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose(given: Option<&str>, former: Option<&str>, has_pods: bool) -> String {
        let name = NodeName {
            given: given.map(str::to_string),
            host: "pantry".to_string(),
            former: former.map(str::to_string),
        };
        name.choose(|| has_pods)
    }

    #[test]
    fn a_renamed_host_keeps_its_node_while_pods_run() {
        assert_eq!(choose(Some("n1"), None, true), "n1");
        assert_eq!(choose(None, Some("n1"), false), "n1");
        assert_eq!(choose(Some("pantry"), Some("n1"), true), "n1");
        assert_eq!(choose(Some("pantry"), Some("n1"), false), "pantry");
    }
}
