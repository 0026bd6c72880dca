//! The shapes of large documents: which item is repeated, and in which field of which kind.

use std::collections::BTreeMap;
use std::sync::Mutex;

use axum::body::Bytes;
use serde_json::{Value, json};

/// This size is just below the limit of a request's body.
pub(super) const BODY_BYTES_MAX: usize = (3 << 20) - 4096;
/// This size is beyond what a server accepts from a webhook.
const RESPONSE_BYTES_MAX: usize = (16 << 20) - 4096;

/// What receives a document.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    ConfigMap,
    Deployment,
    Pod,
    Endpoints,
    EndpointSlice,
    /// A custom kind that preserves unknown fields.
    Blob,
    /// A custom kind with a CEL rule of quadratic cost.
    PortList,
    /// A SelfSubjectAccessReview, which every user may create.
    Review,
    DeleteOptions,
    /// The response of a mutating webhook.
    WebhookResponse,
    /// The patch in such a response.
    WebhookPatch,
    /// The response of an APIService.
    AggregatedResponse,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Field {
    Known,
    /// The server drops the field.
    Unknown,
    /// Each item fails validation, so that 422 is the result of processing the whole document.
    Invalid,
    /// A preserved field whose value is YAML with aliases.
    Aliased,
}

#[derive(Debug, Clone)]
pub(super) struct Shape {
    pub(super) name: String,
    pub(super) target: Target,
    pub(super) field: Field,
    /// A JSON pointer to the field.
    pub(super) pointer: &'static str,
    /// The field's value, with `@` in place of the items.
    frame: String,
    /// An item with its separator. A run of `#` becomes the item's number.
    item: String,
    pub(super) protobuf: Option<Protobuf>,
    pub(super) bytes_max: usize,
}

/// A shape in protobuf.
#[derive(Debug, Clone)]
pub(super) struct Protobuf {
    /// The field numbers from the object down to the message with the items.
    pub(super) path: &'static [u32],
    /// Fields that this message needs besides the items.
    pub(super) siblings: Vec<u8>,
    pub(super) item: Vec<u8>,
}

impl Target {
    /// The kinds of which an object `small` exists, for updates and patches.
    pub(super) const UPDATED: [Self; 6] = [
        Self::ConfigMap,
        Self::Deployment,
        Self::Endpoints,
        Self::EndpointSlice,
        Self::Blob,
        Self::PortList,
    ];

    pub(super) fn collection(self) -> &'static str {
        match self {
            Self::ConfigMap | Self::DeleteOptions => "/api/v1/namespaces/load/configmaps",
            Self::Deployment => "/apis/apps/v1/namespaces/load/deployments",
            Self::Pod => "/api/v1/namespaces/load/pods",
            Self::Endpoints => "/api/v1/namespaces/load/endpoints",
            Self::EndpointSlice => "/apis/discovery.k8s.io/v1/namespaces/load/endpointslices",
            Self::Blob | Self::WebhookResponse | Self::WebhookPatch => {
                "/apis/load.test/v1/namespaces/load/blobs"
            }
            Self::PortList => "/apis/load.test/v1/namespaces/load/portlists",
            Self::Review => "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews",
            Self::AggregatedResponse => "/apis/remote.test/v1/namespaces/load/reports",
        }
    }

    /// A small valid document.
    pub(super) fn base(self, name: &str) -> Value {
        let containers = json!([{"name": "c", "image": "i"}]);
        let mut base = match self {
            Self::ConfigMap => json!({"apiVersion": "v1", "kind": "ConfigMap"}),
            Self::Deployment => json!({
                "apiVersion": "apps/v1",
                "kind": "Deployment",
                "spec": {
                    "replicas": 0,
                    "selector": {"matchLabels": {"app": "load"}},
                    "template": {"metadata": {"labels": {"app": "load"}}, "spec": {"containers": containers}},
                },
            }),
            // No node has this label, so the scheduler retains the pod.
            Self::Pod => json!({
                "apiVersion": "v1",
                "kind": "Pod",
                "spec": {"nodeSelector": {"pool": "none"}, "containers": containers},
            }),
            Self::Endpoints => json!({"apiVersion": "v1", "kind": "Endpoints"}),
            Self::EndpointSlice => json!({
                "apiVersion": "discovery.k8s.io/v1",
                "kind": "EndpointSlice",
                "addressType": "IPv4",
                "endpoints": [],
            }),
            Self::Blob | Self::WebhookResponse | Self::WebhookPatch => {
                json!({"apiVersion": "load.test/v1", "kind": "Blob"})
            }
            Self::PortList => json!({"apiVersion": "load.test/v1", "kind": "PortList"}),
            Self::AggregatedResponse => json!({"apiVersion": "remote.test/v1", "kind": "Report"}),
            Self::Review => {
                return json!({
                    "apiVersion": "authorization.k8s.io/v1",
                    "kind": "SelfSubjectAccessReview",
                    "spec": {"nonResourceAttributes": {"path": "/", "verb": "get"}},
                });
            }
            Self::DeleteOptions => {
                return json!({"apiVersion": "v1", "kind": "DeleteOptions", "dryRun": ["All"]});
            }
        };
        base["metadata"] = json!({"name": name, "labels": {"app": "load"}});
        base
    }

    /// The fields of [`Self::base`] in protobuf, except for the one that shapes fill. Numbers are those of
    /// k8s.io/api's generated.proto.
    pub(super) fn protobuf_base(self, name: &str) -> Vec<u8> {
        let metadata = field(1, field(1, name));
        match self {
            Self::EndpointSlice => [metadata, field(4, "IPv4")].concat(),
            Self::Review => Vec::new(),
            _ => metadata,
        }
    }
}

