//! Watches ClusterNetworkPolicies while their CustomResourceDefinition exists. A watch of a kind that is not
//! served would poll, and would notice the installation only a minute later.
//!
//! Informers report a custom kind that the API refuses as an empty list. Here that would remove every Deny, so
//! an empty list counts only once a request has confirmed it.

use std::convert::Infallible;
use std::time::Duration;

use kube::Resource as _;
use kube::api::{DynamicObject, ListParams};
use serde::Deserialize;
use serde::de::IgnoredAny;
use svcnet_model::cluster_policy::{DEFINITION, VERSION};
use svcnet_runtime::cache::CacheFile;
use svcnet_runtime::feature::{Feature, Problem, ProblemId};
use svcnet_runtime::undecodable::is_placeholder;
use svcnet_runtime::{Change, Context, ResourceName, Scope, await_or_pending, lenient, reason};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::sync::DropGuard;

use super::RESOURCE;

const DEFINITIONS: ResourceName = ResourceName {
    group: "apiextensions.k8s.io",
    version: "v1",
    kind: "CustomResourceDefinition",
    plural: "customresourcedefinitions",
};
/// The component in `/status`, which exists while the policies cannot be read.
const COMPONENT: &str = "cluster-policy-watch";
const QUEUE_LENGTH: usize = 64;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The back-off while the API refuses the policies. A starting server does so for a few seconds.
const RETRY_FIRST: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(30);

pub(crate) struct Watch {
    ctx: Context,
    definitions: mpsc::Receiver<Change<DynamicObject>>,
    output: mpsc::Sender<Change<DynamicObject>>,
    /// The journal of the policies. Without this handle, the cache would discard it before their watch starts.
    journal: CacheFile,
    /// Whether the cache is that of a release without ClusterNetworkPolicies. The role then starts without
    /// any, as that release would, instead of waiting for the API.
    is_upgraded: bool,
    policies: Option<Policies>,
    retry_delay: Duration,
}

