//! A case is a shape and a verb. It yields a request of any size, and finds the largest that is accepted.

use std::cell::Cell;

use http::Method;
use serde_json::{Value, json};

use super::shapes::{self, Field, Shape, Target, field};
use crate::bounds::client::{JSON, MERGE_PATCH, Reply, Request};

/// The name of the objects that updates and patches apply to.
pub(super) const SMALL: &str = "small";
/// How often a JSON patch copies the value that it has added.
const COPIES: usize = 30;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verb {
    Create,
    CreateYaml,
    CreateProtobuf,
    Update,
    MergePatch,
    StrategicPatch,
    JsonPatch,
    CopyPatch,
    Apply,
    Delete,
    DeleteCollection,
    /// A small request for which an extension sends the large document.
    CallExtension,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Accepted,
    TooLarge,
    Throttled,
    TimedOut,
    Unexpected,
}

#[derive(Debug)]
pub(super) struct Case {
    pub(super) name: String,
    pub(super) shape: Shape,
    pub(super) verb: Verb,
    /// The position of the shape in [`shapes::all`], by which the extensions find it.
    shape_index: usize,
    /// The largest size that was accepted.
    pub(super) accepted: Cell<Option<usize>>,
}

pub(super) fn verbs(shape: &Shape) -> Vec<Verb> {
    let mut verbs = vec![Verb::Create, Verb::CreateYaml];
    match shape.target {
        Target::WebhookResponse | Target::WebhookPatch | Target::AggregatedResponse => {
            return vec![Verb::CallExtension];
        }
        Target::DeleteOptions => return vec![Verb::Delete, Verb::DeleteCollection],
        _ if shape.field == Field::Aliased => return vec![Verb::CreateYaml, Verb::Apply],
        // The containers of a pod are immutable.
        Target::Review | Target::Pod => {}
        target => {
            verbs.extend([Verb::Update, Verb::MergePatch, Verb::JsonPatch, Verb::CopyPatch]);
            // Kubernetes fails these with 500: a list item without its key, and an applied field that the
            // schema lacks.
            let is_missing_keys = shape.field == Field::Invalid && target == Target::Deployment;
            if !is_missing_keys && !matches!(target, Target::Blob | Target::PortList) {
                verbs.push(Verb::StrategicPatch);
            }
            if !is_missing_keys && shape.field != Field::Unknown {
                verbs.push(Verb::Apply);
            }
        }
    }

    if shape.protobuf.is_some() {
        verbs.push(Verb::CreateProtobuf);
    }
    verbs
}

impl Case {
    pub(super) fn new(shape_index: usize, shape: &Shape, verb: Verb) -> Self {
        Self {
            name: format!("{}, {verb:?}", shape.name),
            shape: shape.clone(),
            verb,
            shape_index,
            accepted: Cell::new(None),
        }
    }

    pub(super) fn needs_role(&self) -> bool {
        self.shape.target != Target::Review
    }

    /// Whether [`Self::creation`] stores a large object.
    pub(super) fn is_storable(&self) -> bool {
        let is_object = self.shape.target == Target::Pod || Target::UPDATED.contains(&self.shape.target);
        is_object && self.shape.field == Field::Known && self.verb == Verb::Create
    }

    /// A request that changes nothing. `version` is the resourceVersion of the object [`SMALL`], if the kind
    /// requires it in updates.
    pub(super) fn request(&self, bytes: usize, version: Option<&Value>) -> Request {
        let collection = self.shape.target.collection();
        let create = Request::new(Method::POST, format!("{collection}?dryRun=All"));
        let small = format!("{collection}/{SMALL}?dryRun=All&fieldManager=load");
        let patch = Request::new(Method::PATCH, &small);
        let document = self.document(SMALL);

        match self.verb {
            Verb::Create => create.with_body(JSON, self.json(&self.document("dry-run-of-a-creation"), bytes)),
            Verb::CreateYaml => create.with_body("application/yaml", self.yaml(&self.document("new"), bytes)),
            Verb::CreateProtobuf => {
                create.with_body("application/vnd.kubernetes.protobuf", self.protobuf(bytes))
            }
            Verb::Update => {
                let mut document = document;
                if let Some(version) = version {
                    document["metadata"]["resourceVersion"] = version.clone();
                }
                Request::new(Method::PUT, small).with_body(JSON, self.json(&document, bytes))
            }
            Verb::MergePatch => patch.with_body(MERGE_PATCH, self.json(&document, bytes)),
            Verb::StrategicPatch => patch.with_body(
                "application/strategic-merge-patch+json",
                self.json(&document, bytes),
            ),
            Verb::JsonPatch => patch.with_body("application/json-patch+json", self.operations(0, bytes)),
            Verb::CopyPatch => patch.with_body("application/json-patch+json", self.operations(COPIES, bytes)),
            Verb::Apply => Request::new(Method::PATCH, format!("{small}&force=true"))
                .with_body("application/apply-patch+yaml", self.yaml(&document, bytes)),
            Verb::Delete => Request::new(Method::DELETE, format!("{collection}/{SMALL}"))
                .with_body(JSON, self.json(&document, bytes)),
            Verb::DeleteCollection => {
                let path = format!("{collection}?fieldSelector=metadata.name%3D{SMALL}");
                Request::new(Method::DELETE, path).with_body(JSON, self.json(&document, bytes))
            }
            Verb::CallExtension => self.extension_call(bytes),
        }
    }

