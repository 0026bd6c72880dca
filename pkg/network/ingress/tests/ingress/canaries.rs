//! Which requests go to a canary.

use serde_json::json;

use crate::cluster::{Cluster, Get, ROOT, prefix, ready};
use crate::outcome::Outcome::Status;
use crate::outcome::{Outcome, served_by};

fn canary<'a>(extra: &[(&'a str, &'a str)]) -> Vec<(&'a str, &'a str)> {
    [&[("canary", "true")], extra].concat()
}

fn get_with_header(cluster: &Cluster, name: &'static str, value: &str) -> Outcome {
    Get::new(&cluster.desired(), "http://w.test/")
        .header(name, value)
        .outcome()
}

#[test]
fn canaries_get_their_share() {
    let mut cluster = Cluster::new();
    cluster.ingress(
        "c",
        &canary(&[("canary-weight", "100")]),
        &[prefix("w.test", "/", "b")],
    );
    assert_eq!(cluster.get("http://w.test/"), Status(404));
    assert_eq!(
        cluster.problems("c"),
        "this canary receives no requests: no other Ingress in its namespace serves w.test/"
    );

    cluster.ingress("w", &[], ROOT);

    cluster.ingress(
        "c",
        &canary(&[("canary-by-header", "X")]),
        &[prefix("w.test", "/", "b")],
    );
    assert_eq!(get_with_header(&cluster, "x", "always"), served_by("b"));
    assert_eq!(get_with_header(&cluster, "x", "never"), served_by("a"));
    assert_eq!(get_with_header(&cluster, "x", "maybe"), served_by("a"));

    let pattern = [
        ("canary-by-header", "X"),
        ("canary-by-header-pattern", "^v[0-9]$"),
    ];
    cluster.ingress("c", &canary(&pattern), &[prefix("w.test", "/", "b")]);
    assert_eq!(get_with_header(&cluster, "x", "v1"), served_by("b"));
    assert_eq!(get_with_header(&cluster, "x", "V1"), served_by("a"));
    assert_eq!(get_with_header(&cluster, "x", "always"), served_by("a"));

    let value = [
        ("canary-by-header", "X"),
        ("canary-by-header-value", "v1"),
        ("canary-weight", "100"),
    ];
    cluster.ingress("c", &canary(&value), &[prefix("w.test", "/", "b")]);
    assert_eq!(get_with_header(&cluster, "x", "v1"), served_by("b"));
    assert_eq!(
        get_with_header(&cluster, "x", "never"),
        served_by("b"),
        "another value is ignored"
    );

    cluster.ingress(
        "c",
        &canary(&[("canary-by-cookie", "c")]),
        &[prefix("w.test", "/", "b")],
    );
    assert_eq!(get_with_header(&cluster, "cookie", "c=always"), served_by("b"));
    assert_eq!(get_with_header(&cluster, "cookie", "c=never"), served_by("a"));
    assert_eq!(get_with_header(&cluster, "cookie", "d=1"), served_by("a"));

    for (weight, total, share) in [
        ("0", "100", 0),
        ("100", "100", 200),
        ("50", "100", 100),
        ("1", "4", 50),
    ] {
        let weights = [("canary-weight", weight), ("canary-weight-total", total)];
        cluster.ingress("c", &canary(&weights), &[prefix("w.test", "/", "b")]);
        let desired = cluster.desired();

        let mut count = 0;
        for n in 0..200 {
            let request = Get::new(&desired, "http://w.test/").random(f64::from(n) / 200.0);
            if request.outcome() == served_by("b") {
                count += 1;
            }
        }
        assert_eq!(count, share, "{weight} of {total}");
    }

    cluster.endpoints("b", "", &[]);
    cluster.ingress(
        "c",
        &canary(&[("canary-weight", "100")]),
        &[prefix("w.test", "/", "b")],
    );
    assert_eq!(
        cluster.get("http://w.test/"),
        served_by("a"),
        "the canary has no endpoint"
    );
}

#[test]
fn several_canaries_add_up_and_stay_at_their_host() {
    let mut cluster = Cluster::new();
    cluster.service("c", json!({"ports": [{"port": 80}]}));
    cluster.endpoints("c", "", &[ready("10.244.0.3")]);
    cluster.ingress("w", &[], ROOT);
    cluster.ingress("other", &[], &[prefix("o.test", "/", "a")]);

    cluster.ingress(
        "one",
        &[("canary", "true"), ("canary-weight", "30")],
        &[prefix("w.test", "/", "b")],
    );
    let header = ("canary-by-header", "X");
    cluster.ingress(
        "two",
        &[("canary", "true"), ("canary-weight", "30"), header],
        &[prefix("w.test", "/", "c")],
    );

    let desired = cluster.desired();
    for (random, service) in [(0.0, "b"), (0.3, "c"), (0.6, "a")] {
        let request = Get::new(&desired, "http://w.test/").random(random);
        assert_eq!(request.outcome(), served_by(service), "{random}");
    }

    let chosen = Get::new(&desired, "http://w.test/")
        .random(0.0)
        .header("x", "always");
    assert_eq!(chosen.outcome(), served_by("c"));
    assert_eq!(
        Get::new(&desired, "http://o.test/").random(0.0).outcome(),
        served_by("a")
    );
}