/// A length-delimited field of protobuf.
pub(super) fn field(number: u32, content: impl AsRef<[u8]>) -> Vec<u8> {
    let content = content.as_ref();
    let mut encoded = Vec::with_capacity(content.len() + 8);
    prost::encoding::encode_key(number, prost::encoding::WireType::LengthDelimited, &mut encoded);
    prost::encoding::encode_varint(content.len() as u64, &mut encoded);
    encoded.extend_from_slice(content);
    encoded
}

/// As many copies of `item` as fit into `bytes`, and at least one. Each sequence is built once.
pub(super) fn repeat(item: &[u8], bytes: usize) -> Bytes {
    static CACHE: Mutex<BTreeMap<Vec<u8>, Bytes>> = Mutex::new(BTreeMap::new());

    let count = (bytes / item.len()).max(1);
    let length = count * item.len();
    let mut cache = CACHE.lock().unwrap();
    let sequence = cache.entry(item.to_vec()).or_default();
    if sequence.len() < length {
        *sequence = numbered(item, count).into();
    }
    sequence.slice(..length)
}

fn numbered(item: &[u8], count: usize) -> Vec<u8> {
    let mut sequence = item.repeat(count);
    let Some(start) = item.windows(4).position(|window| window == b"####") else {
        return sequence;
    };

    let width = item[start..].iter().take_while(|byte| **byte == b'#').count();
    for (index, copy) in sequence.chunks_mut(item.len()).enumerate() {
        let mut rest = index;
        for digit in copy[start..start + width].iter_mut().rev() {
            *digit = b"0123456789"[rest % 10];
            rest /= 10;
        }
    }
    sequence
}

impl Shape {
    fn new(target: Target, name: &str, pointer: &'static str, frame: &str, item: &str) -> Self {
        Self {
            name: format!("{target:?}: {name}"),
            target,
            field: Field::Known,
            pointer,
            frame: frame.to_string(),
            item: item.to_string(),
            protobuf: None,
            bytes_max: BODY_BYTES_MAX,
        }
    }

    fn with_field(mut self, field: Field) -> Self {
        self.field = field;
        self
    }

    fn with_bytes_max(mut self, bytes_max: usize) -> Self {
        self.bytes_max = bytes_max;
        self
    }

    fn with_protobuf(mut self, path: &'static [u32], siblings: Vec<u8>, item: Vec<u8>) -> Self {
        self.protobuf = Some(Protobuf { path, siblings, item });
        self
    }

    /// The size of the smallest document of this shape.
    pub(super) fn bytes_min(&self) -> usize {
        self.item.len()
    }

    /// The field's value, with about `bytes` of items.
    pub(super) fn value(&self, bytes: usize) -> Vec<u8> {
        let items = repeat(self.item.as_bytes(), bytes);
        let items = items.strip_suffix(b",").unwrap_or(&items);
        let (before, after) = self.frame.split_once('@').unwrap();
        [before.as_bytes(), items, after.as_bytes()].concat()
    }

