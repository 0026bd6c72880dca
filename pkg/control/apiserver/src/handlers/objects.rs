//! Requests for objects.

mod binding;
mod deletion;
mod eviction;
mod interception;
mod patching;
mod scale;

use std::pin::pin;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::FromRequestParts;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use http::header::RETRY_AFTER;
use http::request::Parts;
use http::{HeaderMap, Method, Request, Uri};
use hyper::upgrade::OnUpgrade;
use serde_json::Value;
use svcnet_api::registry::TOKEN_REQUEST;
use svcnet_api::unstored::{BINDING, COMPONENT_STATUS};
use svcnet_api::{ApiError, Reason};
use svcnet_crd::schema::Schema;
use svcnet_store::Entry;

use super::write_options::{Options, WriteMode};
use super::{accounts, component_statuses, kubelet, list_options, proxy, read, verbs, watch};
use crate::auth::{self, Caller, User};
use crate::budget::{Allowance, Download, body_cost};
use crate::http::errors::{method_not_allowed, not_found};
use crate::http::response::{self, response_info};
use crate::http::{
    AuditTrail, Connection, ErrorResponse, Form, Permit, Query, RequestInfo, negotiate, request_body,
};
use crate::object::decode;
use crate::object::owner_references::{self, DuplicateSource};
use crate::object::{self, Subresource, Verb, projection, warnings};
use crate::registry::catalog::CustomKind;
use crate::registry::interception::Operation;
use crate::registry::{AdmissionRecorder, Outcome, WriteRequest, WriteResult, revision_required_error};
use crate::server::Server;

/// A request for objects, without its body.
pub(super) struct Call {
    server: Arc<Server>,
    connection: Arc<Connection>,
    trail: AuditTrail,
    user: User,
    allowance: Allowance,
    info: RequestInfo,
    /// The definition of a custom kind.
    custom: Option<CustomKind>,
    query: Query,
    headers: HeaderMap,
    form: Form,
    /// The pending protocol upgrade, which only HTTP/1.1 offers.
    upgrade: Option<OnUpgrade>,
    permit: Option<Arc<Permit>>,
    admission: AdmissionRecorder,
}

impl FromRequestParts<Arc<Server>> for Call {
    type Rejection = ErrorResponse;

    async fn from_request_parts(parts: &mut Parts, server: &Arc<Server>) -> Result<Self, ErrorResponse> {
        let info = RequestInfo::from_request_parts(parts, server).await?;
        let custom = server.registry.catalog.custom(info.kind)?;
        let caller: Caller = extension(parts)?;

        Ok(Self {
            server: server.clone(),
            connection: extension(parts)?,
            trail: extension(parts)?,
            user: caller.user,
            allowance: extension(parts)?,
            info,
            custom,
            query: extension(parts)?,
            headers: parts.headers.clone(),
            form: negotiate::form(&parts.headers),
            upgrade: parts.extensions.remove(),
            permit: parts.extensions.remove(),
            admission: AdmissionRecorder::default(),
        })
    }
}

/// A value that the middleware attaches to every request for objects.
fn extension<T: Clone + Send + Sync + 'static>(parts: &Parts) -> Result<T, ApiError> {
    match parts.extensions.get::<T>() {
        Some(value) => Ok(value.clone()),
        None => Err(ApiError::internal("the request has bypassed the middleware")),
    }
}

pub(super) async fn handle(method: Method, uri: Uri, call: Call, body: Body) -> Response {
    if verbs::is_forwarded(call.info.kind, &call.info.subresource) {
        let mut response = call
            .forward(method, uri, body)
            .await
            .map_err(ErrorResponse)
            .into_response();
        // Otherwise kubectl retries for ten seconds before it reports the error.
        if response_info(&mut response).error.is_some() {
            response.headers_mut().remove(RETRY_AFTER);
        }
        return response;
    }

    let deprecated = call.info.kind.deprecated;
    let is_eviction = call.info.subresource == Subresource::Eviction;
    let admission = call.admission.clone();
    let mut response = call.respond(body).await.map_err(ErrorResponse).into_response();
    // A rejected write has not moved the admission warnings into its response.
    response_info(&mut response)
        .warnings
        .extend(admission.take_warnings());
    response_info(&mut response).webhook_duration = admission.webhook_duration();

    if is_eviction {
        // Clients would retry the request immediately. `kubectl drain` reports that it is waiting, and
        // retries later.
        response.headers_mut().remove(RETRY_AFTER);
    }
    if let Some(warning) = deprecated {
        response_info(&mut response)
            .warnings
            .insert(0, warning.to_string());
    }
    response
}

