use super::*;

fn settings() -> Settings {
    Settings {
        pods: vec!["10.244.0.0/16".parse().unwrap()],
        dns: vec![[10, 96, 0, 10].into()],
        vxlan: (1, 8472),
        cni_conf_dir: "/etc/cni/net.d".into(),
        cni_conf_file: "10-svcnet.conflist".to_string(),
        links: vec!["svcnet0".to_string(), "svcnet.1".to_string()],
    }
}

fn link(name: &str, vxlan: Option<(u32, u16)>, nets: &[&str]) -> ObservedLink {
    ObservedLink {
        name: name.to_string(),
        vxlan,
        nets: nets.iter().map(|net| net.parse().unwrap()).collect(),
    }
}

fn chain(family: NfFamily, table: &str, name: &str, hook: Option<Hook>) -> ObservedChain {
    ObservedChain {
        table: Table {
            family,
            name: table.to_string().into(),
        },
        name: name.to_string(),
        hook,
        drops: hook.is_some(),
        mentions_pods: false,
    }
}

fn drop_policy(chain: &'static str, accepted: &[&str]) -> DropPolicy {
    DropPolicy {
        chain,
        packets: 0,
        accepted: accepted.iter().map(|net| net.parse().unwrap()).collect(),
    }
}

fn dnsmasq(address: &str) -> ListeningProcess {
    ListeningProcess {
        pid: Some(8),
        name: "dnsmasq".to_string(),
        address: address.parse().unwrap(),
        protocol: "udp",
    }
}

/// Formats one leftover per line. Fatal ones are marked with `!`.
fn report(observed: &Observed) -> String {
    let mut text = String::new();
    for leftover in evaluate(&settings(), observed) {
        let marker = if leftover.breaks { '!' } else { ' ' };
        text += &format!("{marker} {leftover}\n");
    }
    text
}

#[test]
fn leftovers_of_flannel_and_kube_proxy_are_reported_with_a_remedy() {
    let observed = Observed {
        cni: vec![
            CniConfig {
                file_name: "87-podman-bridge.conflist".into(),
                plugin: "bridge".into(),
            },
            CniConfig {
                file_name: "10-svcnet.conflist".into(),
                plugin: "svcnet-cni".into(),
            },
            CniConfig {
                file_name: "10-flannel.conflist".into(),
                plugin: "flannel".into(),
            },
            CniConfig {
                file_name: "00-multus.conf".into(),
                plugin: "multus".into(),
            },
        ],
        links: vec![
            link("eth0", None, &["10.0.0.5/8"]),
            link("flannel.1", Some((1, 8472)), &["10.244.1.0/32"]),
            link("cni0", None, &["10.244.1.1/24"]),
            link("br-lan", None, &["10.244.7.9/24"]),
            link("vxlan5", Some((5, 8472)), &[]),
        ],
        chains: vec![
            chain(NfFamily::IP, "nat", "KUBE-SERVICES", None),
            chain(NfFamily::IP6, "nat", "KUBE-SERVICES", None),
            chain(NfFamily::IP, "filter", "KUBE-FIREWALL", None),
            chain(NfFamily::IP, "kube-proxy", "services", None),
        ],
        ..Observed::default()
    };

    let expected = "\
! link flannel.1: it has VNI 1 on UDP port 8472, which the overlay needs; remedy: ip link delete flannel.1
! link cni0: its network 10.244.1.0/24 is part of the pod network: pods there are unreachable; remedy: ip link delete cni0
! link br-lan: its network 10.244.7.0/24 is part of the pod network: pods there are unreachable; remedy: give the cluster another \
--cluster-cidr
  container network: container runtimes use /etc/cni/net.d/10-flannel.conflist (plugin flannel), which sorts before \
10-svcnet.conflist; an agent with --cni-conf-dir renames it; remedy: rm /etc/cni/net.d/10-flannel.conflist
  rules of kube-proxy: they translate Service addresses too; remedy: iptables-save | grep -v KUBE- | iptables-restore && \
ip6tables-save | grep -v KUBE- | ip6tables-restore
  rules of kube-proxy: table ip kube-proxy translates or drops packets too; remedy: nft delete table ip kube-proxy
";
    assert_eq!(report(&observed), expected);
}

