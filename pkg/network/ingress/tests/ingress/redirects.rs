//! Redirects and rewrites of Ingresses.

use serde_json::json;

use crate::cluster::{Cluster, Get, ROOT, Rule, exact, implementation_specific, prefix, with_ingress};
use crate::outcome::Outcome::Status;
use crate::outcome::{redirect_to, served_by};

#[test]
fn hosts_with_tls_are_redirected_to_https() {
    let tls = json!({"tls": [{"hosts": ["w.test"], "secretName": "missing"}]});
    let mut cluster = Cluster::new();
    cluster.ingress_with("w", &[], ROOT, tls.clone());
    assert_eq!(
        cluster.get("http://w.test/x?y=1"),
        redirect_to(308, "https://w.test/x?y=1")
    );
    assert_eq!(cluster.get("https://w.test/x"), served_by("a"));
    assert_eq!(
        cluster.problems("w"),
        "the default certificate is used: Secret missing: it does not exist"
    );

    cluster.ingress(
        "acme",
        &[],
        &[exact("w.test", "/.well-known/acme-challenge/t", "b")],
    );
    assert_eq!(
        cluster.get("http://w.test/.well-known/acme-challenge/t"),
        served_by("b")
    );
    assert_eq!(
        cluster.get("http://w.test/.well-known/acme-challenge/u"),
        redirect_to(308, "https://w.test/.well-known/acme-challenge/u")
    );

    cluster.ingress_with("w", &[("ssl-redirect", "false")], ROOT, tls);
    assert_eq!(cluster.get("http://w.test/x"), served_by("a"));

    let cluster = with_ingress(&[("force-ssl-redirect", "true")], ROOT);
    assert_eq!(
        cluster.get("http://w.test:80/"),
        redirect_to(308, "https://w.test/")
    );
    assert_eq!(cluster.get("https://w.test/"), served_by("a"));
}

#[test]
fn redirects_go_where_the_annotations_say() {
    let cluster = with_ingress(&[("app-root", "/app")], ROOT);
    assert_eq!(
        cluster.get("http://w.test/"),
        redirect_to(302, "http://w.test/app")
    );
    assert_eq!(
        cluster.get("http://w.test:8080"),
        redirect_to(302, "http://w.test:8080/app")
    );
    assert_eq!(cluster.get("http://w.test/x"), served_by("a"));

    let permanent = ("permanent-redirect", "https://n.test");
    let cluster = with_ingress(&[permanent], ROOT);
    assert_eq!(cluster.get("http://w.test/x"), redirect_to(301, "https://n.test"));

    let code = ("permanent-redirect-code", "308");
    let cluster = with_ingress(&[permanent, code], ROOT);
    assert_eq!(cluster.get("http://w.test/x"), redirect_to(308, "https://n.test"));

    let temporal = ("temporal-redirect", "https://t.test$request_uri");
    let cluster = with_ingress(&[permanent, code, temporal], ROOT);
    assert_eq!(
        cluster.get("http://w.test/x"),
        redirect_to(302, "https://t.test/x")
    );

    let www = [("from-to-www-redirect", "true")];
    let cluster = with_ingress(&www, ROOT);
    assert_eq!(
        cluster.get("http://www.w.test/x"),
        redirect_to(308, "http://w.test/x")
    );
    assert_eq!(
        cluster.get("http://www.w.test:8080/x?y"),
        redirect_to(308, "http://w.test:8080/x?y")
    );
    assert_eq!(cluster.get("http://w.test/x"), served_by("a"));

    let cluster = with_ingress(&www, &[prefix("www.w.test", "/", "a")]);
    assert_eq!(
        cluster.get("https://w.test/"),
        redirect_to(308, "https://www.w.test/")
    );
    assert_eq!(cluster.get("http://www.w.test/x"), served_by("a"));
}

#[test]
fn app_root_needs_no_rule_for_the_root() {
    let rules = [prefix("w.test", "/jenkins", "a")];
    let cluster = with_ingress(&[("app-root", "/jenkins")], &rules);
    assert_eq!(
        cluster.get("http://w.test/"),
        redirect_to(302, "http://w.test/jenkins")
    );
    assert_eq!(cluster.get("http://w.test/x"), Status(404));
    assert_eq!(cluster.get("http://w.test/jenkins"), served_by("a"));
    assert_eq!(cluster.get("http://v.test/"), Status(404));
}

fn rewritten_uri(target: &str, rule: Rule<'_>, url: &str) -> String {
    let cluster = with_ingress(&[("rewrite-target", target)], &[rule]);
    Get::new(&cluster.desired(), url).forwarded().uri
}

#[test]
fn rewriting_replaces_the_path_and_keeps_the_query() {
    assert_eq!(
        rewritten_uri("/new", prefix("w.test", "/old", "a"), "http://w.test/old/x?y=1"),
        "/new?y=1"
    );

    let rule = implementation_specific("w.test", "/old(/|$)(.*)", "a");
    assert_eq!(
        rewritten_uri("/$2", rule, "http://w.test/OLD/x%20y/z"),
        "/x%20y/z"
    );
    assert_eq!(rewritten_uri("/$2$3", rule, "http://w.test/old?y"), "/?y");
    assert_eq!(
        rewritten_uri("/$2?a=1", rule, "http://w.test/old/b?y"),
        "/b?a=1&y"
    );

    // Ingresses from before path types were checked have patterns in paths of type Prefix.
    assert_eq!(
        rewritten_uri("/$1", prefix("w.test", "/old/(.*)", "a"), "http://w.test/old/x"),
        "/x"
    );
}
