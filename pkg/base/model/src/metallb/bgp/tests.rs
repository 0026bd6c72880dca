use ipnet::IpNet;
use serde_json::{Value, json};

use super::*;
use crate::metallb::layer2::Pool;

fn peer(changes: Value) -> Result<Peer, Vec<FieldError>> {
    let mut spec = json!({"myASN": 64500, "peerASN": 4_200_000_000_u32, "peerAddress": "10.0.0.1"});
    spec.as_object_mut()
        .unwrap()
        .extend(changes.as_object().unwrap().clone());
    Peer::read(&json!({ "spec": spec }))
}

fn peer_error(changes: Value) -> String {
    FieldError::list(&peer(changes).unwrap_err())
}

#[test]
fn a_peer_has_metallbs_defaults() {
    let parsed = peer(json!({})).unwrap();
    assert_eq!(parsed.address.to_string(), "10.0.0.1:179");
    assert_eq!(parsed.hold_time, 90);
    assert_eq!(parsed.remote_asn, RemoteAsn::Exactly(4_200_000_000));
    assert!(!parsed.graceful_restart);
    assert!(!parsed.carries("fd00::1".parse().unwrap()));

    let internal = peer(json!({"peerASN": null, "dynamicASN": "internal"})).unwrap();
    assert_eq!(internal.remote_asn, RemoteAsn::Exactly(64500));
}

#[test]
fn invalid_peers_are_refused_with_the_field() {
    for (changes, expected) in [
        (
            json!({"myASN": 4_294_967_296_u64}),
            "spec.myASN: Invalid value: 4294967296: must be from 1 to 4294967295",
        ),
        (json!({"myASN": null}), "spec.myASN: Required value"),
        (json!({"peerASN": 0}), "spec.peerASN: Required value"),
        (json!({"dynamicASN": "external"}), "spec.dynamicASN: Forbidden"),
        (
            json!({"peerAddress": "router.lan"}),
            "spec.peerAddress: Invalid value",
        ),
        (json!({"peerAddress": "fe80::1"}), "not link-local"),
        (json!({"sourceAddress": "fd00::1"}), "the same family"),
        (json!({"holdTime": "2s"}), "spec.holdTime"),
        (json!({"holdTime": "900ms"}), "spec.holdTime"),
        (json!({"connectTime": "900ms"}), "spec.connectTime"),
        (json!({"holdTime": "2147483648s"}), "spec.holdTime"),
        (
            json!({"holdTime": "9s", "keepaliveTime": "10s"}),
            "spec.keepaliveTime",
        ),
        (json!({"vrf": "red"}), "spec.vrf: Forbidden"),
        (
            json!({"password": "a", "passwordSecret": {"name": "a"}}),
            "spec.passwordSecret: Forbidden",
        ),
        (
            json!({"passwordSecret": {"name": "a", "namespace": "kube-system"}}),
            "must be metallb-system",
        ),
    ] {
        let error = peer_error(changes);
        assert!(error.contains(expected), "{error}");
    }

    let error = peer_error(json!({"password": "secret".repeat(14)}));
    assert!(error.contains("spec.password: Too long"), "{error}");
    assert!(!error.contains("secret"), "{error}");
}

#[test]
fn as_trans_is_refused_unless_it_is_stored() {
    for field in ["myASN", "localASN", "peerASN"] {
        let object = json!({"spec": {field: 23456}});
        let error = FieldError::list(&Peer::check_new_asns(&object, None));
        assert!(
            error.starts_with(&format!("spec.{field}: Invalid value: 23456")),
            "{error}"
        );

        assert!(Peer::check_new_asns(&object, Some(&object)).is_empty());
        assert!(peer(json!({field: 23456})).is_ok(), "its session stays up");
    }
}

#[test]
fn fractions_of_a_second_do_not_disable_timers() {
    let stored = json!({
        "spec": {
            "myASN": 1,
            "peerASN": 2,
            "peerAddress": "10.0.0.1",
            "holdTime": "900ms",
            "keepaliveTime": "300ms",
        },
    });
    let parsed = Peer::read_stored(&stored).unwrap();

    assert_eq!(parsed.hold_time, 3);
    assert_eq!(parsed.keepalive_interval, Some(std::time::Duration::from_secs(1)));
    assert_eq!(peer(json!({"holdTime": "0s"})).unwrap().hold_time, 0);
}

/// The prefix for the address 10.1.0.9 of the pool 10.1.0.0/24.
fn aggregate(length: u8) -> Result<IpNet, IpNet> {
    let pool = json!({
        "metadata": {"namespace": "metallb-system"},
        "spec": {"addresses": ["10.1.0.0/24"]},
    });
    let pool = Pool::read(&serde_json::from_value(pool).unwrap())
        .unwrap()
        .unwrap();
    let advertisement = Advertisement::read(&json!({"spec": {"aggregationLength": length}})).unwrap();

    advertisement.prefix("10.1.0.9".parse().unwrap(), &pool)
}

#[test]
fn an_aggregate_stays_within_its_pool() {
    assert_eq!(aggregate(24), Ok("10.1.0.0/24".parse().unwrap()));
    assert_eq!(aggregate(23), Err("10.1.0.0/23".parse().unwrap()));
}

fn with_communities(communities: Value) -> Result<Advertisement, Vec<FieldError>> {
    Advertisement::read(&json!({"spec": {"communities": communities}}))
}

#[test]
fn communities_are_values_or_names() {
    assert_eq!(
        with_communities(json!(["65535:65282", "large:1:2:4294967295", "vpn"]))
            .unwrap()
            .communities,
        [
            CommunityRef::Value(Community::Standard([65535, 65282])),
            CommunityRef::Value(Community::Large([1, 2, u32::MAX])),
            CommunityRef::Alias("vpn".to_string())
        ]
    );
    assert!(with_communities(json!(["65536:1"])).is_err());
    assert!(with_communities(json!(vec!["1:1"; 64])).is_err());

    let alias = json!({"name": "vpn", "value": "1:2"});
    let errors = aliases(&json!({"spec": {"communities": [alias, alias]}})).unwrap_err();
    assert_eq!(
        FieldError::list(&errors),
        "spec.communities[1].name: Duplicate value: \"vpn\""
    );
}