#[test]
fn firewalls_are_reported_where_svcnet_has_no_rules_of_its_own() {
    let mut observed = Observed {
        chains: vec![
            chain(NfFamily::IP, "filter", "FORWARD", Some(Hook::Forward)),
            chain(NfFamily::INet, "firewalld", "filter_FORWARD", Some(Hook::Forward)),
            chain(NfFamily::INet, "filter", "forward", Some(Hook::Forward)),
            chain(NfFamily::INet, "filter", "output", Some(Hook::Output)),
            chain(NfFamily::IP6, "mine", "in", Some(Hook::Input)),
            chain(NfFamily::IP, "mine", "in", Some(Hook::Input)),
        ],
        legacy: vec![
            (Family::Ip, drop_policy("FORWARD", &["10.0.0.0/24"])),
            (Family::Ip, drop_policy("INPUT", &["10.0.0.0/8"])),
            (Family::Ip6, drop_policy("INPUT", &[])),
        ],
        ..Observed::default()
    };

    let expected = "\
! firewalld: it rejects pod traffic; remedy: firewall-cmd --permanent --zone=trusted --add-source=10.244.0.0/16 && \
firewall-cmd --permanent --add-port=8472/udp && firewall-cmd --reload
! firewall inet filter: chain forward drops packets by default, and no rule accepts the pod network; to keep the new rules, add them \
to /etc/nftables.conf; remedy: nft insert rule inet filter forward ip saddr 10.244.0.0/16 accept && nft insert rule inet filter \
forward ip daddr 10.244.0.0/16 accept
! firewall ip mine: chain in drops packets by default, and no rule accepts the pod network; to keep the new rules, add them to \
/etc/nftables.conf; remedy: nft insert rule ip mine in ip saddr 10.244.0.0/16 accept && nft insert rule ip mine in udp dport \
8472 accept
! iptables-legacy: the policy of FORWARD is DROP, and no rule accepts the pod network; remedy: iptables-legacy -I FORWARD -s \
10.244.0.0/16 -j ACCEPT && iptables-legacy -I FORWARD -d 10.244.0.0/16 -j ACCEPT
";
    assert_eq!(report(&observed), expected);

    observed.legacy.clear();
    for chain in &mut observed.chains {
        chain.mentions_pods = true;
    }
    assert_eq!(report(&observed), "");
}

#[test]
fn the_process_on_the_dns_port_is_reported() {
    let pihole = ListeningProcess {
        pid: Some(7),
        name: "pihole-FTL".to_string(),
        address: "0.0.0.0:53".parse().unwrap(),
        protocol: "udp",
    };
    let observed = Observed {
        dns: vec![pihole],
        ..Observed::default()
    };

    let expected = "  port 53: in use by pihole-FTL (pid 7, 0.0.0.0:53/udp): svcnet's DNS server uses another port, with a redirect \
                    in the kernel; remedy: configure pihole-FTL to listen on specific addresses, not on all\n";
    assert_eq!(report(&observed), expected);

    let observed = Observed {
        dns: vec![dnsmasq("0.0.0.0:53"), dnsmasq("[::]:53")],
        links: vec![
            link("eth0", None, &["192.0.2.7/24", "fe80::7/64"]),
            link("cni0", None, &["10.244.1.1/24"]),
        ],
        ..Observed::default()
    };

    let expected = "port 53: in use by dnsmasq (pid 8, 0.0.0.0:53/udp): svcnet's DNS server uses another port, with a \
                    redirect in the kernel; remedy: printf \
                    'bind-interfaces\\nlisten-address=127.0.0.1,192.0.2.7\\n' >/etc/dnsmasq.d/svcnet.conf && systemctl restart \
                    dnsmasq\n";
    assert!(report(&observed).contains(expected), "{}", report(&observed));
}
