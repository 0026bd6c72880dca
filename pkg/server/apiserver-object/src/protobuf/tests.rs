use proptest::prelude::*;
use prost::encoding::{WireType, encode_key, encode_varint};
use serde_json::json;

use super::*;

mod extension;

/// A message written by hand: the same wire form that Go writes.
#[derive(Default)]
struct Writer {
    encoded: Vec<u8>,
}

impl AsRef<[u8]> for Writer {
    fn as_ref(&self) -> &[u8] {
        &self.encoded
    }
}

impl Writer {
    fn bytes(mut self, number: u32, bytes: impl AsRef<[u8]>) -> Self {
        encode_key(number, WireType::LengthDelimited, &mut self.encoded);
        encode_varint(bytes.as_ref().len() as u64, &mut self.encoded);
        self.encoded.extend_from_slice(bytes.as_ref());
        self
    }

    fn int(mut self, number: u32, value: u64) -> Self {
        encode_key(number, WireType::Varint, &mut self.encoded);
        encode_varint(value, &mut self.encoded);
        self
    }
}

fn body(api_version: &str, kind: &str, raw: Writer) -> Vec<u8> {
    let type_meta = Writer::default().bytes(1, api_version).bytes(2, kind);
    let unknown = Writer::default()
        .bytes(1, type_meta)
        .bytes(2, raw)
        .bytes(3, "")
        .bytes(4, "");
    [MAGIC, unknown.encoded.as_slice()].concat()
}

#[test]
fn a_body_weighs_at_least_as_much_as_what_it_decodes_to() {
    let port = Writer::default().int(3, 80);
    let owner = Writer::default()
        .bytes(1, "a")
        .bytes(7, Writer::default().bytes(1, r#"{"f:a":{"f:b":{}}}"#));

    let mut metadata = Writer::default();
    let mut spec = Writer::default();
    for index in 0..1000_u32 {
        let label = Writer::default().bytes(1, index.to_string());
        metadata = metadata.bytes(11, label);
        spec = spec.bytes(1, &port).bytes(1, "");
    }

    for _ in 0..1000 {
        metadata = metadata.bytes(17, &owner);
    }

    let body = body(
        "v1",
        "Service",
        Writer::default().bytes(1, metadata).bytes(2, spec),
    );
    let actual = crate::weight::of(&decode(&body).unwrap());
    // The envelope's `apiVersion` and `kind` are not counted.
    let estimate = weight(&body, usize::MAX) + 200;

    assert!(
        (actual..2 * actual).contains(&estimate),
        "{estimate}, not {actual}"
    );
}

#[test]
fn a_service_as_kubectl_sends_it() {
    let label = Writer::default().bytes(1, "app").bytes(2, "made");
    let meta = Writer::default()
        .bytes(1, "made")
        .bytes(2, "")
        .bytes(8, "")
        .bytes(11, label);

    let target = Writer::default().int(1, 0).int(2, 8080).bytes(3, "");
    let port = Writer::default()
        .bytes(1, "80-8080")
        .bytes(2, "TCP")
        .int(3, 80)
        .bytes(4, target)
        .int(5, 0);
    let spec = Writer::default()
        .bytes(1, port)
        .bytes(3, "")
        .bytes(4, "NodePort")
        .bytes(7, "")
        .int(13, 0)
        .int(20, 0);

    let raw = Writer::default()
        .bytes(1, meta)
        .bytes(2, spec)
        .bytes(3, Writer::default().bytes(1, ""));

    assert_eq!(
        decode(&body("v1", "Service", raw)).unwrap(),
        json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": "made", "labels": {"app": "made"}},
            "spec": {
                "ports": [{"name": "80-8080", "protocol": "TCP", "port": 80, "targetPort": 8080}],
                "type": "NodePort",
                "allocateLoadBalancerNodePorts": false,
            },
            "status": {"loadBalancer": {}},
        })
    );
}

