use serde_json::{Value, from_value, json};
use svcnet_model::acme::ANNOTATION_REQUEST;

use super::*;
use crate::domains::hosts;

fn annotated_meta(name: &str) -> Value {
    json!({
        "namespace": "a",
        "name": name,
        "annotations": {ANNOTATION_REQUEST: "true"},
    })
}

fn listener(secret: Value) -> Value {
    json!({"hostname": "b.test", "tls": {"certificateRefs": [secret]}})
}

fn view_with_classes() -> View {
    let mut view = View::default();
    for (name, controller) in [
        ("nginx", "k8s.io/ingress-nginx"),
        ("private", "k8s.io/internal-ingress-nginx"),
        ("traefik", "traefik.io/ingress-controller"),
    ] {
        let class = json!({
            "metadata": {"name": name},
            "spec": {"controller": controller},
        });
        view.observe(Event::IngressClass(Change::Apply(Arc::new(
            from_value(class).unwrap(),
        ))));
    }

    let class = json!({
        "metadata": {"name": "svcnet"},
        "spec": {"controllerName": "svcnet.io/gateway"},
    });
    view.observe(Event::GatewayClass(Change::Apply(Arc::new(
        from_value(class).unwrap(),
    ))));
    view
}

#[test]
fn other_classes_and_hosts_of_others_get_no_certificate() {
    let mut view = view_with_classes();
    for (name, class) in [
        ("held", "nginx"),
        ("missing", "missing"),
        ("own", "nginx"),
        ("pending", "nginx"),
        ("private", "private"),
        ("traefik", "traefik"),
    ] {
        let ingress = json!({
            "metadata": annotated_meta(name),
            "spec": {
                "ingressClassName": class,
                "tls": [{"hosts": ["a.test", name], "secretName": name}],
            },
        });
        view.observe(Event::Ingress(Change::Apply(Arc::new(
            from_value(ingress).unwrap(),
        ))));
    }

    let requests = view.entitled_requests(&Policy::default(), |host, _| match host {
        "held" => Err(HostError::Refused(String::new())),
        "pending" => Err(HostError::Pending),
        _ => Ok(()),
    });

    assert_eq!(
        Vec::from_iter(requests.by_secret.keys()),
        [&ObjectKey::new("a", "own")]
    );
    let skipped = requests
        .skipped
        .iter()
        .filter_map(|request| request.object_ref.name.as_deref());
    assert_eq!(Vec::from_iter(skipped), ["held", "missing", "private", "traefik"]);
}

#[test]
fn a_secret_of_another_group_gets_no_certificate() {
    let listeners = [("core", ""), ("foreign", "example.com")].map(|(name, group)| {
        let secret = json!({"group": group, "kind": "Secret", "name": name});
        json!({"hostname": "a.test", "tls": {"certificateRefs": [secret]}})
    });
    let gateway = json!({
        "metadata": annotated_meta("gw"),
        "spec": {"gatewayClassName": "svcnet", "listeners": listeners},
    });

    let requester = Requester::of_gateway(&from_value(gateway).unwrap()).unwrap();

    assert_eq!(Vec::from_iter(requester.secrets.keys()), ["core"]);
    assert_eq!(
        requester.skipped,
        ["spec.listeners[1]: the certificate must be a Secret in the Gateway's namespace"]
    );
}

