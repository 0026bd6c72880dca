use std::path::Path;
use std::process::Command;

use svcnet_netlink::local::LocalFor;
use svcnet_netlink::netns::OwnedNetNs;
use svcnet_netlink::nft::Family;
use svcnet_netlink::sysctls::Sysctls;
use svcnet_netlink::{Rtnl, bridge_filter, sysctl};

use crate::apply::{apply, execute};
use crate::blocked_gateways::plan_gateway_repair;
use crate::host_record::HostRecord;
use crate::plan::{CleanupScope, Operation, Plan, parameter_restorations, plan};
use crate::replaced_programs::{self, Program};

/// Objects of svcnet and of other programs.
const SETUP_SCRIPT: &str = "ip link set lo up
    ip link add svcnet0 type bridge && ip link add p1 type veth peer name p1x && ip link set p1 master svcnet0
    ip link add svcnet.1 type vxlan id 1 dstport 8472
    ip link add br0 type bridge && ip link add q1 type veth peer name q1x && ip link set q1 master br0
    ip -6 route add local fd73:7663:6e65::1 dev lo table local proto 116
    ip address add 10.96.0.10/32 dev lo && ip address add 10.1.1.1/32 dev lo
    ip link add ifb0123456789 type ifb && ip link add ifbmine type ifb
    ip -6 route add local fd73:7663:6e65::2 dev lo table local proto 117 && nft add table ip svcnet-hostport
    ip link set br0 up && ip route add 10.7.0.0/24 dev br0 proto 115 && ip route add 10.8.0.0/24 dev br0
    nft add table ip svcnet && nft add table ip svcnet-overlay && nft add table ip other
    nft add table ip6 svcnet-policy && nft add table bridge svcnet-policy
    iptables -N SVCNET-INPUT && iptables -A SVCNET-INPUT -j ACCEPT && iptables -A INPUT -j SVCNET-INPUT";

fn sh(script: &str) {
    let status = Command::new("sh").args(["-ec", script]).status().unwrap();
    assert!(status.success(), "{script}");
}

