//! The objects that svcnet creates for the ingress and for Gateways.

use svcnet_e2e::{Lab, until};

use super::{POOL, get};

const GATEWAY: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: door}
spec: {gatewayClassName: svcnet, listeners: [{name: web, port: 8080, protocol: HTTP}]}
";

fn try_kubectl(lab: &Lab, command: &str) -> Option<String> {
    let ran = lab.kubectl(&command.split(' ').collect::<Vec<_>>());
    ran.ok.then_some(ran.out)
}

#[test]
fn objects_take_no_address_without_need_and_return_after_a_deletion() {
    let lab = Lab::up(&["--nodes", "1"]);
    lab.apply(&POOL.replace("-172.30.0.250", "/32"));
    lab.apply(GATEWAY);
    until("the Gateway has the only address", || {
        (lab.value("gateway/door", "{.status.addresses[0].value}")? == "172.30.0.240").then_some(())
    });
    let service = "-n ingress-nginx get service ingress-nginx-controller";
    assert_eq!(try_kubectl(&lab, service), None);

    let slices = "endpointslices -l kubernetes.io/service-name=svcnet-gateway-door -o name";
    let has_slices =
        || try_kubectl(&lab, &format!("get {slices}")).filter(|names| names.lines().count() == 2);
    until("the Gateway has a slice for each family", has_slices);
    try_kubectl(&lab, &format!("delete {slices}")).unwrap();
    until("the slices return", has_slices);

    lab.pod("a", "n1", "app=a");
    try_kubectl(&lab, "expose pod a --port=80").unwrap();
    try_kubectl(&lab, "create ingress w --rule=w.test/*=a:80").unwrap();
    let patch = r#"-n ingress-nginx patch configmap ingress-nginx-controller -p {"data":{"hsts":"false"}}"#;
    let is_complete = || {
        for command in [service, patch, "get ingressclass/nginx gatewayclass/svcnet"] {
            try_kubectl(&lab, command)?;
        }
        (get(&lab, "172.30.0.11", &["http://w.test/"]) == "a").then_some(())
    };
    until("all objects exist", is_complete);

    try_kubectl(
        &lab,
        "delete namespace/ingress-nginx ingressclass/nginx gatewayclass/svcnet",
    )
    .unwrap();
    until("all objects return", is_complete);
    until("the Pod of the ingress returns", || {
        try_kubectl(&lab, "-n ingress-nginx get pod ingress-nginx-controller-n1")
    });
}
