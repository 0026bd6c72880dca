//! The request context of webhooks and policies: the namespace, other versions of the objects, and the
//! authorizer.

use std::borrow::Cow;
use std::sync::OnceLock;

use serde_json::Value;
use svcnet_admission::{Attributes, Criteria, Inputs, Objects, Operation, Request};
use svcnet_api::registry::by_resource;
use svcnet_api::{ApiError, Kind, Reason};
use svcnet_cel::{AccessRequest, Authorizer, Decision};

use crate::auth::{self, Account, User};
use crate::object::{self, Subresource};
use crate::registry::{Registry, WriteRequest};

pub(super) struct Context<'a> {
    pub(super) registry: &'a Registry,
    pub(super) write: &'a WriteRequest,
    pub(super) request: Request<'a>,
    namespace: OnceLock<Option<Value>>,
}

/// The objects of a request in the version that a rule has matched.
#[derive(Clone)]
pub(super) struct VersionedObjects<'a> {
    pub(super) version: &'static Kind,
    old: Option<Cow<'a, Value>>,
    new: Option<Cow<'a, Value>>,
}

/// The attributes of a request, without its name.
pub(super) fn attributes<'a>(
    registry: &Registry,
    write: &'a WriteRequest,
    operation: Operation,
) -> Attributes<'a> {
    let mut equivalents = registry.catalog.versions(write.served);
    equivalents.retain(|version| match write.subresource {
        Subresource::Status => version.status,
        Subresource::Scale => version.scales,
        _ => true,
    });

    Attributes {
        operation,
        resource: write.served,
        equivalents,
        subresource: write.subresource.as_str(),
        namespace: &write.namespace,
        name: None,
    }
}

/// The object's name for admission. Empty if it has not been generated yet.
pub(super) fn name(write: &WriteRequest, new: Option<&Value>) -> String {
    match new {
        Some(new) if write.name.is_empty() => object::meta_text(new, "name").to_string(),
        _ => write.name.clone(),
    }
}

impl<'a> Context<'a> {
    pub(super) fn new(
        registry: &'a Registry,
        write: &'a WriteRequest,
        operation: Operation,
        name: &'a str,
    ) -> Self {
        let mut attributes = attributes(registry, write, operation);
        attributes.name = Some(name);
        if attributes.is_for_namespace() {
            attributes.namespace = name;
        }

        Self {
            registry,
            write,
            request: Request {
                attributes,
                user: write.user.info(),
                options: &write.options,
                dry_run: write.dry_run,
            },
            namespace: OnceLock::new(),
        }
    }

    /// The version in which the rules match the request, if the selectors match too.
    pub(super) fn matches(
        &self,
        criteria: &Criteria,
        old: Option<&Value>,
        new: Option<&Value>,
    ) -> Result<Option<&'static Kind>, ApiError> {
        let attributes = &self.request.attributes;
        let Some(version) = criteria.version(attributes) else {
            return Ok(None);
        };

        match criteria.selects(attributes, new, old, &|| self.namespace()) {
            Ok(true) => Ok(Some(version)),
            Ok(false) => Ok(None),
            Err(_) => Err(self.missing_namespace()),
        }
    }

    pub(super) fn missing_namespace(&self) -> ApiError {
        let name = self.request.attributes.namespace;
        ApiError::new(Reason::NotFound, format!("namespaces {name:?} not found"))
    }

    pub(super) async fn versioned<'b>(
        &self,
        version: &'static Kind,
        old: Option<&'b Value>,
        new: Option<&'b Value>,
    ) -> Result<VersionedObjects<'b>, ApiError> {
        let mut objects = [old, new].map(|object| object.map(Cow::Borrowed));
        for object in objects.iter_mut().flatten() {
            if self.needs_conversion(object, version) {
                let converted = self
                    .registry
                    .convert_for_admission(Value::clone(object), version)
                    .await?;
                *object = Cow::Owned(converted);
            }
        }

        let [old, new] = objects;
        Ok(VersionedObjects { version, old, new })
    }

    /// Whether the second round also evaluates the match conditions of the webhooks and policies that it does
    /// not reinvoke. Kubernetes does, and their errors count. The exceptions are the kinds that built-in
    /// admission has yet to complete: a condition may rely on the token mount and default limits of an injected
    /// container, or on the default class.
    pub(super) fn repeats_all_conditions(&self) -> bool {
        !self.write.kind.is_pod() && self.write.kind.class.is_none()
    }

    /// Whether an object must be converted to `version`. Objects of subresources, such as a Scale, are the
    /// same for all versions.
    pub(super) fn needs_conversion(&self, object: &Value, version: &Kind) -> bool {
        let is_own = matches!(self.write.subresource, Subresource::None | Subresource::Status)
            || object["kind"] == version.kind;
        is_own && object["apiVersion"] != version.api_version()
    }

    pub(super) fn inputs<'b>(&'b self, versioned: &'b VersionedObjects<'_>) -> Inputs<'b> {
        Inputs {
            request: &self.request,
            objects: versioned.objects(),
            params: None,
            namespace: None,
            authorizer: self,
        }
    }

    pub(super) fn policy_inputs<'b>(&'b self, objects: Objects<'b>, params: &'b Value) -> Inputs<'b> {
        let is_namespaced = self.request.attributes.resource.namespaced;
        Inputs {
            request: &self.request,
            objects,
            params: Some(params),
            namespace: if is_namespaced { self.namespace() } else { None },
            authorizer: self,
        }
    }

    /// The stored Namespace of the request, without its managed fields.
    pub(super) fn namespace(&self) -> Option<&Value> {
        self.namespace.get_or_init(|| self.read_namespace()).as_ref()
    }

    fn read_namespace(&self) -> Option<Value> {
        let kind = by_resource("", "v1", "namespaces")?;
        let entry = self.registry.get(kind, "", self.request.attributes.namespace)?;

        let mut namespace = object::parse(&entry).ok()?;
        object::metadata(&mut namespace).remove("managedFields");
        Some(namespace)
    }

    /// Call before an evaluation that compiles. Unlike evaluation, compilation has no cost limit, so even the
    /// write of a Lease must be offloaded. Other intercepted writes already are.
    pub(super) async fn prepare_compilation(&self) {
        self.registry.budget.job().offload().await;
    }
}

impl VersionedObjects<'_> {
    pub(super) fn objects(&self) -> Objects<'_> {
        Objects {
            version: self.version,
            new: self.new.as_deref(),
            old: self.old.as_deref(),
        }
    }
}

impl Authorizer for Context<'_> {
    fn check(&self, request: &AccessRequest) -> Decision {
        let account = request
            .service_account
            .as_ref()
            .map(|(namespace, name)| User::account(namespace, name, Account::default()));
        let user = account.as_ref().unwrap_or(&self.write.user);

        let authorizer = &self.registry.authorizer;
        if let Some(path) = &request.path {
            return Decision {
                allowed: authorizer.allows_path(user, path, &request.verb),
                reason: String::new(),
                error: None,
            };
        }

        let access = auth::Attributes::new(&request.verb, &request.group, &request.resource)
            .with_subresource(&request.subresource)
            .with_namespace(&request.namespace)
            .with_name(&request.name);
        let decision = authorizer.decide(user, &access);

        Decision {
            allowed: decision.is_ok(),
            reason: decision
                .err()
                .map(|forbidden| forbidden.reason)
                .unwrap_or_default(),
            error: None,
        }
    }
}
