//! Expected answers by section of the Kubernetes DNS specification.

use super::cluster::{
    answer_text, example, local_answer, named, namespace, not_ready, query, ready, service, settings, slice,
    tcp,
};
use crate::config::PodRecords;
use crate::wire::{Data, Rcode, RecordType};
use crate::zone::{Missing, Reason, Settings, Verdict, View, Zone};

const SOA: &str =
    "authority cluster.local. 30 SOA ns.dns.cluster.local. hostmaster.cluster.local. 7 7200 1800 86400 30";

fn assert_answers(questions: &[(&str, RecordType, &str)]) {
    let zone = example();
    for (name, record_type, expected) in questions {
        assert_eq!(
            answer_text(&zone, name, *record_type),
            *expected,
            "{name} {record_type}"
        );
    }
}

fn assert_nxdomain(name: &str, record_type: RecordType) {
    assert_eq!(
        answer_text(&example(), name, record_type),
        format!("NXDOMAIN\n{SOA}"),
        "{name} {record_type}"
    );
}

fn assert_nodata(name: &str, record_type: RecordType) {
    assert_eq!(
        answer_text(&example(), name, record_type),
        format!("NOERROR\n{SOA}"),
        "{name} {record_type}"
    );
}

#[test]
fn schema_version() {
    assert_answers(&[(
        "dns-version.cluster.local",
        RecordType::TXT,
        "NOERROR\n@ 30 TXT \"1.1.0\"",
    )]);
    assert_nodata("dns-version.cluster.local", RecordType::A);
    assert_nxdomain("x.dns-version.cluster.local", RecordType::TXT);
}

#[test]
fn the_zone_itself() {
    assert_answers(&[
        (
            "cluster.local",
            RecordType::SOA,
            "NOERROR\n@ 30 SOA ns.dns.cluster.local. hostmaster.cluster.local. 7 7200 1800 86400 30",
        ),
        (
            "cluster.local",
            RecordType::NS,
            "NOERROR\n@ 30 NS ns.dns.cluster.local.\nadditional ns.dns.cluster.local. 30 A 10.96.0.10",
        ),
        (
            "ns.dns.cluster.local",
            RecordType::A,
            "NOERROR\n@ 30 A 10.96.0.10",
        ),
    ]);

    assert_nodata("cluster.local", RecordType::A);
    assert_nodata("dns.cluster.local", RecordType::A);
    assert_nodata("ns.dns.cluster.local", RecordType::AAAA);
    assert_nxdomain("www.cluster.local", RecordType::A);
    assert_nxdomain("www.example.com.cluster.local", RecordType::A);
}

#[test]
fn cluster_ip_services() {
    assert_answers(&[
        (
            "kubernetes.default.svc.cluster.local",
            RecordType::A,
            "NOERROR\n@ 30 A 10.96.0.1",
        ),
        (
            "WEB.Default.SVC.Cluster.Local",
            RecordType::A,
            "NOERROR\n@ 30 A 10.96.0.20",
        ),
        (
            "dual.default.svc.cluster.local",
            RecordType::A,
            "NOERROR\n@ 30 A 10.96.0.80",
        ),
        (
            "dual.default.svc.cluster.local",
            RecordType::AAAA,
            "NOERROR\n@ 30 AAAA fd00:96::80",
        ),
        (
            "dual.default.svc.cluster.local",
            RecordType::ANY,
            "NOERROR\n@ 30 A 10.96.0.80\n@ 30 AAAA fd00:96::80",
        ),
        (
            "_http._tcp.web.default.svc.cluster.local",
            RecordType::SRV,
            "NOERROR\n@ 30 SRV 0 100 80 web.default.svc.cluster.local.\n\
             additional web.default.svc.cluster.local. 30 A 10.96.0.20",
        ),
        (
            "web.default.svc.cluster.local",
            RecordType::SRV,
            "NOERROR\n@ 30 SRV 0 50 80 web.default.svc.cluster.local.\n\
             @ 30 SRV 0 50 53 web.default.svc.cluster.local.\n\
             additional web.default.svc.cluster.local. 30 A 10.96.0.20",
        ),
        (
            "20.0.96.10.in-addr.arpa",
            RecordType::PTR,
            "NOERROR\n@ 30 PTR web.default.svc.cluster.local.",
        ),
        (
            "0.8.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.6.9.0.0.0.0.d.f.ip6.arpa",
            RecordType::PTR,
            "NOERROR\n@ 30 PTR dual.default.svc.cluster.local.",
        ),
        // As in CoreDNS, endpoints of Services with a ClusterIP have names too.
        (
            "10-244-1-2.web.default.svc.cluster.local",
            RecordType::A,
            "NOERROR\n@ 30 A 10.244.1.2",
        ),
        (
            "zwei.web.default.svc.cluster.local",
            RecordType::A,
            "NOERROR\n@ 30 A 10.244.2.2",
        ),
    ]);
}