    /// A creation that is no dry run.
    pub(super) fn creation(&self, name: &str, bytes: usize) -> Request {
        Request::new(Method::POST, self.shape.target.collection())
            .with_body(JSON, self.json(&self.document(name), bytes))
    }

    /// The base document with `"@"` in the shape's field.
    fn document(&self, name: &str) -> Value {
        let mut document = self.shape.target.base(name);
        let mut target_value = &mut document;
        for key in self.shape.pointer.split('/').skip(1) {
            target_value = &mut target_value[key];
        }
        *target_value = json!("@");
        document
    }

    fn json(&self, document: &Value, bytes: usize) -> Vec<u8> {
        self.shape.fill(&document.to_string(), bytes)
    }

    /// A block mapping with values in flow style. It is not JSON, so that it needs the YAML parser.
    fn yaml(&self, document: &Value, bytes: usize) -> Vec<u8> {
        let mut text = String::new();
        for (key, value) in document.as_object().unwrap() {
            text += &format!("{key}: {value}\n");
        }
        self.shape.fill(&text, bytes)
    }

    fn operations(&self, copies: usize, bytes: usize) -> Vec<u8> {
        let pointer = self.shape.pointer;
        let mut operations = vec![json!({"op": "add", "path": pointer, "value": "@"})];
        for copy in 0..copies {
            operations.push(json!({"op": "copy", "from": pointer, "path": format!("/copy{copy}")}));
        }
        self.json(&Value::Array(operations), bytes)
    }

    fn protobuf(&self, bytes: usize) -> Vec<u8> {
        let protobuf = self.shape.protobuf.as_ref().unwrap();
        let mut content = [&protobuf.siblings[..], &shapes::repeat(&protobuf.item, bytes)].concat();
        for (depth, number) in protobuf.path.iter().enumerate().rev() {
            // The long value of a ConfigMap is in an entry of a map, which needs its key.
            if self.shape.target == Target::ConfigMap && depth == 0 {
                content.extend(field(1, "a"));
            }
            content = field(*number, content);
        }

        let base = self.shape.target.base("new");
        let type_meta = [
            field(1, base["apiVersion"].as_str().unwrap()),
            field(2, base["kind"].as_str().unwrap()),
        ];
        let object = [self.shape.target.protobuf_base("new"), content].concat();
        [b"k8s\0".to_vec(), field(1, type_meta.concat()), field(2, object)].concat()
    }

    /// The object's name tells the extension what to send.
    fn extension_call(&self, bytes: usize) -> Request {
        let collection = self.shape.target.collection();
        let name = format!("{}-{bytes}", self.shape_index);
        if self.shape.target == Target::AggregatedResponse {
            return Request::get(format!("{collection}/{name}"));
        }

        let mut object = self.shape.target.base(&name);
        object["metadata"]["labels"]["webhook"] = json!("yes");
        Request::json(Method::POST, format!("{collection}?dryRun=All"), &object)
    }

    pub(super) fn outcome(&self, reply: &Reply) -> Outcome {
        let is_webhook = matches!(self.shape.target, Target::WebhookResponse | Target::WebhookPatch);
        match reply.status {
            422 if self.shape.field == Field::Invalid => Outcome::Accepted,
            200 | 201 if self.shape.field != Field::Invalid => Outcome::Accepted,
            400 | 413 | 422 => Outcome::TooLarge,
            // As in Kubernetes, an unusable response of a webhook is an internal error.
            500 if is_webhook => Outcome::TooLarge,
            429 => Outcome::Throttled,
            504 => Outcome::TimedOut,
            _ => Outcome::Unexpected,
        }
    }
}

/// Halves a size until it is accepted, and then bisects to within an eighth of the limit.
#[derive(Debug)]
pub(super) struct Search {
    bytes_min: usize,
    bytes_max: usize,
    pub(super) accepted: Option<usize>,
    pub(super) refused: Option<usize>,
}

impl Search {
    pub(super) fn new(bytes_min: usize, bytes_max: usize) -> Self {
        Self {
            bytes_min,
            bytes_max: bytes_max.max(bytes_min),
            accepted: None,
            refused: None,
        }
    }

    pub(super) fn next_size(&self) -> Option<usize> {
        match (self.accepted, self.refused) {
            (None, None) => Some(self.bytes_max),
            (None, Some(refused)) if refused > self.bytes_min => Some(refused / 2),
            (Some(accepted), Some(refused)) if refused - accepted > (refused / 7).max(self.bytes_min) => {
                Some(accepted.midpoint(refused))
            }
            _ => None,
        }
    }
}