/// The watch of the policies, which stops when this is dropped.
struct Policies {
    changes: mpsc::Receiver<Change<DynamicObject>>,
    /// Whether the next change is the content of the journal.
    is_replaying: bool,
    _stop: DropGuard,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Availability {
    Absent,
    Served,
    /// The definition exists, but does not serve the version that svcnet reads.
    OtherVersion,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Definition {
    spec: DefinitionSpec,
    status: DefinitionStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct DefinitionSpec {
    versions: Vec<Version>,
}

#[derive(Deserialize)]
struct Version {
    name: String,
    served: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct DefinitionStatus {
    conditions: Option<Vec<Condition>>,
}

#[derive(Deserialize)]
struct Condition {
    r#type: String,
    status: String,
}

#[derive(Deserialize)]
struct List {
    items: Vec<IgnoredAny>,
}

impl Watch {
    /// Returns the watch, and the changes of the policies. The list is empty while they are not defined.
    pub(crate) fn subscribe(ctx: &Context) -> (Self, mpsc::Receiver<Change<DynamicObject>>) {
        let definitions = ctx.informers.subscribe(Scope {
            fields: Some(definition_selector()),
            resource: Some(DEFINITIONS),
            ..Scope::default()
        });

        let cache = ctx.cache();
        let has_watched = cache.file(&journal_name(DEFINITIONS)).read().is_some();
        let (output, changes) = mpsc::channel(QUEUE_LENGTH);
        let watch = Self {
            ctx: ctx.clone(),
            definitions,
            output,
            journal: cache.file(&journal_name(RESOURCE)),
            is_upgraded: !cache.is_exhaustive() && !has_watched,
            policies: None,
            retry_delay: RETRY_FIRST,
        };
        (watch, changes)
    }

    pub(crate) async fn run(mut self) -> Infallible {
        if self.is_upgraded && !self.knows_policies() {
            self.send(Change::Reset(Vec::new())).await;
        }

        loop {
            let changes = self.policies.as_mut().map(|policies| policies.changes.recv());
            tokio::select! {
                Some(change) = self.definitions.recv() => self.observe_definition(change).await,
                Some(change) = await_or_pending(changes) => self.observe_policies(change).await,
                else => std::future::pending::<()>().await,
            }
        }
    }

    fn knows_policies(&self) -> bool {
        self.policies.is_some() || self.journal.read().is_some()
    }

    async fn observe_definition(&mut self, change: Change<DynamicObject>) {
        let availability = match &change {
            Change::Apply(definition) => availability(definition),
            Change::Delete(_) => Availability::Absent,
            Change::Reset(definitions) => match definitions.first() {
                Some(definition) => availability(definition),
                None => self.confirm_absence().await,
            },
        };

        if availability == Availability::OtherVersion {
            self.report(Some(format!("their definition does not serve {VERSION}")));
        } else {
            self.report(None);
        }

        let keeps_policies = availability == Availability::OtherVersion && self.knows_policies();
        if availability != Availability::Served && !keeps_policies {
            self.stop();
            self.send(Change::Reset(Vec::new())).await;
        } else if self.policies.is_none() {
            self.start();
        }
    }

    /// The meaning of an empty list of definitions. Known policies stay unless the API confirms it.
    async fn confirm_absence(&self) -> Availability {
        if !self.knows_policies() {
            return Availability::Absent;
        }

        match self.is_empty(DEFINITIONS, Some(definition_selector())).await {
            Ok(true) => Availability::Absent,
            Ok(false) | Err(_) => Availability::Served,
        }
    }

    async fn observe_policies(&mut self, change: Change<DynamicObject>) {
        let is_replay = match &mut self.policies {
            Some(policies) => std::mem::take(&mut policies.is_replaying),
            None => false,
        };

        let is_empty_list = matches!(&change, Change::Reset(objects) if objects.is_empty());
        if is_empty_list && !is_replay {
            match self.is_empty(RESOURCE, None).await {
                Ok(true) => {}
                Ok(false) => return self.restart().await,
                Err(error) => {
                    self.report(Some(error.to_string()));
                    return self.restart().await;
                }
            }
        }

        if !is_replay {
            self.retry_delay = RETRY_FIRST;
            self.report(None);
        }
        self.send(change).await;
    }

    /// Requests a list, and returns whether it is empty.
    async fn is_empty(&self, name: ResourceName, field_selector: Option<String>) -> anyhow::Result<bool> {
        let path = DynamicObject::url_path(&name.into(), None);
        let params = ListParams {
            field_selector,
            ..ListParams::default().limit(1)
        };

        let response = timeout(
            REQUEST_TIMEOUT,
            lenient::list_text(&self.ctx.client, &path, &params),
        )
        .await?;
        let text = response.map_err(|error| anyhow::anyhow!(reason(&error)))?;
        let list: List = serde_json::from_str(&text)?;
        Ok(list.items.is_empty())
    }

    fn start(&mut self) {
        let stop = self.ctx.shutdown.child_token();
        let informers = self.ctx.informers.separate(stop.clone());
        let changes = informers.subscribe(Scope {
            resource: Some(RESOURCE),
            ..Scope::default()
        });

        self.policies = Some(Policies {
            changes,
            is_replaying: self.journal.read().is_some(),
            _stop: stop.drop_guard(),
        });
        informers.start();
    }

    fn stop(&mut self) {
        if self.knows_policies() {
            self.policies = None;
            self.journal.remove();
        }
    }

    /// Restarts the watch without its journal, which has the unconfirmed list.
    async fn restart(&mut self) {
        self.stop();
        sleep(self.retry_delay).await;
        self.retry_delay = RETRY_MAX.min(self.retry_delay * 2);

        // The stopped watch may have been writing it.
        self.journal.remove();
        self.start();
    }

    /// Reports why the policies cannot be read, or that they can.
    fn report(&self, cause: Option<String>) {
        let mut problems = Vec::new();
        if let Some(cause) = cause {
            problems.push(Problem::new(
                ProblemId::ClusterPolicyInvalid,
                (DEFINITIONS.kind, DEFINITION),
                format!(
                    "{} cannot read ClusterNetworkPolicies: {cause}",
                    self.ctx.node_name
                ),
                &format!("serve the version {VERSION}, and let the agents list and watch it"),
            ));
        }
        Feature::new(Vec::new(), problems).report(&self.ctx.health, COMPONENT);
    }

    async fn send(&self, change: Change<DynamicObject>) {
        // Fails if the role has stopped.
        _ = self.output.send(change).await;
    }
}

fn definition_selector() -> String {
    format!("metadata.name={DEFINITION}")
}

/// The name under which informers keep the journal of a kind.
fn journal_name(name: ResourceName) -> String {
    format!("{}.{}.journal", name.plural, name.group)
}

/// A definition that does not decode may be served.
fn availability(definition: &DynamicObject) -> Availability {
    if is_placeholder(&definition.metadata) {
        return Availability::Served;
    }
    let Ok(Definition { spec, status }) = Definition::deserialize(&definition.data) else {
        return Availability::Served;
    };

    let mut conditions = status.conditions.iter().flatten();
    if !conditions.any(|condition| condition.r#type == "Established" && condition.status == "True") {
        Availability::Absent
    } else if spec
        .versions
        .iter()
        .any(|version| version.name == VERSION && version.served)
    {
        Availability::Served
    } else {
        Availability::OtherVersion
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use serde_json::{Value, json};
    use svcnet_runtime::{Health, Informers};
    use tokio_util::sync::CancellationToken;

    use super::*;

    /// A watch whose requests all fail.
    fn watch_without_api(dir: &Path) -> (Watch, mpsc::Receiver<Change<DynamicObject>>) {
        let unreachable = kube::Config::new("http://127.0.0.1:9".parse().unwrap());
        let client = kube::Client::try_from(unreachable).unwrap();
        let shutdown = CancellationToken::new();

        Watch::subscribe(&Context {
            node_name: "n1".to_string(),
            informers: Informers::new(client.clone(), None, shutdown.clone()),
            client,
            health: Health::default(),
            shutdown,
            data_dir: dir.into(),
            run_dir: dir.into(),
        })
    }

    fn definition(version: &str) -> Change<DynamicObject> {
        let object: Value = json!({
            "metadata": {"name": DEFINITION},
            "spec": {"versions": [{"name": version, "served": true}]},
            "status": {"conditions": [{"type": "Established", "status": "True"}]},
        });
        Change::Apply(Arc::new(serde_json::from_value(object).unwrap()))
    }

    fn has_problem(watch: &Watch) -> bool {
        watch.ctx.health.components().contains_key(COMPONENT)
    }

    #[tokio::test]
    async fn an_unconfirmed_empty_list_removes_no_policy() {
        let dir = tempfile::tempdir().unwrap();
        let (mut watch, mut changes) = watch_without_api(dir.path());
        watch.observe_definition(definition(VERSION)).await;

        watch.observe_policies(Change::Reset(Vec::new())).await;
        assert!(has_problem(&watch));
        watch.observe_definition(Change::Reset(Vec::new())).await;
        watch.observe_definition(definition("v1")).await;
        assert!(changes.try_recv().is_err());
    }

    #[tokio::test]
    async fn a_node_without_policies_starts_without_a_usable_definition() {
        let dir = tempfile::tempdir().unwrap();
        let (mut watch, mut changes) = watch_without_api(dir.path());

        for (change, is_problem) in [(Change::Reset(Vec::new()), false), (definition("v1"), true)] {
            watch.observe_definition(change).await;
            assert!(matches!(changes.try_recv(), Ok(Change::Reset(objects)) if objects.is_empty()));
            assert_eq!(has_problem(&watch), is_problem);
        }
    }
}