#[test]
fn cluster_ip_services_have_no_other_names() {
    assert_nodata("web.default.svc.cluster.local", RecordType::AAAA);
    assert_nodata("web.default.svc.cluster.local", RecordType::MX);
    assert_nodata("unallocated.default.svc.cluster.local", RecordType::A);
    assert_nodata("_http._tcp.web.default.svc.cluster.local", RecordType::A);
    assert_nodata("_tcp.web.default.svc.cluster.local", RecordType::SRV);
    assert_nxdomain("_sctp.web.default.svc.cluster.local", RecordType::SRV);
    assert_nxdomain("_http._udp.web.default.svc.cluster.local", RecordType::SRV);
    assert_nxdomain("_none._tcp.web.default.svc.cluster.local", RecordType::SRV);
    assert_nxdomain("http._tcp.web.default.svc.cluster.local", RecordType::SRV);
    assert_nxdomain("10-244-9-9.web.default.svc.cluster.local", RecordType::A);
    assert_nxdomain("10-244-2-2.web.default.svc.cluster.local", RecordType::A);
    assert_nxdomain("a._http._tcp.web.default.svc.cluster.local", RecordType::SRV);
    assert_nxdomain("gone.default.svc.cluster.local", RecordType::A);
    assert_nxdomain("web.prod.svc.cluster.local", RecordType::A);
}

#[test]
fn empty_nonterminals_exist() {
    for name in ["svc", "pod", "default.svc", "empty.svc", "default.pod"] {
        assert_nodata(&format!("{name}.cluster.local"), RecordType::A);
    }

    assert_nxdomain("nowhere.svc.cluster.local", RecordType::A);
    assert_nxdomain("web.nowhere.svc.cluster.local", RecordType::A);
    assert_nxdomain("nowhere.pod.cluster.local", RecordType::A);
}

