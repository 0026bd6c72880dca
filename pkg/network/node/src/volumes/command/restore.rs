//! Brings a volume back: its agent puts the directory in place, and then its objects are written.

use std::time::Duration;

use anyhow::{bail, ensure};
use kube::Api;
use kube::api::ListParams;
use serde_json::json;
use svcnet_agent_api::Agents;
use svcnet_model::names;
use svcnet_model::read::pod;
use svcnet_model::read::volume::{Claim, LABEL_HOSTNAME, Phase, Volume};
use svcnet_model::types::{ObjectKey, Pod};
use svcnet_runtime::WholeObject;
use svcnet_runtime::lenient::Lenient as _;
use tokio::time::{Instant, sleep};

use super::binding::{Desired, Step, policy_patch};
use super::listing::{Listed, Listing, NEEDS_ADMINISTRATOR, State};
use crate::volumes::api::{self, NAMESPACES, NODES, Observed, VOLUMES};
use crate::volumes::requests::{RECOVER, RecoverRequest};
use crate::volumes::storage_path::volume_name;

/// It includes the termination of the pods of a replaced claim.
const BINDING_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// `NAME_MAX` of Linux.
const FILE_NAME_BYTES_MAX: usize = 255;

/// A restore that has been checked, and has changed nothing yet.
pub struct Restore<'a> {
    agents: &'a Agents,
    desired: Desired,
    request: RecoverRequest,
    /// The claim that was deleted to be created again.
    replaced: Option<WholeObject>,
}

struct Objects {
    volume: Option<Observed>,
    claim: Option<WholeObject>,
}

impl<'a> Restore<'a> {
    /// Checks that a volume can be bound to `claim`, which is `NAMESPACE/NAME`.
    pub async fn plan(
        agents: &'a Agents,
        listing: &Listing,
        listed: &Listed,
        claim: &str,
        may_replace: bool,
    ) -> anyhow::Result<Self> {
        let client = agents.client();
        let claim = parse_claim(claim)?;
        let item = &listed.item;
        ensure!(listed.state != State::Purging, "the volume is being purged");
        ensure!(
            listed.state != State::Copy,
            "its PersistentVolume refers to another directory. If that is on a node that is gone, run \
             `kubectl delete node NAME`; otherwise move that directory away"
        );
        ensure!(listing.local_only.is_none(), NEEDS_ADMINISTRATOR);

        // The volume may exist a second time, from a backup or `start-empty`. The entry then becomes another.
        let mut path = item.path.clone();
        let name = volume_name(&item.path).unwrap_or_default();
        let is_elsewhere = api::volume_of(client, &path).await?.is_some_and(|observed| {
            observed.volume.phase == Phase::Bound
                && observed.volume.provisioned_on.as_ref() != Some(&listed.node)
        });
        let exists = listing
            .volumes
            .iter()
            .any(|other| other.id == name && other.state != State::Missing);
        if item.is_in_trash && (exists || is_elsewhere) {
            let name = format!("{}_{}_{}", item.id, claim.namespace, claim.name);
            path.set_file_name(name.get(..FILE_NAME_BYTES_MAX).unwrap_or(&name));
        }

        let mut labels = api::get(client, NODES, &listed.node)
            .await?
            .metadata
            .labels
            .unwrap_or_default();
        let mut desired = Desired {
            volume: volume_name(&path).unwrap_or_default().to_string(),
            node: listed.node.clone(),
            hostname: labels
                .remove(LABEL_HOSTNAME)
                .unwrap_or_else(|| listed.node.clone()),
            path: path.clone(),
            claim,
            description: item.description.clone(),
            may_replace,
        };
        let objects = Objects::read(client, &desired).await?;
        objects.plan(&desired)?;

        let mut request = RecoverRequest {
            path,
            entry: item.is_in_trash.then(|| item.id.clone()),
            claim_uid: None,
        };
        match &objects.volume {
            Some(observed) => {
                desired.description.update(&item.description.cluster, observed);
                let is_claimed = objects
                    .claim()
                    .is_some_and(|claim| observed.volume.is_for(&claim) && !claim.is_terminating);
                if !is_claimed {
                    request.claim_uid = Some(observed.claim_uid().to_string());
                }
            }
            None => ensure!(
                listed.state != State::Bound,
                "a static PersistentVolume refers to its directory"
            ),
        }
        Ok(Self {
            agents,
            desired,
            request,
            replaced: None,
        })
    }

