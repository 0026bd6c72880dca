//! CertificateSigningRequests: validation, approval, and the certificates that the server issues.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use rcgen::{CertificateParams, DnType, DnValue, KeyPair};
use serde_json::{Value, json};
use svcnet_poll::future::wait_until;
use x509_parser::pem::parse_x509_pem;

use crate::actor::{Actor, create, grant, rule};
use crate::harness::{TestServer, write_private};

const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
const GROUP: &str = "certificates.k8s.io";
const CLIENT: &str = "kubernetes.io/kube-apiserver-client";

/// A request for the user `alice` in the group `dev` and another one.
fn request(name: &str, signer: &str, key: &KeyPair, group: impl Into<DnValue>) -> Value {
    let mut params = CertificateParams::new(["alice.example".to_string()]).unwrap();
    let subject = &mut params.distinguished_name;
    subject.push(DnType::CommonName, "alice");
    subject.push(DnType::OrganizationName, "dev");
    subject.push(DnType::CustomDnType(vec![2, 5, 4, 10]), group);

    let pem = params.serialize_request(key).unwrap().pem().unwrap();
    json!({
        "metadata": {"name": name},
        "spec": {"request": STANDARD.encode(pem), "signerName": signer, "usages": ["client auth"]},
    })
}

fn conditions(types: &[&str]) -> Value {
    let conditions: Value = types
        .iter()
        .map(|type_| json!({"type": type_, "status": "True"}))
        .collect();
    json!({"status": {"conditions": conditions}})
}

async fn status_of(server: &TestServer, name: &str) -> Value {
    server.get(&format!("{REQUESTS}/{name}")).await.body["status"].take()
}

/// Creates and approves a request. Returns its status once the signer has handled it.
async fn approve_and_wait(server: &TestServer, request: Value) -> Value {
    let name = request["metadata"]["name"].as_str().unwrap().to_string();
    create(server, REQUESTS, request).await;
    server.kubectl(&["certificate", "approve", &name]).await;

    wait_until("signed", async || {
        let status = status_of(server, &name).await;
        status["certificate"].is_string() || status["conditions"][1].is_object()
    })
    .await;
    status_of(server, &name).await
}