fn stdout_of(program: &str, args: &[&str]) -> String {
    let output = Command::new(program).args(args).output().unwrap();
    assert!(output.status.success(), "{program} {args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Applies a plan, and panics if an operation fails.
fn apply_all(plan: &Plan) {
    apply(plan, &mut |operation, result| {
        result.unwrap_or_else(|error| panic!("{operation}: {error:#}"));
    })
    .unwrap();
}

fn filters_ipv4(rtnl: &mut Rtnl, bridge: &str) -> bool {
    let filters = rtnl.bridge_filters().unwrap();
    filters
        .into_iter()
        .find(|filter| filter.name == bridge)
        .unwrap()
        .ip
}

#[test]
fn only_svcnets_own_objects_are_removed() {
    let netns = OwnedNetNs::unique("svcnet-cleanup").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let net_d = dir.path().join("net.d");
    let bin = dir.path().join("bin");

    let scope = CleanupScope {
        record: HostRecord {
            cluster_dns: [[10, 96, 0, 10].into()].into(),
            run_dirs: [dir.path().to_path_buf()].into(),
            // The record has the directories of both earlier and current settings.
            cni_conf_dirs: [net_d.clone(), dir.path().join("none")].into(),
            cni_bin_dirs: [bin.clone()].into(),
            ..HostRecord::default()
        },
        data: false,
    };

    svcnet_cni::conflist::install_config(&net_d, Path::new("/s"), Path::new("/d")).unwrap();
    svcnet_cni::conflist::install_plugin(&bin).unwrap();

    netns
        .run(|| {
            sh(SETUP_SCRIPT);
            Rtnl::open()
                .unwrap()
                .add_local_address(LocalFor::Relays, [10, 96, 0, 9].into(), None)
                .unwrap();
            let sysctls = Sysctls::new(dir.path(), "proxy");
            sysctls.set("net/ipv4/conf/all/arp_ignore", "1").unwrap();

            let mut rtnl = Rtnl::open().unwrap();
            let br0 = rtnl.link("br0").unwrap().unwrap().index;
            sysctls
                .record(&bridge_filter::record_key("br0", Family::Ip), "0")
                .unwrap();
            rtnl.set_bridge_filter(br0, Family::Ip, true).unwrap();

            let planned = plan(&scope).unwrap();
            let text = planned.to_string();
            let golden = "\
                restore net.ipv4.conf.all.arp_ignore = 0\n\
                turn off filtering of bridged ip packets on br0\n\
                delete chain SVCNET-INPUT of nftables table ip filter\n\
                delete nftables table ip svcnet\n\
                delete nftables table ip svcnet-overlay\n\
                delete nftables table ip6 svcnet-policy\n\
                delete nftables table ip svcnet-hostport\n\
                delete nftables table bridge svcnet-policy\n";
            assert!(text.starts_with(golden), "{text}");

            apply_all(&planned);
            assert!(!filters_ipv4(&mut rtnl, "br0"));
            assert!(plan(&scope).unwrap().is_empty(), "nothing is left to do");

            let links = stdout_of("ip", &["-o", "link"]);
            assert!(!links.contains("svcnet"), "{links}");
            assert!(!links.contains("p1"), "{links}");
            assert!(links.contains("br0"), "{links}");
            assert!(links.contains("q1"), "{links}");
            assert!(links.contains("ifbmine"), "{links}");
            assert!(!links.contains("ifb0123456789"), "{links}");

            assert_eq!(std::fs::read_dir(&net_d).unwrap().count(), 0);
            assert_eq!(std::fs::read_dir(&bin).unwrap().count(), 0);

            assert_eq!(
                stdout_of("nft", &["list", "tables"]),
                "table ip other\ntable ip filter\n"
            );
            assert_eq!(
                stdout_of("iptables", &["-S"]),
                "-P INPUT ACCEPT\n-P FORWARD ACCEPT\n-P OUTPUT ACCEPT\n"
            );

            let routes = stdout_of("ip", &["route"]);
            assert!(routes.contains("10.8.0.0/24"), "{routes}");
            assert!(!routes.contains("10.7.0.0/24"), "{routes}");

            let local6 = stdout_of("ip", &["-6", "route", "show", "table", "local"]);
            assert!(local6.contains("::1"), "{local6}");
            assert!(!local6.contains("fd73:"), "{local6}");

            assert_eq!(sysctl::read("net/ipv4/conf/all/arp_ignore").unwrap(), "0");

            let local = stdout_of("ip", &["route", "show", "table", "local"]);
            assert!(!local.contains("10.96.0.9"), "{local}");
            let lo = stdout_of("ip", &["-o", "address", "show", "dev", "lo"]);
            assert!(lo.contains("10.1.1.1"), "{lo}");
            assert!(!lo.contains("10.96.0.10"), "{lo}");
        })
        .unwrap();
}

/// Checks the global setting, and the one that the kernel derives from it for `eth0`.
fn assert_forwarding(expected: &str) {
    assert_eq!(sysctl::read("net/ipv4/ip_forward").unwrap(), expected);
    assert_eq!(sysctl::read("net/ipv4/conf/eth0/forwarding").unwrap(), expected);
}

/// Enables forwarding as svcnet does, runs the script, and cleans up. Returns the applied plan.
fn clean_up_forwarding(scope: &CleanupScope, sysctls: &Sysctls, script: &str) -> String {
    sysctl::set("net/ipv4/ip_forward", "0").unwrap();
    sysctls.set("net/ipv4/ip_forward", "1").unwrap();
    sh(script);

    let planned = plan(scope).unwrap();
    apply_all(&planned);
    assert!(plan(scope).unwrap().is_empty());
    planned.to_string()
}

#[test]
fn forwarding_stays_on_for_bridges_of_others() {
    let netns = OwnedNetNs::unique("svcnet-forward").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let record = HostRecord {
        run_dirs: [dir.path().to_path_buf()].into(),
        ..HostRecord::default()
    };
    let scope = CleanupScope { record, data: false };

    netns
        .run(|| {
            let sysctls = Sysctls::new(dir.path(), "overlay");
            sh("ip link add eth0 type veth peer name router");

            let kept = clean_up_forwarding(
                &scope,
                &sysctls,
                "ip link add docker0 type bridge && ip address add 172.17.0.1/16 dev docker0",
            );
            assert!(
                kept.contains("keep net.ipv4.ip_forward = 1, which docker0 needs"),
                "{kept}"
            );
            assert_forwarding("1");

            clean_up_forwarding(&scope, &sysctls, "ip link delete docker0");
            assert_forwarding("0");
        })
        .unwrap();
}

fn gateway_repair_after(netns: &OwnedNetNs, script: &str) -> String {
    netns
        .run(|| {
            sh(script);
            plan_gateway_repair().unwrap().to_string()
        })
        .unwrap()
}

#[test]
fn only_a_route_that_leads_to_a_gateway_is_an_obstacle() {
    let netns = OwnedNetNs::unique("svcnet-gateway").unwrap();

    let specific_route = "ip link set lo up
        for link in eth0 svcnet0; do ip link add $link type bridge && ip link set $link up; done
        nft add table ip svcnet
        ip route add 10.96.0.0/12 dev svcnet0 proto 115
        ip address add 10.100.0.5/24 dev eth0 && ip route add default via 10.100.0.1";
    assert_eq!(gateway_repair_after(&netns, specific_route), "");

    let shadowed_route = "ip address flush dev eth0
        ip address add 10.20.0.5/8 dev eth0 && ip route add default via 10.100.0.1 dev eth0 onlink";
    let found = gateway_repair_after(&netns, shadowed_route);
    assert!(found.contains("10.96.0.0/12"), "{found}");
    assert!(found.contains("table ip svcnet"), "{found}");
}

/// Applies a plan in which the CNI configuration and the data directory are removed after `first`.
fn apply_before_removals(first: Operation, root: &Path) -> anyhow::Result<()> {
    let plan = Plan::from_operations(vec![
        first,
        Operation::File(root.join("net.d/10-svcnet.conflist")),
        Operation::Directory(root.join("data")),
    ]);
    apply(&plan, &mut |_, _| {})
}

#[test]
fn a_failure_keeps_what_a_repetition_needs() {
    use svcnet_cni::cri::Runtime;
    use svcnet_host_kubelet::container_runtime::Pod;

    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    std::fs::create_dir_all(root.join("data/store")).unwrap();
    std::fs::write(root.join("data/store/FORMAT"), "").unwrap();
    let record = HostRecord {
        cni_conf_dirs: [root.join("net.d")].into(),
        cni_bin_dirs: [root.join("bin")].into(),
        ..HostRecord::default()
    };

    let pod = Pod {
        namespace: "shop".to_string(),
        name: "web".to_string(),
        id: "1".to_string(),
    };
    let plugin = crate::pods::Plugin::plan(&record, root.join("data"));
    let pods = crate::kubelet::Operation::Pods(Runtime::new(root.join("no-runtime")), vec![pod], plugin);
    let conflist = root.join("net.d/10-svcnet.conflist");

    // The runtime needs the configuration and the plugin, which an earlier cleanup has removed.
    assert!(apply_before_removals(Operation::Kubelet(pods), root).is_err());
    assert!(conflist.exists());
    assert!(root.join("bin/svcnet-cni").exists());
    assert!(root.join("data/store").exists());

    apply_before_removals(Operation::EmptyDirectory(root.join("bin")), root).unwrap();
    assert!(!conflist.exists());
    assert!(root.join("data/store").exists());
}

#[test]
fn original_parameters_stay_recorded_until_restored() {
    let netns = OwnedNetNs::unique("svcnet-cleanup").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let record = Sysctls::new(dir.path(), "overlay");

    netns
        .run(|| {
            record.set("net/ipv4/ip_forward", "1").unwrap();
            let planned = parameter_restorations(&record, &[]);
            let mut rtnl = Rtnl::open().unwrap();
            assert!(execute(&Operation::Record(record.clone()), &mut rtnl).is_err());
            for operation in &planned {
                execute(operation, &mut rtnl).unwrap();
            }

            // A running agent records it again, and that record must survive this cleanup.
            record.set("net/ipv4/ip_forward", "1").unwrap();
            assert!(execute(&Operation::Record(record.clone()), &mut rtnl).is_err());
            assert_eq!(record.previous_values()["net/ipv4/ip_forward"], "0");
        })
        .unwrap();
}

#[test]
fn configurations_of_other_networks_are_restored() {
    let netns = OwnedNetNs::unique("svcnet-cleanup").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let flannel = dir.path().join("10-flannel.conflist");
    std::fs::write(&flannel, r#"{"plugins": [{"type": "flannel"}]}"#).unwrap();

    svcnet_cni::conflist::install_config(dir.path(), Path::new("/s"), Path::new("/d")).unwrap();
    assert!(!flannel.exists());

    let scope = CleanupScope {
        record: HostRecord {
            cni_conf_dirs: [dir.path().to_path_buf()].into(),
            cni_bin_dirs: [dir.path().join("none")].into(),
            ..HostRecord::default()
        },
        data: false,
    };

    netns
        .run(|| {
            // Without an address, the namespace has no routing table to read.
            Rtnl::open().unwrap().set_loopback_up().unwrap();
            let planned = plan(&scope).unwrap();
            assert!(
                planned
                    .to_string()
                    .ends_with(&format!("restore {}\n", flannel.display()))
            );
            apply_all(&planned);
        })
        .unwrap();

    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    assert!(flannel.exists());
}

/// What kube-proxy and flannel leave, with chains of the kubelet and rules of others.
const FOREIGN_SETUP_SCRIPT: &str = "set -e
    for iptables in iptables-nft iptables-legacy ip6tables-nft; do
        $iptables -t nat -N KUBE-SERVICES && $iptables -t nat -A PREROUTING -j KUBE-SERVICES
        $iptables -t nat -N KUBE-SVC-A && $iptables -t nat -A KUBE-SERVICES -p tcp -j KUBE-SVC-A
        $iptables -t mangle -N KUBE-KUBELET-CANARY
        $iptables -t filter -N FLANNEL-FWD && $iptables -A FORWARD -j FLANNEL-FWD
        $iptables -A FORWARD -p tcp -j ACCEPT
    done
    nft add table ip kube-proxy && nft add table ip flannel-ipv4 && nft add table ip svcnet
    ip link add flannel.1 type vxlan id 1 dstport 8472 && ip link add cni0 type bridge &&
        ip link add svcnet0 type bridge";

fn shell_output(command: &str) -> String {
    stdout_of("sh", &["-c", command])
}

fn planned_removals(programs: &[Program]) -> String {
    let plan = replaced_programs::plan(programs).unwrap();
    plan.iter().map(|operation| format!("{operation}\n")).collect()
}

#[test]
fn leftovers_of_other_networks_are_removed_on_request() {
    let netns = OwnedNetNs::unique("svcnet-foreign").unwrap();
    netns
        .run(|| {
            let status = Command::new("sh")
                .args(["-c", FOREIGN_SETUP_SCRIPT])
                .status()
                .unwrap();
            assert!(status.success());

            let of_kube_proxy = "\
                delete chains of kube-proxy in nftables table ip nat\n\
                delete nftables table ip kube-proxy\n\
                delete chains of kube-proxy in nftables table ip6 nat\n\
                delete chains of kube-proxy in table nat of iptables-legacy\n";
            let of_flannel = "\
                delete chains of flannel in nftables table ip filter\n\
                delete nftables table ip flannel-ipv4\n\
                delete chains of flannel in nftables table ip6 filter\n\
                delete chains of flannel in table filter of iptables-legacy\n\
                delete interface flannel.1\n\
                delete interface cni0\n";

            assert_eq!(planned_removals(&[Program::KubeProxy]), of_kube_proxy);
            assert_eq!(planned_removals(&[Program::Flannel]), of_flannel);
            assert_eq!(
                replaced_programs::in_use(&[Program::KubeProxy, Program::Flannel]).unwrap(),
                None
            );

            for program in [Program::KubeProxy, Program::Flannel] {
                for operation in replaced_programs::plan(&[program]).unwrap() {
                    replaced_programs::execute(&operation).unwrap();
                }
                assert_eq!(planned_removals(&[program]), "");
            }

            for variant in ["nft", "legacy"] {
                let forward = shell_output(&format!("iptables-{variant} -S FORWARD"));
                assert_eq!(forward, "-P FORWARD ACCEPT\n-A FORWARD -p tcp -j ACCEPT\n");
                let mangle = shell_output(&format!("iptables-{variant} -t mangle -S | grep KUBE"));
                assert_eq!(mangle, "-N KUBE-KUBELET-CANARY\n");
            }

            assert!(shell_output("nft list tables").contains("table ip svcnet\n"));
            assert!(shell_output("ip link").contains("svcnet0"));

            // Attach a pod to flannel's bridge.
            sh(
                "ip link add cni0 type bridge && ip link add veth1 type veth peer name eth0 && \
                 ip link set veth1 master cni0",
            );
            let reason = replaced_programs::in_use(&[Program::Flannel]).unwrap().unwrap();
            assert!(reason.contains("kubectl drain"), "{reason}");
        })
        .unwrap();
}