#[test]
fn an_attachment_as_an_attacher_sends_it() {
    let spec = Writer::default()
        .bytes(1, "disk.example.com")
        .bytes(2, Writer::default().bytes(1, "data"))
        .bytes(3, "n1");
    let error = Writer::default().bytes(1, "").bytes(2, "busy").int(3, 9);
    let status = Writer::default().int(1, 0).bytes(3, error);
    let raw = Writer::default().bytes(2, spec).bytes(3, status);

    assert_eq!(
        decode(&body("storage.k8s.io/v1", "VolumeAttachment", raw)).unwrap(),
        json!({
            "apiVersion": "storage.k8s.io/v1",
            "kind": "VolumeAttachment",
            "spec": {
                "attacher": "disk.example.com",
                "source": {"persistentVolumeName": "data"},
                "nodeName": "n1",
            },
            "status": {"attached": false, "attachError": {"message": "busy", "errorCode": 9}},
        })
    );
}

#[test]
fn unset_flags_of_a_persistent_volume_source_are_omitted() {
    let iscsi = Writer::default()
        .bytes(1, "portal")
        .int(6, 0)
        .int(8, 0)
        .int(11, 0);
    let source = Writer::default().bytes(7, iscsi);
    let spec = Writer::default().bytes(2, source);
    let raw = Writer::default().bytes(2, spec);

    let volume = decode(&body("v1", "PersistentVolume", raw)).unwrap();

    assert_eq!(volume["spec"], json!({"iscsi": {"targetPortal": "portal"}}));
}

#[test]
fn embedded_structs_times_and_bytes_take_their_json_form() {
    let data = Writer::default().bytes(1, "key").bytes(2, [0xff, 0]);
    let meta = Writer::default()
        .bytes(1, "s")
        .bytes(8, Writer::default().int(1, 1_700_000_000));
    let secret = decode(&body(
        "v1",
        "Secret",
        Writer::default().bytes(1, meta).bytes(2, data),
    ))
    .unwrap();

    assert_eq!(secret["data"], json!({"key": "/wA="}));
    assert_eq!(secret["metadata"]["creationTimestamp"], "2023-11-14T22:13:20Z");

    // Volume embeds VolumeSource: { name, volumeSource: { emptyDir } } is { name, emptyDir }.
    let source = Writer::default().bytes(2, Writer::default().bytes(1, "Memory"));
    let volume = Writer::default().bytes(1, "tmp").bytes(2, source);
    let pod = Writer::default().bytes(2, Writer::default().bytes(1, volume));
    let pod = decode(&body("v1", "Pod", pod)).unwrap();

    assert_eq!(
        pod["spec"]["volumes"],
        json!([{"name": "tmp", "emptyDir": {"medium": "Memory"}}])
    );
}

#[test]
fn an_ingress_as_kubectl_sends_it() {
    let port = Writer::default().bytes(1, "").int(2, 80);
    let service = Writer::default().bytes(1, "web").bytes(2, port);
    let backend = Writer::default().bytes(4, service);
    let path = Writer::default()
        .bytes(1, "/")
        .bytes(2, backend)
        .bytes(3, "Prefix");

    // IngressRule embeds IngressRuleValue.
    let value = Writer::default().bytes(1, Writer::default().bytes(1, path));
    let rule = Writer::default().bytes(1, "a.example.com").bytes(2, value);
    let spec = Writer::default().bytes(3, rule).bytes(4, "nginx");

    let raw = Writer::default()
        .bytes(1, Writer::default().bytes(1, "web"))
        .bytes(2, spec)
        .bytes(3, Writer::default().bytes(1, ""));

    assert_eq!(
        decode(&body("networking.k8s.io/v1", "Ingress", raw)).unwrap()["spec"],
        json!({
            "ingressClassName": "nginx",
            "rules": [{
                "host": "a.example.com",
                "http": {
                    "paths": [{
                        "path": "/",
                        "pathType": "Prefix",
                        "backend": {"service": {"name": "web", "port": {"number": 80}}},
                    }],
                },
            }],
        })
    );
}

