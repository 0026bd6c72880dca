//! The operations on claims that first read from the API what the view lacks, or may have missed.

use kube::api::ListParams;
use serde::Deserialize;
use serde_json::Value;
use svcnet_model::types::{ObjectKey, Pod};
use svcnet_model::{meta, read};
use svcnet_runtime::controller::Writer;
use svcnet_runtime::lenient;

use super::{collection, create, decode, execute, get, pod_reference};
use crate::kind::{Kind, POD};
use crate::object::manifest::Manifest;
use crate::object::pod::PodView;
use crate::operation::{DeletedClaim, PodRef};
use crate::scale::error_message;
use crate::view::Event;

/// The number of pods in one page of a list, which is decoded as a whole.
const PAGE_LENGTH: u32 = 100;

#[derive(Default, Deserialize)]
#[serde(default)]
struct PodPage {
    metadata: PageMeta,
    items: Vec<Pod>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PageMeta {
    /// Empty on the last page.
    #[serde(rename = "continue")]
    continue_token: String,
}

pub(super) async fn create_ephemeral(
    pod: &PodRef,
    volume: &str,
    owner: &Value,
    writer: &mut Writer<Event>,
) -> Result<(), kube::Error> {
    let Some(stored) = get(&writer.client, POD, &pod.key).await? else {
        return Ok(());
    };
    if meta::uid(&stored) != pod.uid || meta::is_terminating(&stored) {
        return Ok(());
    }
    let Some(template) = read::pod::claim_template(&stored, volume) else {
        return Ok(());
    };

    let name = read::pod::ephemeral_claim_name(&pod.key.name, volume);
    let mut claim = Manifest::new(template.clone(), &pod.key.namespace);
    claim.set_name(&name);
    claim.set_owner(owner.clone());

    let resource = Kind::PersistentVolumeClaim.resource();
    match create(&writer.client, resource, claim.into_value()).await {
        Ok(created) => {
            writer.stored.extend(created);
            Ok(())
        }
        Err(error) => {
            let message = format!(
                "ephemeral volume {volume}: create PVC {name}: {}",
                error_message(&error)
            );
            writer
                .recorder
                .warning(pod_reference(pod), "FailedBinding", message);
            Err(error)
        }
    }
}

/// Attempts each unused claim, and returns the last error.
pub(super) async fn unprotect(
    namespace: &str,
    claims: &[DeletedClaim],
    writer: &mut Writer<Event>,
) -> Result<(), kube::Error> {
    let unused = unused_claims(&writer.client, namespace, claims).await?;

    let mut result = Ok(());
    for claim in unused {
        match execute(&writer.client, &claim.unprotect).await {
            Ok(stored) => writer.stored.extend(stored),
            Err(error) => result = Err(error),
        }
    }
    result
}

/// Fails if a pod does not decode, because it may use any of the claims.
async fn unused_claims<'a>(
    client: &kube::Client,
    namespace: &str,
    claims: &'a [DeletedClaim],
) -> Result<Vec<&'a DeletedClaim>, kube::Error> {
    let mut unused: Vec<&DeletedClaim> = claims.iter().collect();
    let mut params = ListParams::default().limit(PAGE_LENGTH);
    loop {
        let request = collection(POD, namespace).list(&params);
        let page: PodPage = lenient::request(client, request).await?;

        for pod in &page.items {
            let pod = PodView::of(pod);
            unused.retain(|claim| !pod.protects_claim(&claim.name, claim.owner_uid.as_deref()));
        }

        if page.metadata.continue_token.is_empty() {
            return Ok(unused);
        }
        params = params.continue_token(&page.metadata.continue_token);
    }
}

/// Reads the claim with this uid, if it exists.
pub(super) async fn find(
    client: &kube::Client,
    key: &ObjectKey,
    uid: &str,
) -> Result<Option<Event>, kube::Error> {
    // A `claimRef` is not validated, and the path of such a key would be that of a list.
    if key.namespace.is_empty() || key.name.is_empty() {
        return Ok(None);
    }

    let resource = Kind::PersistentVolumeClaim.resource();
    match get(client, resource, key).await? {
        Some(claim) if meta::uid(&claim) == uid => decode(resource, &claim.to_string()).map(Some),
        _ => Ok(None),
    }
}
