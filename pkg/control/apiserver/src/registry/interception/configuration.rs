//! The parsed webhook configurations, policies and bindings.
//!
//! Every lookup first checks the store for changes, so a configuration is effective as soon as its write is
//! acknowledged. Only changed objects are parsed again: the others keep their compiled expressions.
//! Expressions are compiled by their first evaluation, outside the lock.
//!
//! An object that cannot be read might intercept any request. As in Kubernetes, where it keeps the informer
//! from syncing, all requests that it could apply to are refused.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context as _, bail};
use serde_json::Value;
use svcnet_admission::{Binding, GROUP, Operation, Policy, Webhook};
use svcnet_api::Fields as _;
use svcnet_api::registry::by_resource;
use svcnet_api::schema;
use svcnet_join::extensions::WebhookCaller;
use svcnet_store::{Entry, Range, Store, Watcher};
use svcnet_sync::Mutex;

use super::denials::{Denial, Denials};
use super::exemptions::Exemption;
use crate::outbound::{self, Outbound, Target};

/// The resources that configure admission.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Resource {
    MutatingWebhooks,
    ValidatingWebhooks,
    ValidatingPolicies,
    ValidatingBindings,
    MutatingPolicies,
    MutatingBindings,
}

impl Resource {
    const ALL: [Self; 6] = [
        Self::MutatingWebhooks,
        Self::ValidatingWebhooks,
        Self::ValidatingPolicies,
        Self::ValidatingBindings,
        Self::MutatingPolicies,
        Self::MutatingBindings,
    ];

    pub(super) fn plural(self) -> &'static str {
        match self {
            Self::MutatingWebhooks => "mutatingwebhookconfigurations",
            Self::ValidatingWebhooks => "validatingwebhookconfigurations",
            Self::ValidatingPolicies => "validatingadmissionpolicies",
            Self::ValidatingBindings => "validatingadmissionpolicybindings",
            Self::MutatingPolicies => "mutatingadmissionpolicies",
            Self::MutatingBindings => "mutatingadmissionpolicybindings",
        }
    }

    /// The name of its collection in the store.
    fn collection(self) -> String {
        format!("{}.{GROUP}", self.plural())
    }
}

#[derive(Debug)]
pub(crate) struct Interceptors {
    store: Store,
    state: Mutex<State>,
}

/// The active webhooks and policies. Each list is ordered by the names of its objects.
#[derive(Debug, Default)]
pub(super) struct Configuration {
    pub(super) mutating: Vec<Arc<Hook>>,
    pub(super) validating: Vec<Arc<Hook>>,
    /// The validating policies that have bindings.
    pub(super) policies: Vec<BoundPolicy>,
    /// The mutating policies that have bindings.
    pub(super) mutating_policies: Vec<BoundPolicy>,
    /// The writes that these policies have denied. A change clears them, so that a corrected policy is not
    /// reported.
    pub(super) denials: Denials,
    unreadable: Vec<LoadFailure>,
}

/// An object that cannot be decoded, or a resource that cannot be listed.
#[derive(Debug, PartialEq, Eq)]
struct LoadFailure {
    resource: Resource,
    message: String,
}

#[derive(Debug)]
pub(super) struct BoundPolicy {
    pub(super) policy: Arc<Policy>,
    pub(super) bindings: Vec<Arc<Binding>>,
}

#[derive(Debug)]
pub(super) struct Hook {
    pub(super) webhook: Webhook,
    pub(super) configuration: String,
    /// The name under which failures are reported.
    pub(super) caller: WebhookCaller,
    pub(super) target: Result<Target, outbound::Error>,
}

#[derive(Debug, Default)]
struct State {
    /// `None` before the first lookup.
    watchers: Option<Vec<Watcher>>,
    parsed: HashMap<CacheKey, ParsedObject>,
    current: Arc<Configuration>,
}

/// Identifies one revision of a stored object.
#[derive(Debug, PartialEq, Eq, Hash)]
struct CacheKey {
    resource: Resource,
    path: Arc<str>,
    revision: u64,
}

#[derive(Debug)]
enum ParsedObject {
    Hooks(Vec<Arc<Hook>>),
    Policy(Arc<Policy>),
    Binding(Arc<Binding>),
}

/// The policies of one kind, and their bindings by the name of the policy.
#[derive(Default)]
struct PoliciesAndBindings {
    policies: Vec<Arc<Policy>>,
    bindings: HashMap<String, Vec<Arc<Binding>>>,
}

impl Interceptors {
    pub(crate) fn new(store: &Store) -> Self {
        Self {
            store: store.clone(),
            state: Mutex::default(),
        }
    }

    pub(super) fn current(&self) -> Arc<Configuration> {
        let mut state = self.state.lock();
        let is_current = state
            .watchers
            .as_mut()
            .is_some_and(|watchers| watchers.iter_mut().all(is_unchanged));
        if !is_current {
            self.reload(&mut state);
        }

        state.current.clone()
    }