impl Call {
    async fn forward(self, method: Method, uri: Uri, body: Body) -> Result<Response, ApiError> {
        let server = &self.server;
        let info = &self.info;
        let served = verbs::verbs(info.kind, &info.subresource).unwrap_or_default();
        if !served.contains(&info.verb) && info.verb != Verb::Options {
            return Err(method_not_allowed());
        }

        server
            .registry
            .authorizer
            .authorize(&self.user, &info.attributes())?;

        let is_proxy = info.subresource == Subresource::Proxy;
        // Browsers fetch many files through the proxies of pods and Services.
        if info.subresource.is_pod_or_node_access() && !(is_proxy && info.kind.namespaced) {
            self.trail.set_side_effects();
        }

        // Diagnosis must work while a webhook is down, and an administrator could delete the webhook anyway.
        let is_diagnosis = auth::agent_of(&info.attributes()).is_some()
            && server.registry.authorizer.is_administrator(&self.user);
        if !is_diagnosis {
            self.intercept_connect(uri.path()).await?;
        }

        let mut request = Request::new(body);
        *request.method_mut() = method;
        *request.uri_mut() = uri;
        *request.headers_mut() = self.headers;
        let client = proxy::Client {
            user: self.user,
            connection: self.connection,
            upgrade: self.upgrade,
            permit: self.permit,
        };

        if is_proxy {
            proxy::forward(server, info, client, request).await
        } else {
            proxy::serve_containers(server, info, &self.query, client, request).await
        }
    }

    async fn respond(self, body: Body) -> Result<Response, ApiError> {
        let Self {
            server, info, query, ..
        } = &self;
        let verb = info.verb;

        if verb == Verb::Unsupported {
            return Err(method_not_allowed());
        }

        self.authorize()?;
        negotiate::check_acceptable(&self.headers)?;
        let allowed = verbs::verbs(info.kind, &info.subresource).ok_or_else(not_found)?;
        if !allowed.contains(&verb) {
            return Err(method_not_allowed());
        }

        match verb {
            Verb::List => list_options::check_list(query)?,
            Verb::Watch => list_options::check_watch(query)?,
            _ => {}
        }

        if std::ptr::eq(info.kind, &COMPONENT_STATUS) {
            return component_statuses::serve(&server.registry, info, query, &self.headers).await;
        }

        match verb {
            Verb::Get | Verb::List | Verb::Watch => self.allowance.job().run(pin!(self.read())).await,
            _ if info.kind.namespaced && info.namespace.is_empty() => Err(method_not_allowed()),
            _ => self.start_write(body).await,
        }
    }

    async fn read(&self) -> Result<Response, ApiError> {
        let Self {
            server, info, query, ..
        } = self;
        let registry = &server.registry;
        let custom = self.custom.as_ref();

        match info.verb {
            Verb::List => read::list(registry, &self.allowance, info, custom, query, &self.headers).await,
            Verb::Watch => {
                let client = watch::Client {
                    user: self.user.clone(),
                    allowance: self.allowance.clone(),
                    form: self.form,
                    abort: self.connection.abort.clone(),
                    closing: self.connection.closing.started.clone(),
                };
                watch::watch(server, info, self.custom.clone(), query, client).await
            }
            _ if info.subresource == Subresource::Scale => self.scale().await,
            _ => {
                let download = self.reserve_response(0).await?;
                let response = read::get(registry, info, custom, query, self.form).await?;
                Ok(with_download(response, download))
            }
        }
    }