    /// Returns once the claim is bound. `report` receives each change to another volume or a pod.
    pub async fn apply(mut self, report: &dyn Fn(String)) -> anyhow::Result<()> {
        self.agents
            .post::<()>(&self.desired.node, RECOVER, &self.request)
            .await?;

        let deadline = Instant::now() + BINDING_TIMEOUT;
        loop {
            let objects = Objects::read(self.agents.client(), &self.desired).await?;
            let step = objects.plan(&self.desired)?;
            let claim = &self.desired.claim;
            match step {
                Step::Done => return Ok(()),
                _ if Instant::now() < deadline => {}
                Step::DeleteClaim => {
                    bail!("pods still use the claim {claim}. Scale its workload to zero, and run this again")
                }
                _ => bail!("the claim {claim} is not bound yet: see its Events, and run this again"),
            }

            match self.apply_step(step, objects, report).await {
                // A controller or the agent was faster.
                Err(kube::Error::Api(status)) if [404, 409].contains(&status.code) => {}
                applied => applied?,
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn apply_step(
        &mut self,
        step: Step,
        objects: Objects,
        report: &dyn Fn(String),
    ) -> Result<(), kube::Error> {
        let client = self.agents.client();
        let namespace = &self.desired.claim.namespace;
        let claims = api::claims(namespace);
        match (step, objects.volume, objects.claim) {
            (Step::CreateVolume(volume), ..) => {
                // The namespace comes first: a user who creates it can claim the reserved volume.
                ensure_namespace(client, namespace).await?;
                api::create(client, VOLUMES, &volume).await
            }
            (Step::PatchVolume(patch), Some(volume), _) => {
                api::patch(client, VOLUMES, &volume.metadata, patch).await
            }
            (Step::DeleteVolume, Some(volume), _) => api::delete(client, VOLUMES, &volume.metadata).await,
            (Step::CreateClaim, ..) => {
                ensure_namespace(client, namespace).await?;
                api::create(client, &claims, &self.desired.new_claim(self.replaced.as_ref())).await
            }
            (Step::PatchClaim(patch), _, Some(claim)) => {
                api::patch(client, &claims, &claim.metadata, patch).await
            }
            (Step::DeleteClaim, _, Some(claim)) => {
                delete_claim(client, self.replaced.insert(claim), report).await
            }
            _ => Ok(()),
        }
    }
}

impl Objects {
    async fn read(client: &kube::Client, desired: &Desired) -> Result<Self, kube::Error> {
        let claims = api::claims(&desired.claim.namespace);
        Ok(Self {
            volume: api::find(client, VOLUMES, &desired.volume)
                .await?
                .map(Observed::of),
            claim: api::find(client, &claims, &desired.claim.name).await?,
        })
    }

    fn claim(&self) -> Option<Claim> {
        self.claim
            .as_ref()
            .map(|claim| Claim::of(&claim.metadata, &claim.fields))
    }

    fn plan(&self, desired: &Desired) -> anyhow::Result<Step> {
        desired.plan(
            self.volume.as_ref().map(|observed| &observed.volume),
            self.claim().as_ref(),
        )
    }
}

fn parse_claim(text: &str) -> anyhow::Result<ObjectKey> {
    match text.split_once('/') {
        Some((namespace, name))
            if names::dns_label(namespace).is_empty() && names::dns_subdomain(name).is_empty() =>
        {
            Ok(ObjectKey::new(namespace, name))
        }
        _ => bail!("{text:?} is not a claim: pass --to NAMESPACE/CLAIM"),
    }
}

async fn ensure_namespace(client: &kube::Client, name: &str) -> Result<(), kube::Error> {
    if api::find(client, NAMESPACES, name).await?.is_some() {
        return Ok(());
    }
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
    api::create(client, NAMESPACES, &namespace).await
}

async fn delete_claim(
    client: &kube::Client,
    object: &WholeObject,
    report: &dyn Fn(String),
) -> Result<(), kube::Error> {
    let claim = Claim::of(&object.metadata, &object.fields);
    let ObjectKey { namespace, name } = &claim.key;
    if !claim.volume_name.is_empty()
        && let Some(other) = api::find(client, VOLUMES, &claim.volume_name).await?
    {
        let volume = Volume::of(&other.metadata, &other.fields);
        if volume.is_for(&claim) && volume.is_deleted_on_release {
            api::patch(client, VOLUMES, &other.metadata, policy_patch(false)).await?;
            report(format!(
                "kept the claim's other volume {}, with the policy Retain",
                volume.name
            ));
        }
    }

    // The pods go second, because their replacements are not scheduled while the claim is being deleted.
    if !claim.is_terminating {
        api::delete(client, &api::claims(namespace), &object.metadata).await?;
    }
    let pods = Api::<Pod>::namespaced(client.clone(), namespace)
        .list_leniently(&ListParams::default())
        .await?;
    for user in pods.items {
        let is_using = pod::node_name(&user).is_some() && pod::claims(&user).any(|used| used == name);
        if is_using && user.metadata.deletion_timestamp.is_none() {
            api::delete(client, &format!("{NAMESPACES}/{namespace}/pods"), &user.metadata).await?;
            report(format!("deleted the pod {}", ObjectKey::of(&user.metadata)));
        }
    }
    Ok(())
}