#[test]
fn objects_share_a_secret_and_impossible_requests_are_reported() {
    let tls = json!([
        {"hosts": ["a.test"], "secretName": "shared"},
        {"hosts": ["*.a.test"], "secretName": "wild"},
    ]);
    let ingress = json!({
        "metadata": annotated_meta("web"),
        "spec": {"ingressClassName": "nginx", "tls": tls},
    });

    let mut delegated = json!({
        "metadata": annotated_meta("other"),
        "spec": {"tls": [{"hosts": ["c.test"], "secretName": "c"}]},
    });
    delegated["metadata"]["annotations"]["cert-manager.io/issuer"] = "ca".into();

    let listeners = [
        listener(json!({"name": "shared"})),
        listener(json!({"name": "x", "namespace": "kube-system"})),
    ];
    let gateway = json!({
        "metadata": annotated_meta("gw"),
        "spec": {"gatewayClassName": "svcnet", "listeners": listeners},
    });

    let mut view = view_with_classes();
    view.observe(Event::Ingress(Change::Reset(
        [ingress, delegated]
            .map(|object| Arc::new(from_value(object).unwrap()))
            .into(),
    )));
    view.observe(Event::Gateway(Change::Apply(Arc::new(
        from_value(gateway).unwrap(),
    ))));

    let Requests {
        by_secret: requests,
        skipped,
    } = view.entitled_requests(&Policy::default(), |_, _| Ok(()));
    assert_eq!(Vec::from_iter(requests.keys()), [&ObjectKey::new("a", "shared")]);
    assert_eq!(
        Vec::from_iter(requests.values().flat_map(|request| &request.hosts)),
        ["a.test", "b.test"]
    );

    let paths = skipped
        .iter()
        .map(|request| request.reason.split(':').next().unwrap());
    assert_eq!(
        Vec::from_iter(paths),
        ["no certificate for the Secret wild", "spec.listeners[1]"]
    );
}

fn add_ingress(view: &mut View, name: &str, tls: Value) {
    let ingress = json!({
        "metadata": annotated_meta(name),
        "spec": {"ingressClassName": "nginx", "tls": tls},
    });
    view.observe(Event::Ingress(Change::Apply(Arc::new(
        from_value(ingress).unwrap(),
    ))));
}

fn sixty_hosts(prefix: &str, secret: &str) -> Value {
    let hosts: Vec<String> = (0..60).map(|index| format!("{prefix}{index}.test")).collect();
    json!({"hosts": hosts, "secretName": secret})
}

#[test]
fn hosts_are_counted_per_secret() {
    let mut view = view_with_classes();
    add_ingress(&mut view, "first", json!([sixty_hosts("a", "shared")]));
    add_ingress(&mut view, "same", json!([sixty_hosts("a", "shared")]));
    add_ingress(&mut view, "second", json!([sixty_hosts("b", "shared")]));
    add_ingress(
        &mut view,
        "two",
        json!([sixty_hosts("c", "own"), sixty_hosts("d", "own")]),
    );

    let requests = view.entitled_requests(&Policy::default(), |_, _| Ok(()));

    let counts = requests.by_secret.values().map(|request| request.hosts.len());
    assert_eq!(Vec::from_iter(counts), [60]);
    let skipped = requests
        .skipped
        .iter()
        .filter_map(|request| request.object_ref.name.as_deref());
    assert_eq!(Vec::from_iter(skipped), ["second", "two"]);
}

#[test]
fn only_granted_hosts_are_ordered_and_each_has_its_own_challenge_type() {
    let mut config = Config::load("", "https://ca.test", None).unwrap();
    config.set_dns_domains("dns.test").unwrap();
    config.set_grants("a=a.dns.test, a=web.test, b=*").unwrap();

    let mut view = view_with_classes();
    let tls = json!([
        {"hosts": ["*.a.dns.test", "web.test"], "secretName": "mixed"},
        {"hosts": ["a.dns.test", "*.dns.test"], "secretName": "greedy"},
    ]);
    add_ingress(&mut view, "web", tls);

    let requests = view.entitled_requests(&config.policy, |_, _| Ok(()));

    assert_eq!(requests.by_secret.len(), 1);
    let request = &requests.by_secret[&ObjectKey::new("a", "mixed")];
    assert_eq!(request.dns_hosts, hosts(&["*.a.dns.test"]));
    assert_eq!(
        requests.skipped[0].reason,
        "no certificate for the Secret greedy: the namespace a may not order *.dns.test"
    );
}

#[test]
fn a_host_below_a_wildcard_of_the_same_secret_is_not_ordered() {
    let mut requests = Requests::default();
    requests.add_wildcard(&hosts(&["a.test", "*.a.test", "b.a.test", "*.b.a.test"]));

    let request = &requests.by_secret[&acme::wildcard_secret()];
    assert_eq!(request.hosts, hosts(&["a.test", "*.a.test", "*.b.a.test"]));
    assert_eq!(request.dns_hosts, request.hosts);
}