    /// The object that the request names, as it is stored now.
    fn stored(&self) -> Option<Entry> {
        let info = &self.info;
        if info.name.is_empty() {
            return None;
        }
        self.server.registry.get(info.kind, &info.namespace, &info.name)
    }

    /// Waits for the memory of a response with the stored object and `extra_bytes`.
    async fn reserve_response(&self, extra_bytes: usize) -> Result<Download, ApiError> {
        let stored = self.stored().map_or(0, |entry| entry.value.len());
        let mut download = self.allowance.download();
        download.reserve(stored + extra_bytes).await?;
        Ok(download)
    }

    async fn start_write(mut self, body: Body) -> Result<Response, ApiError> {
        // The deletion of a collection has a longer timeout.
        if self.info.verb != Verb::DeleteCollection {
            self.allowance.start_deadline();
        }
        let body = request_body::read(body, &self.allowance).await?;
        let download = self.reserve_response(body.len()).await?;

        // A write continues if its client disconnects: admission hooks and the audit log need its outcome.
        let write = svcnet_runtime::task::spawn(async move {
            let written = match self.allowance.job().run(pin!(self.write(&body))).await {
                // That response has a reservation of its own.
                Ok(response) if self.info.verb == Verb::DeleteCollection => Ok(response),
                written => written.map(|response| with_download(response, download)),
            };

            let (code, error) = match &written {
                Ok(response) => (response.status().as_u16(), None),
                Err(error) => (error.reason.code(), Some(error.clone())),
            };
            self.trail.set_admission(self.admission.take_annotations());
            self.trail.end(code, error.as_ref()).await;
            written
        });

        write
            .await
            .unwrap_or_else(|_| Err(ApiError::internal("the request handler failed")))
    }

    fn authorize(&self) -> Result<(), ApiError> {
        let info = &self.info;
        let is_collection = matches!(info.verb, Verb::List | Verb::Watch);

        // As in kube-apiserver, a list of one name counts as a request for that object.
        let name = if is_collection {
            read::selected_name(&self.query)
        } else {
            None
        };
        // Agents select the namespace of their ConfigMaps in the same way.
        let is_from_agent =
            self.user.node().is_some() && info.kind.plural == "configmaps" && info.namespace.is_empty();
        let namespace = if is_collection && is_from_agent {
            read::selected_value(info.kind, &self.query, "metadata.namespace")
        } else {
            None
        };

        let from_path = info.attributes();
        let attributes = from_path
            .with_namespace(namespace.as_deref().unwrap_or(from_path.namespace))
            .with_name(name.as_deref().unwrap_or(from_path.name));
        self.trail.set_name(attributes.name);
        self.server.registry.authorizer.authorize(&self.user, &attributes)
    }

    async fn write(&self, body: &[u8]) -> Result<Response, ApiError> {
        self.reserve_for_body(body).await?;
        // Decoding may have to compile the schema.
        if self.custom.is_some() {
            self.server.registry.budget.job().offload().await;
        }

        match self.info.verb {
            Verb::Create if self.info.subresource == Subresource::Binding => self.bind(body).await,
            Verb::Create if std::ptr::eq(self.info.kind, &BINDING) => self.create_binding(body).await,
            Verb::Create if self.info.subresource == Subresource::Token => self.issue_token(body).await,
            Verb::Create if self.info.subresource == Subresource::Eviction => self.evict(body).await,
            Verb::Update | Verb::Patch if self.info.subresource == Subresource::Scale => {
                self.rescale(body).await
            }
            Verb::Create => self.create(body).await,
            Verb::Update => self.update(body).await,
            Verb::Patch => self.patch(body).await,
            Verb::Delete => self.delete(body).await,
            _ => self.delete_collection(body).await,
        }
    }

