//! The server's side of `protocol`: offers svcnet and the runtime to hosts that join or upgrade.
//!
//! Nothing is opened or hashed before the first request. The API server has authorized the caller.

mod catalog;
mod further_servers;
mod stream;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use http::HeaderValue;
use http::header::CONTENT_TYPE;
use http::uri::Authority;
use serde::Serialize;
use svcnet_api::{ApiError, Reason};
use svcnet_join::install::{PATH, Request};

pub(crate) use self::catalog::Catalog;
use self::catalog::{Item, not_found};
pub use self::further_servers::ManagedEtcd;
use self::stream::Slots;
use crate::component::Architecture;
use crate::protocol::JoinOffer;
use crate::shell::{self, Role};

/// The directory in DATA-DIR for the release files of other architectures and builds.
const RELEASES_DIRECTORY: &str = "releases";

pub struct Publisher {
    catalog: Catalog,
    agent_flags: Vec<String>,
    has_kubelet: Box<dyn Fn() -> bool + Send + Sync>,
    etcd: Option<ManagedEtcd>,
    slots: Slots,
}

impl Publisher {
    /// `agent_flags` are the settings in which agents must match the server. `has_kubelet` returns whether
    /// the server's host runs a kubelet, which can change while the server runs.
    pub fn new(
        data_dir: &Path,
        is_core: bool,
        agent_flags: Vec<String>,
        has_kubelet: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Self {
        // Each version has its own directory, so that an upgraded server never offers outdated files.
        let releases = data_dir.join(RELEASES_DIRECTORY).join(catalog::VERSION);
        Self::with_catalog(
            Catalog::of_host(releases, is_core),
            agent_flags,
            Box::new(has_kubelet),
        )
    }

    pub(crate) fn with_catalog(
        catalog: Catalog,
        agent_flags: Vec<String>,
        has_kubelet: Box<dyn Fn() -> bool + Send + Sync>,
    ) -> Self {
        Self {
            catalog,
            agent_flags,
            has_kubelet,
            etcd: None,
            slots: Slots::default(),
        }
    }

    /// Lets further servers join this one.
    #[must_use]
    pub fn with_etcd(mut self, etcd: ManagedEtcd) -> Self {
        self.catalog.has_etcd = true;
        self.catalog.etcd_path.clone_from(&etcd.program);
        self.etcd = Some(etcd);
        self
    }

    pub async fn respond(self: Arc<Self>, request: Request) -> Result<Response, ApiError> {
        match request.path.as_str() {
            "join" => return json(&self.join_offer(&request, &self.agent_flags)),
            "script" => return self.script(&request, Role::Agent),
            "server" => return self.server_offer(&request).await,
            "server/token" => return self.server_token(&request).await,
            "server/script" => return self.server_script(&request),
            _ => {}
        }

        // The task owns the slot, because it continues if the client disconnects.
        let slot = self.slots.acquire(&request.user)?;
        let path = request.path.clone();
        let lookup = svcnet_runtime::task::spawn_blocking(move || (self.look_up(&path), slot));
        let (item, slot) = lookup.await.map_err(ApiError::internal)?;
        match item? {
            Item::Binary(offer) => json(&offer),
            Item::Runtime(offer) => json(&offer),
            Item::File(file) => stream::respond(file, &request, slot).map_err(ApiError::internal),
        }
    }

    fn look_up(&self, path: &str) -> Result<Item, ApiError> {
        let catalog = &self.catalog;
        match path.split('/').collect::<Vec<_>>()[..] {
            ["binaries", name] => catalog.binary_offer(name).map(Item::Binary),
            ["binaries", name, "content"] => catalog.binary(name).map(Item::File),
            ["runtime", name] => catalog
                .runtime(architecture(name)?, (self.has_kubelet)())
                .map(Item::Runtime),
            ["runtime", name, "bundle"] => catalog.bundle(architecture(name)?).map(Item::File),
            ["runtime", name, "programs", program] => catalog
                .program(architecture(name)?, program, (self.has_kubelet)())
                .map(Item::File),
            _ => Err(not_found(path, "the server offers no such file".to_string())),
        }
    }

    fn join_offer(&self, request: &Request, shared_flags: &[String]) -> JoinOffer {
        let mut flags = shared_flags.to_vec();
        if (self.has_kubelet)() {
            flags.insert(0, "--with-kubelet".to_string());
        }
        JoinOffer {
            url: url(&request.address),
            key_sha256: request.key_sha256.clone(),
            flags,
        }
    }

    fn script(&self, request: &Request, role: Role) -> Result<Response, ApiError> {
        let Some(token) = &request.token else {
            let message = "the script needs a join token, which `svcnet token create --role join` creates";
            return Err(ApiError::new(Reason::Forbidden, message));
        };

        // A host behind NAT reaches the server at another address than the advertised one, and so will its
        // agent.
        let advertised_url = url(&request.address);
        let authority = request
            .authority
            .as_deref()
            .and_then(|text| text.parse::<Authority>().ok());
        let requested_url = match authority {
            Some(authority) => format!(
                "https://{}:{}",
                authority.host(),
                authority.port_u16().unwrap_or(443)
            ),
            None => advertised_url.clone(),
        };
        // A further server joins through this one, and learns the others from etcd.
        let servers = if role == Role::Agent && requested_url == advertised_url {
            request.servers.iter().map(url).collect::<Vec<_>>().join(",")
        } else {
            requested_url.clone()
        };

        let script = shell::script(&[
            ("JOIN_URL", &format!("{requested_url}{PATH}")),
            ("JOIN_KEY", &request.key_sha256),
            ("JOIN_BUILD", if self.catalog.is_core { "core" } else { "full" }),
            ("JOIN_ROLE", role.name()),
            ("JOIN_SERVERS", &servers),
            ("JOIN_TOKEN", token),
        ]);
        Ok(response("text/plain", script.into()))
    }
}

fn architecture(name: &str) -> Result<Architecture, ApiError> {
    name.parse().map_err(|error| not_found(name, format!("{error}")))
}

fn url(address: &SocketAddr) -> String {
    format!("https://{address}")
}

fn json(value: &impl Serialize) -> Result<Response, ApiError> {
    let text = serde_json::to_string(value).map_err(ApiError::internal)?;
    Ok(response("application/json", text.into()))
}

fn response(content_type: &'static str, body: Body) -> Response {
    let mut response = Response::new(body);
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