    /// `text` with the field's value in place of the JSON string `"@"`.
    pub(super) fn fill(&self, text: &str, bytes: usize) -> Vec<u8> {
        let (before, after) = text.split_once(r#""@""#).unwrap();
        [before.as_bytes(), &self.value(bytes), after.as_bytes()].concat()
    }
}

pub(super) fn all() -> Vec<Shape> {
    let mut shapes = Vec::new();
    for target in [Target::ConfigMap, Target::Review, Target::DeleteOptions] {
        for mut shape in free_form(target) {
            shape.name += " in an unknown field";
            shapes.push(shape.with_field(Field::Unknown));
        }
    }

    shapes.extend(free_form(Target::Blob));
    for target in [
        Target::WebhookResponse,
        Target::WebhookPatch,
        Target::AggregatedResponse,
    ] {
        let responses = free_form(target).into_iter().take(3);
        shapes.extend(responses.map(|shape| shape.with_bytes_max(RESPONSE_BYTES_MAX)));
    }

    shapes.extend(aliases());
    shapes.extend(containers(Target::Pod, "/spec/containers"));
    // A Deployment's other fields are too many to write in protobuf by hand.
    for mut shape in containers(Target::Deployment, "/spec/template/spec/containers") {
        shape.protobuf = None;
        shapes.push(shape);
    }

    shapes.extend(other_known_fields());
    shapes
}

/// Shapes for a field without a schema.
fn free_form(target: Target) -> Vec<Shape> {
    let nested = format!("{}0{},", r#"{"a":"#.repeat(50), "}".repeat(50));
    let values = [
        ("a long string", r#""@""#, "x"),
        ("tiny maps", "[@]", r#"{"a":0},"#),
        ("nested maps", "[@]", nested.as_str()),
        ("many keys", "{@}", r#######""######":0,"#######),
        ("zeros", "[@]", "0,"),
        ("empty arrays", "[@]", "[],"),
        ("empty objects", "[@]", "{},"),
    ];
    let shapes = values.map(|(name, frame, item)| Shape::new(target, name, "/x", frame, item));
    shapes.to_vec()
}

fn aliases() -> [Shape; 3] {
    let flat = format!("[&a [@]{}]", ", *a".repeat(99));
    let string = format!(r#"[&a "@"{}]"#, ", *a".repeat(99));
    let nested = format!(
        "[&a [@], &b [*a{}], &c [*b{}], [*c{}]]",
        ", *a".repeat(9),
        ", *b".repeat(9),
        ", *c".repeat(9)
    );
    let shapes = [
        Shape::new(Target::Blob, "aliases of tiny maps", "/x", &flat, r#"{"a":0},"#),
        Shape::new(Target::Blob, "aliases of a string", "/x", &string, "x"),
        Shape::new(Target::Blob, "nested aliases", "/x", &nested, r#"{"a":0},"#),
    ];
    shapes.map(|shape| shape.with_field(Field::Aliased))
}

fn containers(target: Target, pointer: &'static str) -> [Shape; 4] {
    let container = r#######"{"name":"c######","image":"i"},"#######;
    let env = r#"[{"name":"c","image":"i","env":[@]}]"#;
    let ports = r#"[{"name":"c","image":"i","ports":[@]}]"#;
    let port = r#####"{"containerPort":1####},"#####;
    let named = [field(1, "c"), field(2, "i")].concat();
    let numbered = field(2, [field(1, "c######"), field(2, "i")].concat());

    [
        Shape::new(target, "containers", pointer, "[@]", container).with_protobuf(&[2], Vec::new(), numbered),
        Shape::new(target, "empty containers", pointer, "[@]", "{},")
            .with_field(Field::Invalid)
            .with_protobuf(&[2], Vec::new(), field(2, "")),
        Shape::new(
            target,
            "env entries",
            pointer,
            env,
            r#######"{"name":"E######"},"#######,
        )
        .with_protobuf(&[2, 2], named, field(7, field(1, "E######"))),
        // More items would repeat port numbers.
        Shape::new(target, "ports", pointer, ports, port).with_bytes_max(10_000 * port.len()),
    ]
}

fn other_known_fields() -> Vec<Shape> {
    let entry = r#######""######":"","#######;
    let address = r#"{"ip":"192.0.2.1"},"#;
    let subsets = r#"[{"addresses":[@],"ports":[{"port":80}]}]"#;
    let addresses: Vec<String> = (1..=100).map(|host| format!("192.0.2.{host}")).collect();
    let endpoint = format!("{},", json!({"addresses": addresses}));
    let group = format!("{},", json!((0..400).collect::<Vec<u32>>()));
    let path = "/spec/nonResourceAttributes/path";
    let config_map = Target::ConfigMap;

    vec![
        Shape::new(config_map, "a long value", "/data", r#"{"a":"@"}"#, "x").with_protobuf(
            &[2, 2],
            Vec::new(),
            b"x".to_vec(),
        ),
        Shape::new(config_map, "many keys", "/data", "{@}", entry).with_protobuf(
            &[],
            Vec::new(),
            field(2, field(1, "######")),
        ),
        Shape::new(config_map, "labels", "/metadata/labels", "{@}", entry),
        Shape::new(
            config_map,
            "invalid labels",
            "/metadata/labels",
            "{@}",
            r#######""-######":"","#######,
        )
        .with_field(Field::Invalid),
        Shape::new(Target::Endpoints, "addresses", "/subsets", subsets, address).with_protobuf(
            &[2],
            Vec::new(),
            field(1, field(1, "192.0.2.1")),
        ),
        Shape::new(Target::EndpointSlice, "endpoints", "/endpoints", "[@]", &endpoint).with_protobuf(
            &[],
            Vec::new(),
            field(2, field(1, "192.0.2.1").repeat(100)),
        ),
        // The schema allows ten groups.
        Shape::new(Target::PortList, "an expensive rule", "/groups", "[@]", &group)
            .with_bytes_max(10 * group.len()),
        Shape::new(Target::Review, "a long path", path, r#""@""#, "x").with_protobuf(
            &[2, 2, 1],
            Vec::new(),
            b"x".to_vec(),
        ),
        Shape::new(Target::DeleteOptions, "dry runs", "/dryRun", "[@]", r#""All","#),
    ]
}