    async fn reserve_for_body(&self, body: &[u8]) -> Result<(), ApiError> {
        let budget = &self.server.registry.budget;
        let job = budget.job();
        let media = request_body::media_type(&self.headers);
        let is_unstored = matches!(self.info.verb, Verb::Delete | Verb::DeleteCollection)
            || matches!(
                self.info.subresource,
                Subresource::Binding | Subresource::Eviction | Subresource::Scale | Subresource::Token
            );

        if is_unstored {
            body_cost::reserve_for_unstored(&job, media, body, self.stored()).await
        } else {
            let weight_max = object::size::weight_max(self.info.kind, budget.weight_max());
            body_cost::reserve_for_object(&job, media, body, weight_max, || self.stored()).await
        }
    }

    fn options(&self) -> Result<Options, ApiError> {
        Options::of(self.info.verb, WriteMode::Plain, &self.query, &self.headers)
    }

    fn apply_options(&self) -> Result<Options, ApiError> {
        Options::of(
            self.info.verb,
            WriteMode::ServerSideApply,
            &self.query,
            &self.headers,
        )
    }

    fn request(&self, options: &Options) -> WriteRequest {
        let info = &self.info;
        WriteRequest {
            user: self.user.clone(),
            served: info.kind,
            subresource: info.subresource.clone(),
            dry_run: options.dry_run,
            manager: options.manager.clone(),
            options: options.for_admission(&self.query),
            recorder: self.admission.clone(),
            ..WriteRequest::internal(info.verb, info.kind.stored(), &info.namespace, &info.name)
        }
    }

    /// The schema of a custom kind.
    fn schema(&self) -> Result<Option<&Schema>, ApiError> {
        self.custom.as_ref().map(CustomKind::schema).transpose()
    }

    /// The result of a write. A custom resource is in the requested version.
    async fn served_object(&self, result: &WriteResult) -> Result<Bytes, ApiError> {
        self.server.registry.budget.job().record_commit();
        // An object that was just written has the current defaults, so it is passed with the highest
        // revision.
        let revision = if result.outcome == Outcome::Deleted {
            0
        } else {
            u64::MAX
        };

        let mut entry = Entry {
            revision,
            value: result.object.clone(),
        };
        self.server
            .registry
            .serve(self.custom.as_ref(), std::slice::from_mut(&mut entry))
            .await?;
        Ok(entry.value)
    }

    /// Adds warnings to a response, followed by those of admission.
    fn with_warnings(&self, mut response: Response, mut warnings: Vec<String>) -> Response {
        warnings.extend(self.admission.take_warnings());
        response_info(&mut response).warnings = warnings;
        response
    }

    /// The object in the body, with warnings.
    fn decode_object(&self, body: &[u8], options: &Options) -> Result<(Value, Vec<String>), ApiError> {
        let media = request_body::media_type(&self.headers);
        let schema = self.schema()?;
        let (mut object, mut warnings) =
            decode::object(self.info.kind, schema, media, body, options.validation)?;
        warnings.extend(owner_references::dedup(&mut object, DuplicateSource::InRequest));
        Ok((object, warnings))
    }

    async fn write_response(
        &self,
        result: &WriteResult,
        mut warnings: Vec<String>,
    ) -> Result<Response, ApiError> {
        let info = &self.info;
        let is_create = result.outcome == Outcome::Created;
        if is_create && let Some(warning) = kubelet::warning(&self.server.registry, info.kind, &result.object)
        {
            warnings.push(warning);
        }

        // Deletions get no warnings.
        if matches!(
            result.outcome,
            Outcome::Created | Outcome::Updated | Outcome::Unchanged
        ) {
            let kind = info.kind.stored();
            if !self.server.registry.is_left_to_upstream(kind) {
                let warnings_of = if self.server.registry.is_disabled("scheduler") {
                    warnings::with_external_scheduler
                } else {
                    warnings::of
                };
                warnings.extend(warnings_of(
                    kind,
                    &info.subresource,
                    result.before.as_ref(),
                    &result.object,
                ));
            }
            if let Some(warning) = self.server.kind_warning.get()
                && info.subresource != Subresource::Status
                && let Some(warning) = warning(kind)
            {
                warnings.push(warning);
            }
        }

        let code = if is_create { 201 } else { 200 };
        let object = self.served_object(result).await?;
        let response = read::render(
            info.kind,
            self.custom.as_ref(),
            code,
            &object,
            &self.query,
            self.form,
        )?;
        Ok(self.with_warnings(response, warnings))
    }