#[test]
fn headless_services() {
    assert_answers(&[
        (
            "db.prod.svc.cluster.local",
            RecordType::A,
            "NOERROR\n@ 30 A 10.244.1.3\n@ 30 A 10.244.2.3\n@ 30 A 10.244.3.3",
        ),
        (
            "db-1.db.prod.svc.cluster.local",
            RecordType::A,
            "NOERROR\n@ 30 A 10.244.2.3",
        ),
        (
            "10-244-3-3.db.prod.svc.cluster.local",
            RecordType::A,
            "NOERROR\n@ 30 A 10.244.3.3",
        ),
        (
            "fd00-244--1.six.prod.svc.cluster.local",
            RecordType::AAAA,
            "NOERROR\n@ 30 AAAA fd00:244::1",
        ),
        (
            "six.prod.svc.cluster.local",
            RecordType::AAAA,
            "NOERROR\n@ 30 AAAA fd00:244::1",
        ),
        (
            "early.prod.svc.cluster.local",
            RecordType::A,
            "NOERROR\n@ 30 A 10.244.1.5",
        ),
        (
            "_mysql._tcp.db.prod.svc.cluster.local",
            RecordType::SRV,
            "NOERROR\n@ 30 SRV 0 33 3307 db-0.db.prod.svc.cluster.local.\n\
             @ 30 SRV 0 33 3307 db-1.db.prod.svc.cluster.local.\n\
             @ 30 SRV 0 33 3307 10-244-3-3.db.prod.svc.cluster.local.\n\
             additional db-0.db.prod.svc.cluster.local. 30 A 10.244.1.3\n\
             additional db-1.db.prod.svc.cluster.local. 30 A 10.244.2.3\n\
             additional 10-244-3-3.db.prod.svc.cluster.local. 30 A 10.244.3.3",
        ),
        (
            "3.1.244.10.in-addr.arpa",
            RecordType::PTR,
            "NOERROR\n@ 30 PTR db-0.db.prod.svc.cluster.local.",
        ),
        (
            "3.3.244.10.in-addr.arpa",
            RecordType::PTR,
            "NOERROR\n@ 30 PTR 10-244-3-3.db.prod.svc.cluster.local.",
        ),
    ]);

    assert_nodata("db.prod.svc.cluster.local", RecordType::AAAA);
    assert_nodata("six.prod.svc.cluster.local", RecordType::A);
    assert_nxdomain("starting.prod.svc.cluster.local", RecordType::A);
    assert_nxdomain("_http._tcp.starting.prod.svc.cluster.local", RecordType::SRV);
    assert_nxdomain("10-244-1-4.starting.prod.svc.cluster.local", RecordType::A);
    assert_nxdomain("10-244-3-4.db.prod.svc.cluster.local", RecordType::A);
    // An endpoint with a hostname has no other name.
    assert_nxdomain("10-244-1-3.db.prod.svc.cluster.local", RecordType::A);
}

#[test]
fn reverse_names_of_endpoints_resolve_to_their_address() {
    let mut view = View::default();
    view.apply_namespace(&namespace("default"));
    let both = ["10.96.0.20", "fd00:96::20"];
    for (name, addresses) in [("web", &both[..]), ("other", &both[..1]), ("db", &["None"])] {
        view.apply_service(&service("default", name, addresses, &[tcp("http", 80)]));
    }

    for (owner, name, endpoints) in [
        (
            "web",
            "web-4",
            vec![ready("10.244.1.7"), ready("10.244.1.8"), not_ready("10.244.1.9")],
        ),
        ("web", "web-6", vec![ready("fd00:244::7")]),
        ("other", "other-1", vec![ready("10.244.1.7")]),
        ("db", "db-1", vec![named("10.244.1.8", "db-0")]),
    ] {
        view.apply_slice(&slice("default", owner, name, &endpoints, &[tcp("http", 80)]));
    }

    let zone = Zone::empty(settings());
    let plan = view.plan(&zone);
    let zone = zone.with(plan, 1).into_synced();

    let ipv6_reverse = format!("7.{}4.4.2.0.0.0.d.f.ip6.arpa", "0.".repeat(23));
    for (reverse, names, address) in [
        (
            "7.1.244.10.in-addr.arpa",
            &["10-244-1-7.web", "10-244-1-7.other"][..],
            "A 10.244.1.7",
        ),
        // The endpoint has one name, which matches the forward records of a StatefulSet.
        ("8.1.244.10.in-addr.arpa", &["db-0.db"], "A 10.244.1.8"),
        (ipv6_reverse.as_str(), &["fd00-244--7.web"], "AAAA fd00:244::7"),
    ] {
        let records = names
            .iter()
            .map(|name| format!("\n@ 30 PTR {name}.default.svc.cluster.local."));
        let expected = format!("NOERROR{}", records.collect::<String>());
        assert_eq!(answer_text(&zone, reverse, RecordType::PTR), expected);

        for name in names {
            let answer = answer_text(
                &zone,
                &format!("{name}.default.svc.cluster.local"),
                RecordType::ANY,
            );
            assert_eq!(answer, format!("NOERROR\n@ 30 {address}"));
        }
    }

    assert_eq!(
        query(&zone, "9.1.244.10.in-addr.arpa", RecordType::PTR),
        Verdict::Elsewhere
    );
}