/// `kubectl delete --now` and the last deletion of a kubelet mean no grace period, which is not the default
/// one.
#[test]
fn zeros_that_a_client_has_set_are_kept() {
    let options = Writer::default().int(1, 0).int(3, 0);
    assert_eq!(
        decode(&body("v1", "DeleteOptions", options)).unwrap(),
        json!({
            "apiVersion": "v1",
            "kind": "DeleteOptions",
            "gracePeriodSeconds": 0,
            "orphanDependents": false,
        })
    );

    let security = Writer::default().int(4, 0).int(7, 0);
    let container = Writer::default()
        .bytes(1, "c")
        .bytes(15, security)
        .int(16, 0)
        .int(18, 0);
    let toleration = Writer::default().bytes(1, "").bytes(2, "Exists").int(5, 0);

    let spec = Writer::default()
        .bytes(2, container)
        .int(11, 0)
        .bytes(22, toleration);
    let pod = decode(&body("v1", "Pod", Writer::default().bytes(2, spec))).unwrap();

    assert_eq!(
        pod["spec"],
        json!({
            "containers": [{
                "name": "c",
                "securityContext": {"runAsUser": 0, "allowPrivilegeEscalation": false},
            }],
            "tolerations": [{"operator": "Exists", "tolerationSeconds": 0}],
        })
    );
}

#[test]
fn volumes_of_the_downward_api_keep_their_source() {
    let file = Writer::default()
        .bytes(1, "labels")
        .bytes(2, Writer::default().bytes(2, "metadata.labels"));
    let source = Writer::default().bytes(16, Writer::default().bytes(1, file));
    let volume = Writer::default().bytes(1, "info").bytes(2, source);
    let pod = Writer::default().bytes(2, Writer::default().bytes(1, volume));
    let pod = decode(&body("v1", "Pod", pod)).unwrap();

    assert_eq!(
        pod["spec"]["volumes"][0]["downwardAPI"]["items"],
        json!([{"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}}])
    );
}

/// The review that a kubelet sends for a client with a certificate.
#[test]
fn extra_values_of_a_user_are_lists() {
    let extra = Writer::default()
        .bytes(1, "authentication.kubernetes.io/credential-id")
        .bytes(2, Writer::default().bytes(1, "X509SHA256=ab"));
    let spec = Writer::default().bytes(3, "alice").bytes(5, extra);
    let raw = Writer::default().bytes(2, spec);
    let review = decode(&body("authorization.k8s.io/v1", "SubjectAccessReview", raw)).unwrap();

    assert_eq!(
        review["spec"],
        json!({"user": "alice", "extra": {"authentication.kubernetes.io/credential-id": ["X509SHA256=ab"]}})
    );
}

#[test]
fn a_deployment_may_have_no_replicas() {
    let rolling = Writer::default().bytes(2, Writer::default().int(1, 0).int(2, 0));
    let strategy = Writer::default().bytes(2, rolling);
    let spec = Writer::default().int(1, 0).bytes(4, strategy).int(5, 0).int(7, 0);
    let deployment = decode(&body("apps/v1", "Deployment", Writer::default().bytes(2, spec))).unwrap();

    assert_eq!(
        deployment["spec"],
        json!({"replicas": 0, "strategy": {"rollingUpdate": {"maxSurge": 0}}})
    );
}

#[test]
fn other_kinds_and_other_bodies_are_refused() {
    let error = decode(&body("apps/v2", "Deployment", Writer::default())).unwrap_err();
    assert_eq!(error.reason.code(), 415);
    assert_eq!(decode(b"{}").unwrap_err().reason.code(), 400);
}

proptest! {
    #[test]
    fn hostile_bodies_do_no_harm(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
        _ = decode(&bytes);
        _ = decode(&[MAGIC, &bytes].concat());
        _ = decode(&body("v1", "Service", Writer { encoded: bytes.clone() }));
        _ = decode(&body("v1", "Pod", Writer { encoded: bytes }));
    }
}