    async fn create(&self, body: &[u8]) -> Result<Response, ApiError> {
        let options = self.options()?;
        let (object, warnings) = self.decode_object(body, &options)?;
        self.trail.set_name(object::meta_text(&object, "name"));
        let is_name_generated = object::meta_text(&object, "name").is_empty();

        let object = self.info.kind.to_stored(object);
        let request = self.request(&options);
        let result = self.server.registry.create(request, object).await?;
        if is_name_generated {
            let created = projection::identity(&result.object).unwrap_or_default();
            self.trail.set_name(object::meta_text(&created, "name"));
        }

        self.write_response(&result, warnings).await
    }

    async fn issue_token(&self, body: &[u8]) -> Result<Response, ApiError> {
        let options = self.options()?;
        let media = request_body::media_type(&self.headers);
        let (mut request, warnings) = decode::object(&TOKEN_REQUEST, None, media, body, options.validation)?;
        self.intercept(&self.request(&options), Operation::Create, &mut request)
            .await?;
        let issued = accounts::issue(&self.server, &self.user, &self.info, request)?;
        Ok(self.with_warnings(response::json(201, &issued), warnings))
    }

    /// An update or apply that creates its object needs the verb `create` too.
    fn authorize_create(&self) -> Result<(), ApiError> {
        let attributes = self.info.attributes().with_verb(Verb::Create.as_str());
        self.server.registry.authorizer.authorize(&self.user, &attributes)
    }

    async fn update(&self, body: &[u8]) -> Result<Response, ApiError> {
        let options = self.options()?;
        let (object, warnings) = self.decode_object(body, &options)?;
        let registry = &self.server.registry;
        let kind = self.info.kind;
        let request = self.request(&options);
        let has_revision = !matches!(object::meta_text(&object, "resourceVersion"), "" | "0");
        // A client that specifies a resourceVersion expects an existing object.
        let is_create = kind.create_on_update && request.subresource.is_none() && !has_revision;

        let mut decoded = Some(object);
        let replaced = registry
            .modify(request.clone(), |old| {
                let object = self.take_object(&mut decoded, body, &options)?;
                if !has_revision && request.kind.revision_required {
                    registry.authorizer.admit(
                        &request.user,
                        &request.attributes(),
                        Some(old),
                        Some(&object),
                    )?;
                    return Err(revision_required_error(&request));
                }
                Ok(kind.to_stored(object))
            })
            .await;

        let result = match replaced {
            Err(error) if is_create && is_missing(&request, &error) => {
                self.authorize_create()?;
                let object = self.take_object(&mut decoded, body, &options)?;
                registry.create(request.clone(), kind.to_stored(object)).await?
            }
            result => result?,
        };

        self.write_response(&result, warnings).await
    }

    /// Takes the decoded object. A retry decodes the body again, so that the first attempt needs no copy.
    fn take_object(
        &self,
        decoded: &mut Option<Value>,
        body: &[u8],
        options: &Options,
    ) -> Result<Value, ApiError> {
        match decoded.take() {
            Some(object) => Ok(object),
            None => self.decode_object(body, options).map(|(object, _)| object),
        }
    }
}

/// Resizes a reservation to the length of the response, and attaches it to the response.
fn with_download(response: Response, mut download: Download) -> Response {
    download.resize(response::length(&response));
    response::hold(response, download)
}

/// Whether a write failed because its own object does not exist, rather than one that it refers to.
fn is_missing(request: &WriteRequest, error: &ApiError) -> bool {
    error.reason == Reason::NotFound
        && error.details == ApiError::not_found(request.kind, &request.name).details
}
