//! Collects the nftables rules of the enabled roles for `svcnet check`.

use ipnet::IpNet;
use svcnet_api::types::CidrList;
use svcnet_check::rules::Need::{IfSupported, Optional, Required};
use svcnet_check::rules::Samples;
use svcnet_netlink::nft::Family;
use svcnet_ports::loopback::can_rewrite_addresses;
use svcnet_proxy::{Mode, ipvs, nftables, uplinks};

use crate::cli::agent::AgentRole;

pub(super) fn samples(disabled: &[AgentRole], proxy_mode: Mode, pods: &CidrList) -> Samples {
    let mut samples = Samples::default();
    if AgentRole::Overlay.is_enabled(disabled) {
        samples.add("the overlay", Required, svcnet_overlay::sample_rules(pods));
    }
    if AgentRole::Proxy.is_enabled(disabled) {
        add_proxy(&mut samples, proxy_mode, &Vec::from_iter(pods.iter()));
    }
    if AgentRole::Policy.is_enabled(disabled) {
        samples.add_ruleset(
            "anti-spoofing",
            IfSupported,
            &svcnet_policy::antispoofing::ruleset(),
        );
    }

    for network in pods.iter() {
        let family = Family::of(network.addr());
        if AgentRole::Policy.is_enabled(disabled) {
            samples.add("NetworkPolicies", Required, svcnet_policy::sample_rules(family));
            samples.add(
                "domain names in policies",
                Optional,
                svcnet_policy::sample_label_rules(family),
            );
        }
        if AgentRole::Cni.is_enabled(disabled) {
            samples.add_ruleset(
                "host ports",
                Required,
                &svcnet_cni::hostport::sample_ruleset(network.addr()),
            );
        }
        if AgentRole::Dns.is_enabled(disabled) {
            samples.add_ruleset(
                "DNS",
                Required,
                &svcnet_dns::server::redirect_ruleset(network.addr()),
            );
        }
        if AgentRole::Announcer.is_enabled(disabled) {
            samples.add_ruleset("LoadBalancers", Required, &svcnet_announcer::ruleset(family));
            samples.add_ruleset("BGP", Required, &svcnet_announcer::sample_bgp_ruleset(family));
        }
    }
    samples
}

fn add_proxy(samples: &mut Samples, mode: Mode, pods: &[IpNet]) {
    // The proxy has a table for each family that the kernel supports, even if the cluster does not use it.
    for (family, feature) in [(Family::Ip, "IPv4 Services"), (Family::Ip6, "IPv6 Services")] {
        let is_used = pods.iter().any(|network| Family::of(network.addr()) == family);
        let need = match mode {
            Mode::Userspace => Optional,
            _ if is_used || family == Family::Ip => Required,
            _ => IfSupported,
        };

        // Mode ipvs falls back to nftables, and a ConfigMap can select either at any time.
        samples.add(feature, need, nftables::sample_rules(family, pods));
        // IPVS is unavailable in a user namespace anyway.
        if can_rewrite_addresses() {
            samples.add_ruleset(feature, need, &ipvs::sample_ruleset(family, pods));
        }
        if is_used {
            samples.add_ruleset(
                "several uplinks and ports on ::1",
                Optional,
                &uplinks::sample_ruleset(family),
            );
            samples.add(
                "source hashing and IPv6 session affinity",
                Optional,
                nftables::sample_hashing_rules(family, pods),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use svcnet_check::Verdict;

    use super::*;

    #[test]
    fn the_rules_of_all_roles_load() {
        for pods in [
            "10.244.0.0/16",
            "fd00:10:244::/56",
            "10.244.0.0/16,fd00:10:244::/56",
        ] {
            let findings = samples(&[], Mode::Nftables, &pods.parse().unwrap()).load();

            assert!(!findings.is_empty());
            for finding in findings {
                let lacks_option = finding.verdict == Verdict::Optional && finding.detail.contains("CONFIG_");
                assert!(
                    finding.verdict == Verdict::Fine || lacks_option,
                    "{pods}: {finding:?}"
                );
            }
        }
    }
}