    pub(crate) fn are_readable(&self) -> bool {
        self.current().unreadable.is_empty()
    }

    pub(crate) fn denials(&self) -> Vec<Denial> {
        self.current().denials.list(Instant::now())
    }

    /// Watches the resources from now on. `None` if the store's history has just been compacted.
    pub(super) fn watch(&self) -> Option<Vec<Watcher>> {
        let revision = self.store.revision();
        Resource::ALL
            .iter()
            .map(|resource| {
                let collection = self.store.collection(&resource.collection())?;
                self.store.watch(collection, revision).ok()
            })
            .collect()
    }

    /// Drops the failures of webhooks that no longer exist.
    pub(super) fn forget_failures(&self, outbound: &Outbound) {
        let current = self.current();
        outbound.forget(&|caller| {
            matches!(caller, WebhookCaller::Admission { .. })
                && !current.hooks().any(|hook| hook.caller == *caller)
        });
    }

    fn reload(&self, state: &mut State) {
        // A change between this and the lists causes another reload.
        state.watchers = self.watch();

        let mut cache = std::mem::take(&mut state.parsed);
        let mut configuration = Configuration::default();
        let mut validating = PoliciesAndBindings::default();
        let mut mutating = PoliciesAndBindings::default();
        for resource in Resource::ALL {
            let plural = resource.plural();
            let entries = match self.list(resource) {
                Ok(entries) => entries,
                Err(why) => {
                    let message = format!("cannot list {plural}: {why}");
                    configuration.unreadable.push(LoadFailure { resource, message });
                    // No change may follow, so the next lookup tries again.
                    state.watchers = None;
                    continue;
                }
            };

            let collected = match resource {
                Resource::MutatingPolicies | Resource::MutatingBindings => &mut mutating,
                _ => &mut validating,
            };

            for (path, entry) in entries {
                let key = CacheKey {
                    resource,
                    path,
                    revision: entry.revision,
                };
                let parsed = match cache.remove(&key) {
                    Some(cached) => Ok(cached),
                    None => parse(resource, &entry.value),
                };
                let parsed = match parsed {
                    Ok(parsed) => parsed,
                    Err(why) => {
                        let name = key.path.trim_start_matches('/');
                        let message = format!(
                            "cannot decode {plural} {name:?}: {why}; delete it, or restore a snapshot"
                        );
                        configuration.unreadable.push(LoadFailure { resource, message });
                        continue;
                    }
                };

                match &parsed {
                    ParsedObject::Hooks(hooks) if resource == Resource::MutatingWebhooks => {
                        configuration.mutating.extend_from_slice(hooks)
                    }
                    ParsedObject::Hooks(hooks) => configuration.validating.extend_from_slice(hooks),
                    ParsedObject::Policy(policy) => collected.policies.push(policy.clone()),
                    ParsedObject::Binding(binding) => collected
                        .bindings
                        .entry(binding.policy.clone())
                        .or_default()
                        .push(binding.clone()),
                }

                state.parsed.insert(key, parsed);
            }
        }

        configuration.policies = validating.bind();
        configuration.mutating_policies = mutating.bind();
        log_changes(&state.current.unreadable, &configuration.unreadable);
        state.current = Arc::new(configuration);
    }

    fn list(&self, resource: Resource) -> anyhow::Result<Vec<(Arc<str>, Entry)>> {
        let collection = self
            .store
            .collection(&resource.collection())
            .context("the store has no such collection")?;
        let snapshot = self.store.list(collection, &Range::default(), None)?;
        Ok(snapshot.entries)
    }
}

impl PoliciesAndBindings {
    fn bind(mut self) -> Vec<BoundPolicy> {
        self.policies
            .into_iter()
            .filter_map(|policy| {
                self.bindings
                    .remove(&policy.name)
                    .map(|bindings| BoundPolicy { policy, bindings })
            })
            .collect()
    }
}

impl Configuration {
    pub(super) fn is_empty(&self) -> bool {
        self.mutating.is_empty()
            && self.validating.is_empty()
            && self.policies.is_empty()
            && self.mutating_policies.is_empty()
            && self.unreadable.is_empty()
    }

    /// The mutating and the validating webhooks.
    pub(super) fn hooks(&self) -> impl Iterator<Item = &Arc<Hook>> {
        self.mutating.iter().chain(&self.validating)
    }

    /// The mutating policies that may apply to an operation. A deletion has no object to mutate.
    pub(super) fn mutating_policies_for(&self, operation: Operation) -> &[BoundPolicy] {
        match operation {
            Operation::Delete => &[],
            _ => &self.mutating_policies,
        }
    }

    /// The error about an unreadable object that might intercept the request. Writes that keep nodes and
    /// Services working are not affected.
    pub(super) fn unreadable_for(&self, exemption: Exemption) -> Option<&str> {
        self.unreadable
            .iter()
            .find(|unreadable| match unreadable.resource {
                Resource::MutatingWebhooks | Resource::ValidatingWebhooks => exemption.calls_webhooks(),
                _ => exemption == Exemption::None,
            })
            .map(|unreadable| unreadable.message.as_str())
    }
}