/// The first of the three records of the headless Service `db`.
fn first_record(zone: &Zone, rotation: u32) -> Data {
    let name: crate::name::Name = "db.prod.svc.cluster.local".parse().unwrap();
    let question = crate::zone::Question {
        name: name.wire(),
        record_type: RecordType::A,
        rotation,
    };
    let Verdict::Ours { answer, .. } = zone.answer(question) else {
        panic!("ours")
    };

    assert_eq!(answer.records.len(), 3);
    answer.records[0].data.clone()
}

#[test]
fn addresses_rotate() {
    let zone = example();
    assert_eq!(first_record(&zone, 0), Data::A([10, 244, 1, 3].into()));
    assert_eq!(first_record(&zone, 1), Data::A([10, 244, 2, 3].into()));
    assert_eq!(first_record(&zone, 2), Data::A([10, 244, 3, 3].into()));
    assert_eq!(first_record(&zone, 3), Data::A([10, 244, 1, 3].into()));
}

#[test]
fn external_names() {
    let outside = query(&example(), "out.default.svc.cluster.local", RecordType::A);
    let Verdict::Ours { answer, chase, .. } = outside else {
        panic!("the Service is in the zone")
    };
    assert_eq!(answer.to_string(), "NOERROR\n@ 30 CNAME www.example.com.");
    assert_eq!(chase, Some("www.example.com".parse().unwrap()));

    let alias = "web.default.svc.cluster.local.";
    assert_answers(&[
        (
            "out.default.svc.cluster.local",
            RecordType::CNAME,
            "NOERROR\n@ 30 CNAME www.example.com.",
        ),
        (
            "alias.default.svc.cluster.local",
            RecordType::A,
            &format!("NOERROR\n@ 30 CNAME {alias}\n{alias} 30 A 10.96.0.20"),
        ),
        (
            "alias-of-alias.default.svc.cluster.local",
            RecordType::A,
            &format!(
                "NOERROR\n@ 30 CNAME alias.default.svc.cluster.local.\n\
                 alias.default.svc.cluster.local. 30 CNAME {alias}\n{alias} 30 A 10.96.0.20"
            ),
        ),
        (
            "alias.default.svc.cluster.local",
            RecordType::AAAA,
            &format!("NOERROR\n@ 30 CNAME {alias}\n{SOA}"),
        ),
        (
            "to-nothing.default.svc.cluster.local",
            RecordType::A,
            &format!("NXDOMAIN\n@ 30 CNAME gone.default.svc.cluster.local.\n{SOA}"),
        ),
        ("ping.default.svc.cluster.local", RecordType::A, "SERVFAIL"),
    ]);

    assert_nxdomain("sub.out.default.svc.cluster.local", RecordType::A);
    assert_nxdomain("_http._tcp.out.default.svc.cluster.local", RecordType::SRV);
    assert_nxdomain("broken.default.svc.cluster.local", RecordType::A);
}

#[test]
fn pods() {
    assert_answers(&[
        (
            "10-244-1-2.default.pod.cluster.local",
            RecordType::A,
            "NOERROR\n@ 30 A 10.244.1.2",
        ),
        (
            "fd00-244--12.default.pod.cluster.local",
            RecordType::AAAA,
            "NOERROR\n@ 30 AAAA fd00:244::12",
        ),
    ]);

    assert_nodata("10-244-1-2.default.pod.cluster.local", RecordType::AAAA);
    assert_nxdomain("10-244-1-2.prod.pod.cluster.local", RecordType::A);
    assert_nxdomain("10-244-1-9.default.pod.cluster.local", RecordType::A);
    assert_nxdomain("10-244-1-2.nowhere.pod.cluster.local", RecordType::A);
    assert_nxdomain("nonsense.default.pod.cluster.local", RecordType::A);
    assert_nxdomain("a.10-244-1-2.default.pod.cluster.local", RecordType::A);
}

