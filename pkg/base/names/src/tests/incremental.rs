//! A tracker that follows changes decides like a new one that starts from the same claims.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use proptest::test_runner::RngSeed;

use super::*;
use crate::claims::StoredClaims;

const NAMESPACES: &[&str] = &["red", "green", "blue"];
const HOSTS: &[&str] = &["a.shop.test", "b.shop.test", "*.shop.test"];

#[derive(Debug, Clone)]
enum Step {
    Put(Value),
    Delete(prop::sample::Index),
    Record,
    /// An administrator edits or deletes the ConfigMap.
    Edit(Option<String>),
}

fn any_object() -> impl Strategy<Value = Value> {
    (0..9, select(NAMESPACES), subsequence(HOSTS, 0..3), any::<bool>()).prop_map(
        |(kind, namespace, hosts, flag)| {
            let host = hosts.first().copied().unwrap_or_default();
            let status = if flag { "True" } else { "False" };
            let selected = json!({"from": "Selector", "selector": {"matchLabels": {"on": "True"}}});
            let allowed = json!({"namespaces": if flag { json!({"from": "All"}) } else { selected }});

            match kind {
                0 => gateway(&json!([{"protocol": "HTTP", "hostname": host, "allowedRoutes": allowed}])),
                1 => listener_set(namespace, host, status),
                2 => json!({"kind": "Namespace", "metadata": {"name": namespace, "labels": {"on": status}}}),
                3 => ingress(namespace, host),
                4 | 5 => {
                    // Three claims with such a name exhaust the limit of a namespace.
                    let mut object = service(namespace, &hosts.join(","), if flag { "10.0.0.1" } else { "" });
                    object["metadata"]["name"] = json!(kind.to_string().repeat(33_290));
                    object
                }
                _ => route(namespace, &hosts, status),
            }
        },
    )
}

fn any_text() -> impl Strategy<Value = String> {
    let words = &[
        "Ingress/red/web",
        "HTTPRoute/blue/web+wildcard",
        "Ingress/green/web",
        "typo",
    ];
    let line = (select(HOSTS), vec(select(words), 0..3))
        .prop_map(|(name, words)| format!(" {name}\t{}\n", words.join(" ")));
    vec(line, 0..5).prop_map(|lines| lines.concat())
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        10 => any_object().prop_map(Step::Put),
        3 => any::<prop::sample::Index>().prop_map(Step::Delete),
        3 => Just(Step::Record),
        1 => prop::option::of(any_text()).prop_map(Step::Edit),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(24) })]

    #[test]
    fn changes_give_the_same_claims_as_a_restart(batches in vec(vec(any_step(), 1..4), 1..25)) {
        compare_with_restarts(batches);
    }

    #[test]
    fn parsing_only_the_changed_lines_gives_the_same_claims(texts in vec(any_text(), 1..9)) {
        let mut stored = StoredClaims::default();
        for text in texts {
            let mut fresh = StoredClaims::default();
            fresh.update(&text);
            stored.update(&text);
            prop_assert_eq!(&stored, &fresh);
        }
    }
}

fn compare_with_restarts(batches: Vec<Vec<Step>>) {
    let mut cluster = Cluster::default();
    let mut tracker = cluster.tracker();
    let mut last = tracker.update();

    for batch in batches {
        let decided = last.decision.claims.to_string();
        for step in batch {
            match step {
                Step::Put(object) => cluster.put(object),
                Step::Delete(_) if cluster.objects.is_empty() => {}
                Step::Delete(index) => _ = cluster.objects.remove(index.index(cluster.objects.len())),
                Step::Record => cluster.recorded = Some(decided.clone()),
                Step::Edit(text) => cluster.recorded = text,
            }
        }
        cluster.relist(&mut tracker);
        let holders = tracker.update();

        let restarted = Cluster {
            objects: cluster.objects.clone(),
            recorded: Some(cluster.recorded.clone().unwrap_or_default() + &decided),
            has_certificates: false,
        };
        let fresh = restarted.tracker().update();
        assert!(holders.requests().eq(fresh.requests()));
        assert!(holders.decision.rejected == fresh.decision.rejected);

        for host in HOSTS {
            let claims = holders.decision.claims.of(host);
            let expected = fresh.decision.claims.of(host);
            if holders.changed().any(|name| name == *host) {
                assert!(claims == expected, "{host}");
            } else {
                // A restart hands out the position of a released, but still recorded claim once more.
                assert!(claims == last.decision.claims.of(host), "{host}");
                assert!(
                    claims.first() == expected.first() && claims.len() == expected.len(),
                    "{host}"
                );
            }
        }
        last = holders;
    }
}

#[test]
fn a_route_and_the_record_of_its_claim_visit_only_its_name() {
    let mut cluster = Cluster::default();
    cluster.put(gateway(
        &json!([{"protocol": "HTTP", "allowedRoutes": {"namespaces": {"from": "All"}}}]),
    ));
    for number in 0..100 {
        cluster.put(route(&format!("n{number}"), &[&format!("{number}.test")], "True"));
    }
    cluster.record();
    let mut tracker = cluster.tracker();
    tracker.update();

    for (hosts, visited) in [
        (&["a.test"][..], &["a.test"][..]),
        (&["b.test"], &["a.test", "b.test"]),
        (&[], &["b.test"]),
    ] {
        cluster.put(route("blue", hosts, "True"));
        for _ in ["the route", "the record"] {
            cluster.relist(&mut tracker);
            let holders = tracker.update();
            assert_eq!(Vec::from_iter(holders.changed()), visited);
            cluster.recorded = Some(holders.decision.claims.to_string());
        }
    }
}
