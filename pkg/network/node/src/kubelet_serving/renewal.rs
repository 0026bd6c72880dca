//! Requests a certificate when the kubelet has none from the cluster's CA, when the Node's addresses change,
//! and before it expires.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use rcgen::{CertificateParams, KeyPair};
use serde::Deserialize;
use serde_json::json;
use svcnet_files::PRIVATE;
use svcnet_model::read::node;
use svcnet_model::wellknown::ANNOTATION_KUBELET_CERTIFICATE;
use svcnet_runtime::backoff::Backoff;
use svcnet_runtime::feature::{Fault, Faults};
use svcnet_runtime::{
    Change, Context, Scope, await_or_pending, connect, kubeconfig, one_node, reason, renew,
};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use super::certificate::Certificate;
use crate::plan::annotation;

const ENDPOINT: &str = "/svcnet/v1/kubelet-certificate";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Upper bound between checks of the file, because clocks jump and a restarted kubelet may have created it.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_FIRST: Duration = Duration::from_secs(1);
/// Also the interval of requests while the server omits a name, or issues no certificates.
const RETRY_MAX: Duration = Duration::from_secs(5 * 60);

/// The annotation follows a reload within a minute, so a difference that lasts this long is real.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(5 * 60);

const RENEWAL: Fault = Fault::new(
    "kubelet-certificate",
    "the kubelet's serving certificate cannot be renewed",
);
const OMITTED_NAMES: Fault = Fault::new(
    "kubelet-certificate-names",
    "the kubelet's serving certificate lacks a name or address",
)
.with_remedy("change the node's name or address if clients verify it");

/// The DNS name and the addresses of a node.
type Names = BTreeSet<String>;

/// Keeps a certificate from the cluster's CA in the kubelet's file.
pub struct Renewal {
    context: Context,
    changes: mpsc::Receiver<Change<Node>>,
    renewer: Renewer,
}

/// The addresses that the kubelet's certificate must cover, besides the node's name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DesiredCertificate {
    addresses: BTreeSet<IpAddr>,
    /// The fingerprint of the certificate that the kubelet serves at its address.
    served: Option<String>,
}

/// Detects a kubelet that keeps serving a replaced certificate.
#[derive(Debug, Default)]
struct RestartHint {
    outdated_since: Option<Instant>,
    is_logged: bool,
}

pub(super) struct Renewer {
    node: String,
    path: PathBuf,
    kubeconfig: PathBuf,
    backoff: Backoff,
    faults: Faults,
    restart_hint: RestartHint,
}

#[derive(Debug, Deserialize)]
struct CertificateResponse {
    certificate: String,
    /// Why the certificate lacks some names.
    #[serde(default)]
    omitted: Vec<String>,
}

impl Renewal {
    /// Subscribes to the Nodes. `kubeconfig` has the node's certificate.
    pub fn new(context: &Context, kubeconfig: &Path) -> Self {
        Self {
            context: context.clone(),
            changes: context.informers.subscribe(Scope::default()),
            renewer: Renewer {
                faults: Faults::of(context),
                ..Renewer::new(&context.node_name, &context.data_dir, kubeconfig)
            },
        }
    }

    /// Runs until shutdown. On a node without a kubelet, it has no timer.
    pub async fn run(mut self) -> Result<(), Infallible> {
        let name = &self.context.node_name;
        let (desired, changed) = watch::channel(None);
        let follow_node = async {
            while let Some(change) = self.changes.recv().await {
                if let Some(node) = one_node(&change, name) {
                    let latest = node.and_then(DesiredCertificate::of);
                    if *desired.borrow() != latest {
                        desired.send_replace(latest);
                    }
                }
            }
        };

        let work = async { tokio::join!(follow_node, self.renewer.run(changed)) };
        self.context.shutdown.run_until_cancelled(work).await;
        Ok(())
    }
}

impl DesiredCertificate {
    pub(super) fn new(addresses: impl Iterator<Item = IpAddr>) -> Self {
        Self {
            addresses: addresses.map(|address| address.to_canonical()).collect(),
            served: None,
        }
    }

    /// `None` for a node without a kubelet.
    fn of(node: &Node) -> Option<Self> {
        if !node::has_kubelet(node) {
            return None;
        }

        Some(Self {
            served: annotation(node, ANNOTATION_KUBELET_CERTIFICATE).map(str::to_string),
            ..Self::new(node::addresses(node))
        })
    }

    fn names(&self, node: &str) -> Names {
        let addresses = self.addresses.iter().map(ToString::to_string);
        addresses.chain([node.to_string()]).collect()
    }
}

impl Renewer {
    pub(super) fn new(node: &str, data_dir: &Path, kubeconfig: &Path) -> Self {
        Self {
            node: node.to_string(),
            path: super::path(data_dir),
            kubeconfig: kubeconfig.to_path_buf(),
            backoff: Backoff::new(RETRY_FIRST, RETRY_MAX),
            faults: Faults::default(),
            restart_hint: RestartHint::default(),
        }
    }

    async fn run(&mut self, mut desired: watch::Receiver<Option<DesiredCertificate>>) {
        loop {
            let latest = desired.borrow_and_update().clone();
            let delay = match latest {
                Some(latest) => Some(self.check(&latest).await),
                None => None,
            };
            tokio::select! {
                _ = desired.changed() => {}
                () = await_or_pending(delay.map(sleep)) => {}
            }
        }
    }