/// The setting corresponds to `pods insecure` in CoreDNS, which kubeadm uses.
#[test]
fn pod_names_exist_for_every_address() {
    let insecure = Settings {
        pods: PodRecords::Insecure,
        ..settings()
    };
    let mut view = View::default();
    view.apply_namespace(&namespace("default"));
    let empty = Zone::empty(insecure);
    let zone = empty.with(view.plan(&empty), 1).into_synced();

    assert_eq!(
        answer_text(&zone, "9-9-9-9.default.pod.cluster.local", RecordType::A),
        "NOERROR\n@ 30 A 9.9.9.9"
    );
    assert_eq!(
        answer_text(&zone, "2001-db8--9.default.pod.cluster.local", RecordType::AAAA),
        "NOERROR\n@ 30 AAAA 2001:db8::9"
    );

    for name in ["9-9-9-9.nowhere", "9-9-9.default"] {
        let answer = local_answer(&zone, &format!("{name}.pod.cluster.local"), RecordType::A);
        assert_eq!(answer.rcode, Rcode::NxDomain, "{name}");
    }
}

#[test]
fn names_outside_the_zone_are_not_answered() {
    let zone = example();
    for name in [
        "example.com",
        "local",
        ".",
        "xcluster.local",
        "web.default.svc",
        "9.9.9.9.in-addr.arpa",
    ] {
        assert_eq!(query(&zone, name, RecordType::PTR), Verdict::Elsewhere, "{name}");
        assert_eq!(query(&zone, name, RecordType::A), Verdict::Elsewhere, "{name}");
    }

    // `cluster.local` within one label is not the zone.
    let mut name = b"\x10x\x07cluster\x05local".to_vec();
    name[0] = (name.len() - 1) as u8;
    name.push(0);

    let question = crate::zone::Question {
        name: &name,
        record_type: RecordType::A,
        rotation: 0,
    };
    assert_eq!(zone.answer(question), Verdict::Elsewhere);
}

#[test]
fn denials_have_reasons() {
    let zone = example();
    for (name, expected) in [
        ("www.cluster.local", Missing::NotInSchema),
        ("web.nowhere.svc.cluster.local", Missing::Namespace),
        ("gone.default.svc.cluster.local", Missing::Service),
        ("starting.prod.svc.cluster.local", Missing::NoReadyEndpoint),
        ("x.db.prod.svc.cluster.local", Missing::Endpoint),
        ("_x._tcp.web.default.svc.cluster.local", Missing::Port),
        ("1-1-1-1.default.pod.cluster.local", Missing::Pod),
        ("x.out.default.svc.cluster.local", Missing::BelowAlias),
        ("broken.default.svc.cluster.local", Missing::BrokenAlias),
    ] {
        let Verdict::Ours { reason, .. } = query(&zone, name, RecordType::A) else {
            panic!("{name} is ours")
        };
        assert_eq!(reason, Reason::Missing(expected), "{name}");
    }
}

#[test]
fn no_name_is_denied_before_the_zone_is_complete() {
    let zone = Zone::empty(settings());
    for name in [
        "web.default.svc.cluster.local",
        "default.svc.cluster.local",
        "1-2-3-4.default.pod.cluster.local",
    ] {
        let Verdict::Ours { answer, reason, .. } = query(&zone, name, RecordType::A) else {
            panic!("{name} is ours")
        };
        assert_eq!(answer.rcode, Rcode::ServFail, "{name}");
        assert_eq!(reason, Reason::NotSynced, "{name}");
    }

    assert_eq!(
        answer_text(&zone, "1.0.96.10.in-addr.arpa", RecordType::PTR),
        "SERVFAIL"
    );
    assert_eq!(
        answer_text(&zone, "dns-version.cluster.local", RecordType::TXT),
        "NOERROR\n@ 30 TXT \"1.1.0\""
    );
    assert_eq!(
        local_answer(&zone, "www.cluster.local", RecordType::A).rcode,
        Rcode::NxDomain
    );
}
