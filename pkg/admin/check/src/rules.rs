//! Loads the nftables rules of the roles in a temporary network namespace. The caller supplies them, so that
//! the users of this crate do not depend on every role.

use std::collections::{BTreeMap, BTreeSet};

use nix::errno::Errno;
use svcnet_netlink::kernel_option::KernelOption;
use svcnet_netlink::netns::NetNs;
use svcnet_netlink::nft::{self, Batch, Ruleset, Socket};

use crate::finding::{Finding, Verdict};
use crate::kernel::Kernel;

const WHAT: &str = "nftables rules";

/// Whether a role works if the kernel rejects some rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Need {
    Required,
    /// The role omits them if the kernel lacks their family, and fails for any other error.
    IfSupported,
    Optional,
}

/// The rules to load, each with the feature that uses them.
#[derive(Debug, Default)]
pub struct Samples(Vec<(&'static str, Need, Batch)>);

impl Samples {
    pub fn add(&mut self, feature: &'static str, need: Need, batch: Batch) {
        self.0.push((feature, need, batch));
    }

    pub fn add_ruleset(&mut self, feature: &'static str, need: Need, ruleset: &Ruleset) {
        let mut batch = Batch::new();
        ruleset.create(&mut batch);
        self.add(feature, need, batch);
    }

    /// Returns one finding for each cause of rejections. Returns none without a namespace or a socket, which
    /// [`crate::host`] and [`crate::lab`] report.
    pub fn load(self) -> Vec<Finding> {
        let Ok(Ok(mut socket)) = NetNs::unnamed().and_then(|netns| netns.run(Socket::open)) else {
            return Vec::new();
        };

        let mut rejected: BTreeMap<String, (Verdict, BTreeSet<&str>)> = BTreeMap::new();
        for (feature, need, batch) in self.0 {
            let Err(error) = socket.commit(batch.clone()) else {
                continue;
            };

            let cause = explain(&mut socket, batch, &error);
            let (verdict, features) = rejected
                .entry(cause)
                .or_insert((Verdict::Optional, BTreeSet::new()));
            features.insert(feature);
            if need == Need::Required || (need == Need::IfSupported && !error.is_unsupported()) {
                *verdict = Verdict::Missing;
            }
        }

        if rejected.is_empty() {
            return vec![Finding::ok(WHAT, "the kernel accepts those of all enabled roles")];
        }
        rejected
            .into_iter()
            .map(|(cause, (verdict, features))| {
                let features = Vec::from_iter(features).join(", ");
                Finding::new(WHAT, verdict, format!("for {features}: {cause}"))
            })
            .collect()
    }
}

/// Explains why the kernel has rejected a batch.
pub(crate) fn explain(socket: &mut Socket, batch: Batch, error: &nft::Error) -> String {
    if error.errno() == Some(Errno::EPERM) {
        return format!("{error}; svcnet needs CAP_NET_ADMIN, and for some rules a privileged container");
    }

    let mut missing = socket.missing_options(batch);
    // If this is built as a module, every `meta` expression in a bridge's table needs it.
    if missing.is_empty()
        && matches!(error, nft::Error::Refused { what, errno: Errno::ENOENT, .. } if what.contains("rule to bridge"))
    {
        missing.push(KernelOption::with_module("NFT_BRIDGE_META", "nft_meta_bridge"));
    }

    if missing.is_empty() {
        format!("{error}; svcnet needs a supported kernel (docs/requirements.md)")
    } else {
        Kernel::read().explain_missing(&missing)
    }
}
