//! Two servers on one etcd.

use std::sync::Arc;

use k8s_openapi::api::authentication::v1::TokenReview;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{ConfigMap, Secret, Service, ServiceAccount, ServicePort, ServiceSpec};
use k8s_openapi::api::networking::v1::{IPAddress, ServiceCIDR};
use kube::Api;
use kube::api::{DeleteParams, ObjectMeta, Patch, PatchParams, PostParams};
use kube::core::Status;
use serde_json::json;
use svcnet_poll::future::wait_until;

use crate::etcd::Etcd;
use crate::servers::load::{Load, WriteLog};
use crate::servers::process::Server;

pub(crate) async fn controller_leader(client: &kube::Client) -> String {
    let leases: Api<Lease> = Api::namespaced(client.clone(), "kube-system");
    let lease = leases.get_opt("svcnet-controller").await.ok().flatten();
    lease
        .and_then(|lease| lease.spec?.holder_identity)
        .unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_continue_at_the_other_server_when_one_dies() {
    let etcd = Etcd::start().await;
    let args = Server::etcd_args(&etcd, "a-secret-of-our-own");
    let mut one = Server::new(&etcd.file("one"), "one", &args);
    let mut two = Server::new(&etcd.file("two"), "two", &args);

    let first = one.start().await;
    wait_until("a server runs the controllers", async || {
        controller_leader(&first).await.starts_with("one_")
    })
    .await;
    let second = two.start().await;
    assert_eq!(one.token(), two.token());

    let writes = Arc::new(WriteLog::default());
    let both = one.failover_client(&two).await;
    let loads = [
        Load::start(&both, &writes, "both"),
        Load::start(&second, &writes, "second"),
    ];

    writes.await_writes("writes are answered", 200).await;
    writes.verify(&first).await;

    one.kill();
    // Clients that only know the other server would prove nothing: the clients of both must fail over and
    // create theirs.
    writes.await_writes("writes are answered", 200).await;
    for load in loads {
        load.stop().await;
    }
    writes.verify(&second).await;

    let last = Load::start(&both, &writes, "late");
    writes.await_writes("writes are answered", 20).await;
    last.stop().await;
    let revision = writes.verify(&both).await;

    wait_until("the other server runs the controllers", async || {
        controller_leader(&second).await.starts_with("two_")
    })
    .await;

    // The first server comes back with the full state.
    let first = one.start().await;
    assert!(writes.verify(&first).await >= revision);
}

fn maps(client: &kube::Client) -> Api<ConfigMap> {
    Api::<ConfigMap>::namespaced(client.clone(), "default")
}

fn secrets(client: &kube::Client) -> Api<Secret> {
    Api::<Secret>::namespaced(client.clone(), "default")
}

/// Patches a key of a ConfigMap with each value from 0 to 4.
async fn count_to_four(client: &kube::Client, name: &str, key: &str) {
    let maps = maps(client);
    for value in 0..5 {
        let patch = Patch::Merge(json!({"data": {key: value.to_string()}}));
        maps.patch(name, &PatchParams::default(), &patch).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_see_each_others_writes_at_once_and_share_keys_and_tokens() {
    let etcd = Etcd::start().await;
    let mut one = Server::new(
        &etcd.file("one"),
        "one",
        &Server::etcd_args(&etcd, "a-secret-of-our-own"),
    );
    let first = one.start().await;

    // Another cluster's token cannot decrypt its keys; a missing token yields a message that says where to
    // find it.
    for (token, message) in [("another-one", "--token"), ("", "DATA-DIR/token")] {
        let mut args = Server::etcd_args(&etcd, token);
        if token.is_empty() {
            args.truncate(args.len() - 2);
        }
        let mut unauthorized = Server::new(&etcd.file(&format!("stranger{token}")), "stranger", &args);
        unauthorized.spawn();
        let log = unauthorized.await_startup_failure();
        assert!(log.contains(message), "{log}");
        assert!(log.contains("the cluster") || log.contains("a cluster"), "{log}");
    }

    // An agent's join token cannot decrypt the keys.
    let kubeconfig = one.kubeconfig().display().to_string();
    let created = svcnet_e2e::svcnet(&["token", "create", "--role", "join", "--kubeconfig", &kubeconfig]);
    let mut agent = Server::new(
        &etcd.file("agent"),
        "agent",
        &Server::etcd_args(&etcd, created.text()),
    );
    agent.spawn();
    let log = agent.await_startup_failure();
    assert!(
        log.contains("admits agents only") && log.contains("DATA-DIR/token"),
        "{log}"
    );

    // The full token works as well as the secret in it.
    let mut two = Server::new(&etcd.file("two"), "two", &Server::etcd_args(&etcd, &one.token()));
    let second = two.start().await;

    let params = PostParams::default();
    for turn in 0..20 {
        let (writer, reader) = if turn % 2 == 0 {
            (&first, &second)
        } else {
            (&second, &first)
        };
        let name = format!("m{turn}");
        let map: ConfigMap = serde_json::from_value(json!({"metadata": {"name": name}})).unwrap();
        let created = maps(writer).create(&params, &map).await.unwrap();
        let seen = maps(reader).get(&name).await.unwrap();
        assert_eq!(seen.metadata.resource_version, created.metadata.resource_version);

        // Patches without a resourceVersion never conflict, even while another client changes the object.
        tokio::join!(
            count_to_four(writer, &name, "here"),
            count_to_four(reader, &name, "there")
        );
        let both = maps(writer).get(&name).await.unwrap().data.unwrap();
        assert_eq!(both["here"], "4");
        assert_eq!(both["there"], "4");

        maps(reader)
            .delete(&name, &DeleteParams::default())
            .await
            .unwrap();
        assert!(maps(writer).get_opt(&name).await.unwrap().is_none());
    }

    // Both servers can read Secrets, with their shared key.
    let secret = json!({
        "metadata": {"name": "s"},
        "stringData": {"a": "b"},
    });
    let secret: Secret = serde_json::from_value(secret).unwrap();
    secrets(&first).create(&params, &secret).await.unwrap();
    assert_eq!(
        secrets(&second).get("s").await.unwrap().data.unwrap()["a"].0,
        b"b"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_of_either_server_is_valid_at_the_other() {
    let etcd = Etcd::start().await;
    let args = Server::etcd_args(&etcd, "a-secret-of-our-own");
    let mut one = Server::new(&etcd.file("one"), "one", &args);
    let mut two = Server::new(&etcd.file("two"), "two", &args);
    // Both servers find no signing key, and create one.
    let (first, second) = tokio::join!(one.start(), two.start());

    for (issuer, verifier) in [(&first, &second), (&second, &first)] {
        let accounts: Api<ServiceAccount> = Api::namespaced(issuer.clone(), "default");
        let request = serde_json::from_value(json!({"spec": {"audiences": []}})).unwrap();
        let issued = accounts
            .create_token_request("default", &PostParams::default(), &request)
            .await
            .unwrap();

        let review = json!({"spec": {"token": issued.status.unwrap().token}});
        let reviews: Api<TokenReview> = Api::all(verifier.clone());
        let response = reviews
            .create(&PostParams::default(), &serde_json::from_value(review).unwrap())
            .await
            .unwrap();
        let user = response.status.unwrap().user.unwrap();
        assert_eq!(
            user.username.as_deref(),
            Some("system:serviceaccount:default:default")
        );
    }
}

/// Without an address, the server allocates one.
fn cluster_ip_spec(address: Option<&str>) -> ServiceSpec {
    ServiceSpec {
        cluster_ip: address.map(str::to_string),
        ports: Some(vec![ServicePort {
            port: 80,
            ..Default::default()
        }]),
        ..Default::default()
    }
}

fn node_port_spec(address: Option<&str>, node_port: i32) -> ServiceSpec {
    ServiceSpec {
        type_: Some("NodePort".to_string()),
        cluster_ip: address.map(str::to_string),
        ports: Some(vec![ServicePort {
            port: 80,
            node_port: Some(node_port),
            ..Default::default()
        }]),
        ..Default::default()
    }
}

/// Creates a Service; returns its address, or the server's refusal.
async fn try_create_service(
    client: &kube::Client,
    name: &str,
    spec: ServiceSpec,
) -> Result<String, Box<Status>> {
    let service = Service {
        metadata: ObjectMeta {
            name: Some(name.to_string()),
            ..Default::default()
        },
        spec: Some(spec),
        ..Default::default()
    };

    let services: Api<Service> = Api::namespaced(client.clone(), "default");
    match services.create(&PostParams::default(), &service).await {
        Ok(created) => Ok(created.spec.unwrap().cluster_ip.unwrap()),
        Err(kube::Error::Api(status)) => Err(status),
        Err(error) => panic!("{error}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn allocations_at_one_server_hold_at_the_other() {
    let etcd = Etcd::start().await;
    let mut args = Server::etcd_args(&etcd, "a-secret-of-our-own");
    // The range has six addresses, two of which belong to `kubernetes` and `kube-dns`.
    args.extend([
        "--service-cluster-ip-range".to_string(),
        "10.77.0.0/29".to_string(),
    ]);
    args.extend(["--cluster-dns".to_string(), "10.77.0.2".to_string()]);
    let mut one = Server::new(&etcd.file("one"), "one", &args);
    let mut two = Server::new(&etcd.file("two"), "two", &args);
    let first = one.start().await;
    let second = two.start().await;
    let post = PostParams::default();

    // A port taken at one server is taken at the other.
    let port = node_port_spec(None, 30_100);
    try_create_service(&first, "web", port.clone()).await.unwrap();
    let refused = try_create_service(&second, "other", port).await.unwrap_err();
    assert!(
        refused.message.contains("provided port is already allocated"),
        "{refused}"
    );

    // Once released at one server, it is free at the other.
    let services: Api<Service> = Api::namespaced(first.clone(), "default");
    services.delete("web", &DeleteParams::default()).await.unwrap();
    let with_fixed_ip = node_port_spec(Some("10.77.0.3"), 30_100);
    try_create_service(&second, "other", with_fixed_ip).await.unwrap();

    // This Service has more ports than etcd accepts operations in one transaction.
    let mut ports = Vec::new();
    for index in 0..130 {
        ports.push(json!({
            "name": format!("p{index}"),
            "port": 1000 + index,
            "nodePort": 31_000 + index,
        }));
    }

    let multi_port = json!({
        "metadata": {"name": "many"},
        "spec": {
            "type": "NodePort",
            "clusterIP": "10.77.0.4",
            "ports": ports,
        },
    });
    let multi_port: Service = serde_json::from_value(multi_port).unwrap();
    services.create(&post, &multi_port).await.unwrap();

    let port = node_port_spec(Some("10.77.0.5"), 31_129);
    let refused = try_create_service(&second, "late", port.clone())
        .await
        .unwrap_err();
    assert!(
        refused.message.contains("provided port is already allocated"),
        "{refused}"
    );

    services.delete("many", &DeleteParams::default()).await.unwrap();
    try_create_service(&second, "late", port).await.unwrap();
    services.delete("late", &DeleteParams::default()).await.unwrap();

    // The same holds for an address, and for an exhausted range.
    let taken = try_create_service(&first, "a", cluster_ip_spec(Some("10.77.0.5")))
        .await
        .unwrap();
    let refused = try_create_service(&second, "b", cluster_ip_spec(Some(taken.as_str())))
        .await
        .unwrap_err();
    assert!(
        refused.message.contains("provided IP is already allocated"),
        "{refused}"
    );

    for turn in 0..2 {
        try_create_service(&first, &format!("fill{turn}"), cluster_ip_spec(None))
            .await
            .unwrap();
    }
    for client in [&first, &second] {
        let refused = try_create_service(client, "full", cluster_ip_spec(None))
            .await
            .unwrap_err();
        assert!(refused.message.contains("failed to allocate"), "{refused}");
    }

    // A range created at one server is used by the other at once.
    let ranges: Api<ServiceCIDR> = Api::all(first.clone());
    let range = json!({
        "metadata": {"name": "more"},
        "spec": {"cidrs": ["10.78.0.0/29"]},
    });
    ranges
        .create(&post, &serde_json::from_value(range).unwrap())
        .await
        .unwrap();
    let drawn = try_create_service(&second, "drawn", cluster_ip_spec(None))
        .await
        .unwrap();
    assert!(drawn.starts_with("10.78.0."), "{drawn}");

    // An address that belongs to another object, here a Gateway, is never allocated to a Service.
    let addresses: Api<IPAddress> = Api::all(first.clone());
    let foreign_address = if drawn == "10.78.0.6" {
        "10.78.0.5"
    } else {
        "10.78.0.6"
    };

    let foreign = json!({
        "metadata": {"name": foreign_address},
        "spec": {
            "parentRef": {
                "group": "gateway.networking.k8s.io",
                "resource": "gateways",
                "namespace": "edge",
                "name": "front",
            },
        },
    });
    addresses
        .create(&post, &serde_json::from_value(foreign).unwrap())
        .await
        .unwrap();

    let spec_with_foreign_ip = cluster_ip_spec(Some(foreign_address));
    let refused = try_create_service(&second, "gateway", spec_with_foreign_ip.clone())
        .await
        .unwrap_err();
    assert!(
        refused.message.contains("provided IP is already allocated"),
        "{refused}"
    );

    addresses
        .delete(foreign_address, &DeleteParams::default())
        .await
        .unwrap();
    try_create_service(&second, "gateway", spec_with_foreign_ip)
        .await
        .unwrap();

    // A range is deleted once none of its addresses is in use, whichever server got the request.
    let second_ranges: Api<ServiceCIDR> = Api::all(second.clone());
    second_ranges
        .delete("more", &DeleteParams::default())
        .await
        .unwrap();
    let terminating = second_ranges.get("more").await.unwrap();
    assert!(terminating.metadata.deletion_timestamp.is_some());

    for name in ["drawn", "gateway"] {
        services.delete(name, &DeleteParams::default()).await.unwrap();
    }
    wait_until("the range is deleted", async || {
        ranges.get_opt("more").await.unwrap().is_none()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_with_a_revoked_token_starts_as_long_as_it_has_the_clusters_keys() {
    let etcd = Etcd::start().await;
    let mut one = Server::new(
        &etcd.file("one"),
        "one",
        &Server::etcd_args(&etcd, "a-secret-of-our-own"),
    );
    one.start().await;
    let old = one.token();
    let mut two = Server::new(&etcd.file("two"), "two", &Server::etcd_args(&etcd, &old));
    two.start().await;

    let kubeconfig = one.kubeconfig().display().to_string();
    let revoked = svcnet_e2e::svcnet(&["token", "revoke", "server", "--kubeconfig", &kubeconfig]);
    assert!(revoked.ok, "{revoked:?}");
    let new = one.token();
    assert_ne!(new, old);

    // The only host whose file has the new token is lost.
    one.kill();
    std::fs::remove_dir_all(etcd.file("one")).unwrap();
    two.stop();
    two.start().await;
    assert_eq!(two.token(), new);

    let mut unauthorized = Server::new(
        &etcd.file("stranger"),
        "stranger",
        &Server::etcd_args(&etcd, &old),
    );
    unauthorized.spawn();
    let log = unauthorized.await_startup_failure();
    assert!(log.contains("the token cannot decrypt"));
}