fn is_unchanged(watcher: &mut Watcher) -> bool {
    watcher.pending().is_ok_and(|pending| pending.events.is_empty())
}

fn log_changes(before: &[LoadFailure], after: &[LoadFailure]) {
    for new in after.iter().filter(|unreadable| !before.contains(unreadable)) {
        tracing::error!(
            reason = new.message,
            "admission is not configured, refusing writes"
        );
    }

    if after.is_empty() && !before.is_empty() {
        tracing::info!("admission is configured again");
    }
}

fn parse(resource: Resource, stored: &[u8]) -> anyhow::Result<ParsedObject> {
    let kind = by_resource(GROUP, "v1", resource.plural()).context("unknown resource")?;
    let object: Value = serde_json::from_slice(stored)?;
    if object["kind"] != kind.kind {
        bail!("it is not a {}", kind.kind);
    }

    // A field with another type would be read as empty, and so match nothing.
    if let Some(error) = schema::check(kind, &object).type_error {
        bail!(error);
    }

    Ok(match resource {
        Resource::ValidatingPolicies | Resource::MutatingPolicies => {
            ParsedObject::Policy(Arc::new(Policy::parse(&object)))
        }
        Resource::ValidatingBindings | Resource::MutatingBindings => {
            ParsedObject::Binding(Arc::new(Binding::parse(&object)))
        }
        Resource::MutatingWebhooks | Resource::ValidatingWebhooks => {
            ParsedObject::Hooks(parse_hooks(resource, &object))
        }
    })
}

fn parse_hooks(resource: Resource, configuration: &Value) -> Vec<Arc<Hook>> {
    let is_mutating = resource == Resource::MutatingWebhooks;
    let kind = configuration.text("kind");
    let name = configuration["metadata"].text("name");

    configuration
        .list("webhooks")
        .iter()
        .map(|source| {
            Arc::new(Hook {
                webhook: Webhook::parse(source, is_mutating),
                configuration: name.to_string(),
                caller: WebhookCaller::Admission {
                    webhook: source.text("name").to_string(),
                    configuration_kind: kind.to_string(),
                    configuration: name.to_string(),
                },
                target: Target::parse(&source["clientConfig"]),
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use serde_json::json;
    use svcnet_api::registry::by_kind;

    use crate::auth::User;
    use crate::fuzzing::Bench;
    use crate::object::Verb;
    use crate::registry::interception::{Chain, Operation};
    use crate::registry::{Registry, WriteRequest};

    /// Binds a policy that denies all Leases.
    async fn deny_leases(registry: &Registry) {
        let rule = json!({
            "apiGroups": ["*"],
            "apiVersions": ["*"],
            "operations": ["*"],
            "resources": ["leases"],
        });
        let policy = json!({
            "matchConstraints": {"resourceRules": [rule]},
            "validations": [{"expression": "false", "message": "no Leases"}],
        });
        let binding = json!({"policyName": "a", "validationActions": ["Deny"]});

        for (kind, spec) in [
            ("ValidatingAdmissionPolicy", policy),
            ("ValidatingAdmissionPolicyBinding", binding),
        ] {
            let version = "admissionregistration.k8s.io/v1";
            let object = json!({"apiVersion": version, "kind": kind, "spec": spec});
            let request = WriteRequest::internal(Verb::Create, by_kind(version, kind).unwrap(), "", "a");
            registry.create(request, object).await.unwrap();
        }
    }

    fn lease_request(user: User) -> WriteRequest {
        let kind = by_kind("coordination.k8s.io/v1", "Lease").unwrap();
        WriteRequest {
            user,
            dry_run: true,
            ..WriteRequest::internal(Verb::Create, kind, "kube-system", "a")
        }
    }

    #[test]
    fn a_lease_is_offloaded_only_to_compile_a_policy() {
        let dir = tempfile::tempdir().unwrap();
        let bench = Bench::new(dir.path());
        let registry = &bench.server.registry;

        bench.runtime.block_on(async {
            deny_leases(registry).await;

            for compiles in [true, false] {
                let request = lease_request(User::new("admin", ["system:masters".to_string()]));
                let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease"});
                let job = registry.budget.job();
                let result = job.run(pin!(registry.create(request, lease))).await;

                let error = result.map(drop).unwrap_err();
                assert!(error.message.contains("no Leases"), "{error}");
                assert_eq!(job.is_offloaded(), compiles);
            }
        });
    }

    #[test]
    fn a_heartbeat_does_not_load_the_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let bench = Bench::new(dir.path());
        let registry = &bench.server.registry;
        bench.runtime.block_on(deny_leases(registry));

        let request = lease_request(User::new("system:node:n1", ["system:nodes".to_string()]));
        assert!(Chain::of(registry, &request, Operation::Update).is_none());
        assert!(registry.interceptors.state.lock().parsed.is_empty());
    }
}
