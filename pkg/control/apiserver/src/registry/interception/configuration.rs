//! The parsed webhook configurations, policies and bindings.
//!
//! Every lookup first checks the store for changes, so a configuration is effective as soon as its write is
//! acknowledged. Only changed objects are parsed again: the others keep their compiled expressions.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use serde_json::Value;
use svcnet_admission::{Binding, GROUP, Policy, Webhook};
use svcnet_api::Fields as _;
use svcnet_store::{Range, Store, Watcher};

use crate::outbound::{Outbound, Target};

const RESOURCES: [&str; 4] = [
    "mutatingwebhookconfigurations",
    "validatingwebhookconfigurations",
    "validatingadmissionpolicies",
    "validatingadmissionpolicybindings",
];
/// The start of [`Hook::caller`].
const CALLER_PREFIX: &str = "admission webhook ";

#[derive(Debug)]
pub(crate) struct Interceptors {
    store: Store,
    state: Mutex<State>,
}

/// Everything is ordered by the name of its object.
#[derive(Debug, Default)]
pub(super) struct Configuration {
    pub(super) mutating: Vec<Arc<Hook>>,
    pub(super) validating: Vec<Arc<Hook>>,
    /// Only policies that have bindings.
    pub(super) policies: Vec<BoundPolicy>,
}

pub(super) type BoundPolicy = (Arc<Policy>, Vec<Arc<Binding>>);

#[derive(Debug)]
pub(super) struct Hook {
    pub(super) webhook: Webhook,
    pub(super) configuration: String,
    /// The name under which failures are reported.
    pub(super) caller: String,
    pub(super) target: Result<Target, String>,
}

#[derive(Debug, Default)]
struct State {
    /// `None` before the first lookup.
    watchers: Option<Vec<Watcher>>,
    /// By resource, path and revision.
    parsed: HashMap<(&'static str, Arc<str>, u64), Parsed>,
    current: Arc<Configuration>,
}

#[derive(Debug)]
enum Parsed {
    Hooks(Vec<Arc<Hook>>),
    Policy(Arc<Policy>),
    Binding(Arc<Binding>),
}

impl Interceptors {
    pub(crate) fn new(store: &Store) -> Self {
        Self {
            store: store.clone(),
            state: Mutex::default(),
        }
    }

    pub(super) fn current(&self) -> Arc<Configuration> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let is_unchanged =
            |watcher: &mut Watcher| watcher.pending().is_ok_and(|pending| pending.events.is_empty());
        if !state
            .watchers
            .as_mut()
            .is_some_and(|watchers| watchers.iter_mut().all(is_unchanged))
        {
            self.reload(&mut state);
        }
        state.current.clone()
    }

    /// Watches the four resources from now on. `None` if the store's history has just been compacted.
    pub(super) fn watch(&self) -> Option<Vec<Watcher>> {
        let revision = self.store.revision();
        let watch = |resource: &&str| {
            let collection = self.store.collection(&format!("{resource}.{GROUP}"))?;
            self.store.watch(collection, revision).ok()
        };
        RESOURCES.iter().map(watch).collect()
    }

    /// Drops the failures of webhooks that no longer exist.
    pub(super) fn forget_failures(&self, outbound: &Outbound) {
        let current = self.current();
        outbound.forget(&|caller| {
            let mut hooks = current.mutating.iter().chain(&current.validating);
            caller.starts_with(CALLER_PREFIX) && !hooks.any(|hook| hook.caller == caller)
        });
    }

    fn reload(&self, state: &mut State) {
        // A change between this and the lists causes another reload.
        state.watchers = self.watch();

        let mut known = std::mem::take(&mut state.parsed);
        let mut configuration = Configuration::default();
        let (mut policies, mut bindings) = (Vec::new(), HashMap::<String, Vec<_>>::new());
        for resource in RESOURCES {
            let collection = self.store.collection(&format!("{resource}.{GROUP}"));
            let snapshot =
                collection.and_then(|collection| self.store.list(collection, &Range::default(), None).ok());
            for (path, entry) in snapshot.map(|snapshot| snapshot.entries).unwrap_or_default() {
                let key = (resource, path, entry.revision);
                let Some(parsed) = known.remove(&key).or_else(|| parse(&entry.value)) else {
                    continue;
                };
                match &parsed {
                    Parsed::Hooks(hooks) if resource == RESOURCES[0] => {
                        configuration.mutating.extend_from_slice(hooks)
                    }
                    Parsed::Hooks(hooks) => configuration.validating.extend_from_slice(hooks),
                    Parsed::Policy(policy) => policies.push(policy.clone()),
                    Parsed::Binding(binding) => bindings
                        .entry(binding.policy.clone())
                        .or_default()
                        .push(binding.clone()),
                }
                state.parsed.insert(key, parsed);
            }
        }

        let bound = |policy: Arc<Policy>| bindings.remove(&policy.name).map(|bindings| (policy, bindings));
        configuration.policies = policies.into_iter().filter_map(bound).collect();
        state.current = Arc::new(configuration);
    }
}

impl Configuration {
    pub(super) fn is_empty(&self) -> bool {
        self.mutating.is_empty() && self.validating.is_empty() && self.policies.is_empty()
    }
}

fn parse(stored: &[u8]) -> Option<Parsed> {
    let object: Value = serde_json::from_slice(stored).ok()?;
    let (kind, name) = (object.text("kind"), object["metadata"].text("name"));
    let hook = |source: &Value| {
        Arc::new(Hook {
            webhook: Webhook::parse(source, kind == "MutatingWebhookConfiguration"),
            configuration: name.to_string(),
            caller: format!("{CALLER_PREFIX}{} of {kind} {name}", source.text("name")),
            target: Target::parse(&source["clientConfig"]),
        })
    };
    Some(match kind {
        "ValidatingAdmissionPolicy" => Parsed::Policy(Arc::new(Policy::parse(&object))),
        "ValidatingAdmissionPolicyBinding" => Parsed::Binding(Arc::new(Binding::parse(&object))),
        _ => Parsed::Hooks(object.list("webhooks").iter().map(hook).collect()),
    })
}
