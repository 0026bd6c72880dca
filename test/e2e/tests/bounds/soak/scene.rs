//! The scenes of `scenes.yaml`: related objects that are created and deleted together.

use std::net::Ipv4Addr;

use rcgen::{CertificateParams, KeyPair};
use serde::Deserialize;
use serde_json::{Value, json};
use svcnet_api::{Fields as _, registry};

use super::traffic::Traffic;
use crate::bounds::client::encode_base64;

/// The start of the name of each object that the soak deletes.
pub(super) const NAME_PREFIX: &str = "gone";
/// The label by which the objects of a batch are deleted.
pub(super) const BATCH_LABEL: &str = "soak.test/batch";
const NETWORK: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);
/// The /30 networks in its /16.
const SUBNETS: usize = 1 << 14;

#[derive(Debug, Deserialize)]
pub(super) struct Script {
    pub(super) fixtures: Vec<Template>,
    pub(super) scenes: Vec<Scene>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Scene {
    pub(super) objects: Vec<Template>,
    pub(super) processed: Option<String>,
    pub(super) traffic: Option<Traffic>,
    #[serde(default)]
    pub(super) lingers: bool,
}

/// An object as JSON with placeholders.
#[derive(Debug, Deserialize)]
#[serde(from = "Value")]
pub(super) struct Template {
    pub(super) kind: String,
    pub(super) collection: String,
    pub(super) name: String,
    pub(super) body: String,
    /// A patch for a status that the creation ignores.
    pub(super) status: Option<String>,
}

/// The values of the placeholders for one instance of a scene.
#[derive(Debug)]
pub(super) struct Instance {
    pub(super) name: String,
    batch: String,
    index: usize,
}

impl Script {
    /// # Panics
    /// If a stored kind is in no scene. Each kind that a role or controller watches is a stored one.
    pub(super) fn load() -> Self {
        let key = KeyPair::generate().unwrap();
        let parameters = CertificateParams::new(["*.lab.home.arpa".to_string()]).unwrap();
        let request = parameters.serialize_request(&key).unwrap().pem().unwrap();

        let text = include_str!("scenes.yaml")
            .replace(
                ": $CERTIFICATE",
                &format!(": {}", json!(parameters.self_signed(&key).unwrap().pem())),
            )
            .replace(": $PRIVATE_KEY", &format!(": {}", json!(key.serialize_pem())))
            .replace(": $REQUEST", &format!(": {}", encode_base64(request)));
        let script: Self = serde_saphyr::from_str(&text).unwrap();

        for kind in registry::stored_kinds().filter(|kind| kind.always_empty.is_none()) {
            let is_covered = script.scenes.iter().any(|scene| scene.has_kind(kind.kind));
            assert!(is_covered, "add a {} to scenes.yaml", kind.kind);
        }

        script
    }
}

impl Scene {
    pub(super) fn has_kind(&self, kind: &str) -> bool {
        self.objects.iter().any(|object| object.kind == kind)
    }

    pub(super) fn title(&self) -> String {
        let kinds: Vec<&str> = self.objects.iter().map(|object| object.kind.as_str()).collect();
        kinds.join(", ")
    }
}

impl From<Value> for Template {
    fn from(mut object: Value) -> Self {
        let kind = object.text("kind").to_string();
        let built_in = registry::stored_kinds().find(|stored| stored.kind == kind);
        let namespace = object["metadata"]["namespace"]
            .as_str()
            .unwrap_or("soak")
            .to_string();

        let collection = match built_in {
            Some(built_in) => {
                object["apiVersion"] = json!(built_in.api_version());
                collection(built_in, built_in.namespaced.then_some(&namespace))
            }
            None => format!(
                "/apis/{}/namespaces/{namespace}/{}s",
                object.text("apiVersion"),
                kind.to_lowercase()
            ),
        };

        let metadata = &mut object["metadata"];
        if !metadata.has("name") {
            metadata["name"] = json!("$NAME");
        }
        metadata["labels"][BATCH_LABEL] = json!("$BATCH");
        let name = metadata.text("name").to_string();

        let mut status = None;
        if object.has("status") && built_in.is_some_and(|built_in| !built_in.status_on_create) {
            status = Some(json!({"status": object["status"]}).to_string());
        }

        Self {
            kind,
            collection,
            name,
            body: object.to_string(),
            status,
        }
    }
}

/// The path of a kind's objects in one namespace, or in all.
pub(super) fn collection(kind: &svcnet_api::Kind, namespace: Option<&str>) -> String {
    let root = if kind.group.is_empty() { "api" } else { "apis" };
    let scope = namespace.map(|namespace| format!("/namespaces/{namespace}"));
    format!(
        "/{root}/{}{}/{}",
        kind.api_version(),
        scope.unwrap_or_default(),
        kind.plural
    )
}

impl Instance {
    pub(super) fn new(scene: usize, batch: &str, index: usize) -> Self {
        Self {
            name: format!("{NAME_PREFIX}{scene}x{index}"),
            batch: batch.to_string(),
            index,
        }
    }

    pub(super) fn fill(&self, text: &str) -> String {
        let subnet = NETWORK.to_bits() + 4 * u32::try_from(self.index % SUBNETS).unwrap();
        let replicas = if self.index.is_multiple_of(10) { "1" } else { "0" };
        text.replace("$NAME", &self.name)
            .replace("$BATCH", &self.batch)
            .replace("$ADDRESS", &Ipv4Addr::from_bits(subnet + 1).to_string())
            .replace("$SUBNET", &format!("{}/30", Ipv4Addr::from_bits(subnet)))
            .replace(r#""$REPLICAS""#, replicas)
    }

    pub(super) fn path(&self, template: &Template) -> String {
        format!("{}/{}", template.collection, self.fill(&template.name))
    }
}
