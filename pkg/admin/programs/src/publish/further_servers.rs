//! The endpoints with which a further server is installed.

use std::path::{Path, PathBuf};

use axum::response::Response;
use futures::future::BoxFuture;
use svcnet_api::{ApiError, Reason};
use svcnet_join::install::{Privilege, Request};

use super::{Publisher, json};
use crate::protocol::{ServerOffer, ServerToken};
use crate::shell::Role;

const TOKEN_FILE: &str = "token";

type MemberVersions = Box<dyn Fn() -> BoxFuture<'static, Vec<String>> + Send + Sync>;

/// What a server with managed etcd passes on to further servers.
pub struct ManagedEtcd {
    /// The settings that the servers share, each as `--NAME=VALUE`.
    pub flags: Vec<String>,
    /// The files that the user must copy to a further server.
    pub files: Vec<String>,
    /// `--etcd-path`
    pub program: Option<PathBuf>,
    token_file: PathBuf,
    member_versions: MemberVersions,
}

impl ManagedEtcd {
    /// `member_versions` queries the members for their versions of etcd.
    pub fn new(
        data_dir: &Path,
        member_versions: impl Fn() -> BoxFuture<'static, Vec<String>> + Send + Sync + 'static,
    ) -> Self {
        Self {
            flags: Vec::new(),
            files: Vec::new(),
            program: None,
            token_file: data_dir.join(TOKEN_FILE),
            member_versions: Box::new(member_versions),
        }
    }
}

impl Publisher {
    pub(super) async fn server_offer(&self, request: &Request) -> Result<Response, ApiError> {
        let etcd = self.managed_etcd(request, &[Privilege::Server, Privilege::Administrator])?;
        let _slot = self.slots.acquire(&request.user)?;
        let etcd_versions = (etcd.member_versions)().await;

        json(&ServerOffer {
            join: self.join_offer(request, &etcd.flags),
            files: etcd.files.clone(),
            etcd_versions,
        })
    }

    pub(super) async fn server_token(&self, request: &Request) -> Result<Response, ApiError> {
        let etcd = self.managed_etcd(request, &[Privilege::Administrator])?;
        let path = etcd.token_file.clone();
        let text = svcnet_runtime::task::spawn_blocking(move || svcnet_text::read(&path))
            .await
            .map_err(ApiError::internal)?
            .map_err(|error| {
                ApiError::internal(format!("cannot read {}: {error}", etcd.token_file.display()))
            })?;

        tracing::info!(by = request.user.as_str(), "handed out the servers' token");
        let token = text.trim().to_string();
        json(&ServerToken { token })
    }

    pub(super) fn server_script(&self, request: &Request) -> Result<Response, ApiError> {
        self.managed_etcd(request, &[Privilege::Server])?;
        self.script(request, Role::Server)
    }

    /// Fails unless the caller has one of these privileges, and further servers can join.
    fn managed_etcd(&self, request: &Request, allowed: &[Privilege]) -> Result<&ManagedEtcd, ApiError> {
        if !allowed.contains(&request.privilege) {
            let message = "these credentials cannot add a server; an administrator gets the servers' token \
                           with `svcnet token create --role server`";
            return Err(ApiError::new(Reason::Forbidden, message));
        }

        self.etcd.as_ref().ok_or_else(|| {
            let message = "no server can join, because this one has no managed etcd. To convert its embedded \
                           store, run `svcnet install server --cluster-init` on it. With an external etcd, \
                           give an additional server the same --datastore-endpoint, and DATA-DIR/token as \
                           --token-file";
            ApiError::new(Reason::Conflict, message)
        })
    }
}