/// Makes kubectl use the certificate. Returns its lifetime in seconds.
fn log_in(server: &mut TestServer, status: &Value, key: &KeyPair) -> i64 {
    let mut config: Value =
        serde_saphyr::from_str(&std::fs::read_to_string(&server.kubeconfig).unwrap()).unwrap();
    config["users"][0]["user"] = json!({
        "client-certificate-data": status["certificate"],
        "client-key-data": STANDARD.encode(key.serialize_pem()),
    });
    write_private(&server.path("alice"), &config.to_string());
    server.user_kubeconfig = Some(server.path("alice"));

    let issued = STANDARD.decode(status["certificate"].as_str().unwrap()).unwrap();
    let (_, pem) = parse_x509_pem(&issued).unwrap();
    let certificate = pem.parse_x509().unwrap();
    let usage = certificate.extended_key_usage().unwrap().unwrap().value;
    assert!(usage.client_auth);
    assert!(!usage.server_auth);
    assert!(!certificate.is_ca());
    assert!(certificate.subject_alternative_name().unwrap().is_some());

    certificate.validity().not_after.timestamp() - certificate.validity().not_before.timestamp()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_approved_request_creates_a_user_that_can_be_revoked() {
    let mut server = TestServer::start().await;
    let key = KeyPair::generate().unwrap();
    let whoami = [
        "auth",
        "whoami",
        "-o",
        "jsonpath={.status.userInfo.username} {.status.userInfo.groups}",
    ];
    let mut first = request("first", CLIENT, &key, "ops");
    first["spec"]["expirationSeconds"] = 3600.into();

    let status = approve_and_wait(&server, first).await;
    let selector = format!("--field-selector=spec.signerName={CLIENT}");
    let table = server.kubectl(&["get", "csr", "--no-headers", &selector]).await;
    assert_eq!(
        table.split_whitespace().collect::<Vec<_>>()[4..],
        ["60m", "Approved,Issued"]
    );
    assert_eq!(log_in(&mut server, &status, &key), 3900);
    assert_eq!(
        server.kubectl(&whoami).await,
        r#"alice ["dev","ops","system:authenticated"]"#
    );

    assert_eq!(server.delete("/svcnet/v1/tokens/users/alice").await.code, 200);

    server.kubectl_error(&whoami, "").await;

    server.user_kubeconfig = None;
    let mut second = request("second", CLIENT, &key, "ops");
    second["spec"]["expirationSeconds"] = i32::MAX.into();
    let status = approve_and_wait(&server, second).await;
    assert_eq!(log_in(&mut server, &status, &key), 365 * 86_400 + 300);
    assert!(
        server
            .kubectl(&whoami)
            .await
            .starts_with(r#"alice ["dev","ops","svcnet:issued-after:"#)
    );

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn privileged_subjects_are_refused() {
    let server = TestServer::start().await;
    let key = KeyPair::generate().unwrap();
    for group in [
        "system:masters",
        "system:nodes",
        "system:controller",
        "system:bootstrappers",
        "svcnet:issued-after:9",
    ] {
        let reason = format!("use of {CLIENT} signer with {group} group is not allowed");
        server
            .post(REQUESTS, &request("a", CLIENT, &key, group))
            .await
            .assert_refused(403, &reason);
    }

    let bmp_string = DnValue::BmpString("system:masters".try_into().unwrap());
    server
        .post(REQUESTS, &request("a", CLIENT, &key, bmp_string))
        .await
        .assert_refused(403, "printable strings");

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_requests_are_not_signed() {
    let server = TestServer::start().await;
    let key = KeyPair::generate().unwrap();
    let valid = request("a", CLIENT, &key, "ops");
    let (_, mut forged) = parse_x509_pem(
        &STANDARD
            .decode(valid["spec"]["request"].as_str().unwrap())
            .unwrap(),
    )
    .unwrap();
    *forged.contents.last_mut().unwrap() ^= 1;

    let forged = format!(
        "-----BEGIN {0}-----\n{1}\n-----END {0}-----\n",
        forged.label,
        STANDARD.encode(&forged.contents)
    );

    for (field, value, reason) in [
        (
            "request",
            json!("YQ=="),
            "\"YQ==\": PEM block type must be CERTIFICATE REQUEST",
        ),
        (
            "request",
            json!(STANDARD.encode(forged)),
            "the signature is invalid",
        ),
        (
            "usages",
            json!(["any", "any"]),
            "spec.usages[1]: Duplicate value: \"any\"",
        ),
        (
            "signerName",
            json!("a/b"),
            "\"a\": should be a domain with at least two segments separated by dots",
        ),
        (
            "expirationSeconds",
            json!(5),
            "may not specify a duration less than 600 seconds",
        ),
    ] {
        let mut invalid = valid.clone();
        invalid["spec"][field] = value;
        server.post(REQUESTS, &invalid).await.assert_refused(422, reason);
    }

    let mut serving = valid.clone();
    serving["spec"]["usages"] = json!(["client auth", "server auth"]);
    let status = approve_and_wait(&server, serving).await;
    assert_eq!(
        status["conditions"][1]["message"],
        "invalid usage for client certificate: server auth"
    );
    assert!(status["certificate"].is_null());

    let kubelet = request("b", "kubernetes.io/kubelet-serving", &key, "system:nodes").to_string();
    let reply = server
        .http_raw(
            Method::POST,
            REQUESTS,
            &[("content-type", "application/json")],
            kubelet,
        )
        .await;
    assert_eq!(reply.code, 201);
    assert!(
        reply.headers["warning"]
            .to_str()
            .unwrap()
            .contains("svcnet signs only")
    );

    server.stop().await;
}

fn certificate_patch(pem: &str) -> Value {
    json!({"status": {"certificate": STANDARD.encode(pem)}})
}

#[tokio::test(flavor = "multi_thread")]
async fn each_subresource_writes_its_own_part() {
    let server = TestServer::start().await;
    let key = KeyPair::generate().unwrap();
    let resources = ["", "/approval", "/status"].map(|part| format!("certificatesigningrequests{part}"));
    grant(
        &server,
        "write",
        "bob",
        json!([rule(
            &["create", "patch"],
            GROUP,
            &resources.each_ref().map(String::as_str)
        )]),
    )
    .await;

    let bob = Actor::user(&server, "bob");
    let request_path = format!("{REQUESTS}/a");
    let approval = format!("{request_path}/approval");
    let status = format!("{request_path}/status");

    let mut submitted = request("a", "example.com/signer", &key, "ops");
    submitted["spec"]["username"] = "alice".into();
    submitted["spec"]["extra"] = json!({"a": ["b"]});
    submitted["status"] = conditions(&["Approved"])["status"].take();
    let created = bob.post(REQUESTS, &submitted).await.body;
    let spec = &created["spec"];
    assert_eq!(spec["username"], "bob");
    assert_eq!(spec["groups"], json!(["system:authenticated"]));
    assert_eq!(spec["extra"], Value::Null);

    submitted["spec"]["signerName"] = CLIENT.into();
    let patched = bob.patch(&request_path, &submitted).await.body;
    assert_eq!(patched["spec"], *spec);
    assert_eq!(patched["status"], json!({}));

    let pem = CertificateParams::default().self_signed(&key).unwrap().pem();
    let approve = conditions(&["Approved"]);
    bob.patch(&approval, &approve)
        .await
        .assert_refused(403, "user not permitted to approve requests with signerName");
    bob.patch(&status, &certificate_patch(&pem))
        .await
        .assert_refused(403, "user not permitted to sign requests with signerName");

    let mut signers = rule(&["approve", "sign"], GROUP, &["signers"]);
    signers["resourceNames"] = json!(["example.com/*"]);
    grant(&server, "signers", "bob", json!([signers])).await;

    bob.patch(&status, &approve)
        .await
        .assert_refused(422, "updates may not add a condition of type \"Approved\"");
    bob.patch(&approval, &conditions(&["Approved", "Denied"]))
        .await
        .assert_refused(422, "mutually exclusive");
    assert!(
        bob.patch(&approval, &approve).await.body["status"]["conditions"][0]["lastUpdateTime"].is_string()
    );
    bob.patch(&approval, &conditions(&["Denied"]))
        .await
        .assert_refused(422, "updates may not remove a condition");

    assert!(bob.patch(&approval, &certificate_patch(&pem)).await.body["status"]["certificate"].is_null());
    bob.patch(&status, &certificate_patch("text"))
        .await
        .assert_refused(422, "must contain at least one CERTIFICATE PEM block");
    assert_eq!(bob.patch(&status, &certificate_patch(&pem)).await.code, 200);
    bob.patch(&status, &certificate_patch(&pem.repeat(2)))
        .await
        .assert_refused(422, "may not modify existing certificate content");

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn old_requests_are_deleted() {
    let server = TestServer::start().await;
    let key = KeyPair::generate().unwrap();
    for name in ["old", "new"] {
        create(&server, REQUESTS, request(name, CLIENT, &key, "ops")).await;
    }

    server.kubectl(&["certificate", "deny", "new"]).await;
    let mut denied = conditions(&["Denied"]);
    denied["status"]["conditions"][0]["lastUpdateTime"] = "2020-01-01T00:00:00Z".into();
    let path = format!("{REQUESTS}/old/approval");
    server
        .http(
            Method::PATCH,
            &path,
            "application/merge-patch+json",
            denied.to_string(),
        )
        .await
        .assert_code(200);

    wait_until("deleted", async || server.get(&path).await.code == 404).await;
    let new = server.get(&format!("{REQUESTS}/new")).await.assert_code(200);
    assert!(new["status"]["certificate"].is_null(), "{new}");

    server.stop().await;
}