    /// Returns the time until the next check.
    pub(super) async fn check(&mut self, desired: &DesiredCertificate) -> Duration {
        if !self.path.exists() {
            return CHECK_INTERVAL;
        }

        match self.renew_if_due(desired).await {
            Ok(delay) => {
                self.faults.clear(RENEWAL);
                delay
            }
            // A short outage of the API has findings of its own.
            Err(error) if self.backoff.is_at_max() => {
                self.faults.raise(RENEWAL, &reason(&*error));
                self.backoff.next_jittered_delay()
            }
            Err(error) => {
                let what = "cannot renew the kubelet's serving certificate, retrying";
                self.backoff.failed(what, &reason(&*error))
            }
        }
    }

    async fn renew_if_due(&mut self, desired: &DesiredCertificate) -> anyhow::Result<Duration> {
        let authority = self.authority().await?;
        let current =
            Certificate::read(&self.path).filter(|current| current.is_issued_by(&authority, &self.node));
        let now = self.now(current.as_ref()).await?;
        let current = current.filter(|current| !current.due_in(now).is_zero());
        let names = desired.names(&self.node);

        if let Some(current) = &current {
            let is_outdated = desired
                .served
                .as_ref()
                .is_some_and(|served| *served != current.fingerprint());
            if self.restart_hint.is_due(is_outdated, Instant::now()) {
                tracing::warn!(
                    "the kubelet still serves its previous certificate, as kubelets before 1.36 do: restart \
                     svcnet-kubelet, which does not affect pods"
                );
            }
            if current.names == names {
                self.faults.clear(OMITTED_NAMES);
                self.backoff.reset();
                return Ok(current.due_in(now).min(CHECK_INTERVAL));
            }
        }

        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).context("create a key")?;
        let response = timeout(REQUEST_TIMEOUT, self.request(&key, desired)).await;
        let Some(response) = response.context("the server does not respond")?? else {
            if self.backoff.should_log(ENDPOINT) {
                tracing::info!("the kubelet's certificate stays self-signed until the server is upgraded");
            }
            return Ok(RETRY_MAX);
        };

        let omitted = response.omitted.join("; ");
        self.faults
            .set(OMITTED_NAMES, (!omitted.is_empty()).then_some(omitted));

        let pair = response.certificate + &key.serialize_pem();
        let issued = Certificate::parse(pair.as_bytes()).context("the server sent an invalid certificate")?;
        let kept = match current {
            Some(current) if covers(&current.names, &issued.names, &names) => current,
            _ => {
                svcnet_files::replace(&self.path, pair.as_bytes(), PRIVATE)
                    .with_context(|| format!("write {}", self.path.display()))?;
                tracing::info!(names = ?issued.names, "renewed the kubelet's serving certificate");
                issued
            }
        };

        Ok(match kept.due_in(now) {
            // The new certificate is due too, so a clock is wrong, and another renewal would not help.
            Duration::ZERO => RETRY_MAX,
            due => due.min(RETRY_MAX),
        })
    }

    /// Unix time in seconds. The server's clock confirms that a certificate is due, because a host with a
    /// wrong clock would replace it again and again.
    async fn now(&self, current: Option<&Certificate>) -> anyhow::Result<i64> {
        let local = Timestamp::now().as_second();
        if !current.is_some_and(|current| current.due_in(local).is_zero()) {
            return Ok(local);
        }

        let client = connect::client(&self.kubeconfig).await?;
        Ok(renew::server_time(&client).await.map_or(local, u64::cast_signed))
    }

    /// The certificate of the cluster's CA, in DER.
    async fn authority(&self) -> anyhow::Result<Vec<u8>> {
        let file = kubeconfig::read(&self.kubeconfig)?;
        let config = svcnet_runtime::connect::direct_config(file).await?;
        let first = config.root_cert.into_iter().flatten().next();
        first.with_context(|| format!("{} contains no CA", self.kubeconfig.display()))
    }

    /// Returns `None` if the server is of an earlier release.
    async fn request(
        &self,
        key: &KeyPair,
        desired: &DesiredCertificate,
    ) -> anyhow::Result<Option<CertificateResponse>> {
        let csr = CertificateParams::default().serialize_request(key)?.pem()?;
        let body = json!({"csr": csr, "addresses": desired.addresses});
        let request = http::Request::post(ENDPOINT)
            .header(http::header::CONTENT_TYPE, "application/json")
            .body(body.to_string().into_bytes())?;

        // A server recognizes the agent on its host by the current certificate, which an older connection
        // lacks.
        let client = connect::client(&self.kubeconfig).await?;
        match client.request(request).await {
            Ok(response) => Ok(Some(response)),
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}

impl RestartHint {
    fn is_due(&mut self, is_outdated: bool, now: Instant) -> bool {
        if !is_outdated {
            *self = Self::default();
            return false;
        }
        let since = *self.outdated_since.get_or_insert(now);
        if self.is_logged || now < since + RELOAD_TIMEOUT {
            return false;
        }

        self.is_logged = true;
        true
    }
}

/// Whether the current certificate has all names of the new one, and no outdated ones.
fn covers(current: &Names, issued: &Names, desired: &Names) -> bool {
    issued.is_subset(current) && current.is_subset(desired)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn a_kubelet_that_does_not_reload_is_reported_once() {
        let start = Instant::now();
        let mut hint = RestartHint::default();

        assert!(!hint.is_due(true, start));
        assert!(!hint.is_due(false, start + MINUTE));

        assert!(!hint.is_due(true, start + 6 * MINUTE));
        assert!(!hint.is_due(true, start + 10 * MINUTE));
        assert!(hint.is_due(true, start + 11 * MINUTE));
        assert!(!hint.is_due(true, start + 12 * MINUTE));
    }
}
