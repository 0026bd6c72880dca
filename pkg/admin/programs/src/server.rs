//! The client for the files that a cluster's server offers.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use http::{HeaderMap, Request, StatusCode, Uri};
use http_body_util::BodyExt as _;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use svcnet_api::wellknown::API_PORT;
use svcnet_join::install::PATH;
use svcnet_runtime::join::JoinToken;
use svcnet_runtime::{connect, servers};

use crate::checksum::Fingerprint;
use crate::component::Architecture;
use crate::protocol::{BinaryOffer, JoinOffer, RuntimeOffer, ServerOffer, ServerToken, binary_name};
use crate::shell::{self, Role};
use crate::sink::{EXECUTABLE, FILE_BYTES_MAX, set_mode, write_error};
use crate::staging::StagingDir;
use crate::transfer::{self, Contact, Download, Interruption, Response, Source, with_stall_timeout};

/// A server that is busy with other hosts is polled for ten minutes.
const BUSY_INTERVAL: Duration = Duration::from_secs(2);
const BUSY_ATTEMPTS_MAX: u32 = 300;

/// The servers of a cluster, which are verified by its CA. Creating the value does not connect.
#[derive(Clone)]
pub struct Server {
    client: kube::Client,
    contact: Contact,
}

/// The server has no such file.
#[derive(Debug, thiserror::Error)]
enum NotFound {
    #[error("{0}")]
    File(String),
    #[error("the server's version of svcnet offers no downloads; upgrade the server first")]
    Endpoint,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the token or certificate is wrong, expired or revoked; on the server, `svcnet token create --role join` \
     creates a new token"
)]
struct Unauthorized;

/// The body of an error response.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Status {
    message: String,
    details: StatusDetails,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct StatusDetails {
    /// The name of the missing file. Servers without these endpoints set none.
    name: Option<String>,
}

impl Server {
    /// `url` may list several servers, separated by commas.
    pub async fn with_token(url: &str, token: &str) -> anyhow::Result<Self> {
        let urls: Vec<Uri> = servers::split(url).map(server_url).collect::<Result<_, _>>()?;
        let hash = token.parse::<JoinToken>()?.ca_hash();
        let mut ca_sha256 = [0; 32];
        for (index, byte) in ca_sha256.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&hash[2 * index..2 * index + 2], 16)?;
        }

        let client = connect::pinned_client(&urls, ca_sha256, token.trim())?;
        Ok(Self {
            client,
            contact: Contact::default(),
        })
    }

    pub async fn with_kubeconfig(path: &Path) -> anyhow::Result<Self> {
        let client = connect::client(path).await?;
        Ok(Self {
            client,
            contact: Contact::default(),
        })
    }

    /// The binary of the server's version, for this host's architecture.
    pub async fn binary(&self, is_core: bool) -> anyhow::Result<BinaryOffer> {
        let architecture = Architecture::host()?;
        let name = binary_name(architecture, is_core);
        self.get_offer(&format!("binaries/{name}"))
            .await
            .with_context(|| format!("cannot get {name} from the server"))
    }

    /// Downloads and verifies a binary, and then puts it at `to` with mode 0755.
    pub async fn download_binary(&self, offer: &BinaryOffer, to: &Path) -> anyhow::Result<()> {
        let mut staging = StagingDir::next_to(to)?;
        let temp_path = staging.path().join("svcnet");
        let path = format!("binaries/{}/content", offer.name);
        let downloaded = self
            .download(&path, &offer.name, Some(&offer.file), &temp_path)
            .await;
        staging.finish_downloads(downloaded)?;

        set_mode(&temp_path, EXECUTABLE)?;
        svcnet_files::rename(&temp_path, to).map_err(|error| write_error(to, &error))
    }

    /// The shell command that installs an agent on a new host, with a join token that may be restricted to a
    /// node. `None` if the server is too old to offer one.
    pub async fn join_command(&self, token: &str, node: Option<&str>) -> anyhow::Result<Option<String>> {
        let offer: Option<JoinOffer> = ignore_not_found(self.get_json("join").await)?;
        Ok(offer.map(|offer| shell::command(Role::Agent, &offer, token, node)))
    }

    /// Fails unless the server has managed etcd, and the caller is an administrator or has the servers'
    /// token.
    pub async fn server_offer(&self) -> anyhow::Result<ServerOffer> {
        match self.get_json("server").await {
            Err(error) if error.is::<NotFound>() => {
                bail!("the server's version of svcnet has no managed etcd; upgrade the server first")
            }
            Err(error) if error.is::<Unauthorized>() => bail!(
                "the token or certificate is wrong or revoked; on a server, `svcnet token create --role \
                 server` prints the current token"
            ),
            offer => offer,
        }
    }

    /// The token with which further servers join. Only an administrator gets it.
    pub async fn server_token(&self) -> anyhow::Result<String> {
        let ServerToken { token } = self.get_json("server/token").await?;
        Ok(token)
    }

    /// Whether the server rejects the caller's token. Other failures do not count.
    pub async fn rejects_token(&self) -> bool {
        self.request("join", &HeaderMap::new())
            .await
            .is_err_and(|error| error.is::<Unauthorized>())
    }

    /// `None` if the server is too old to offer programs.
    pub(crate) async fn runtime(&self, architecture: Architecture) -> anyhow::Result<Option<RuntimeOffer>> {
        ignore_not_found(self.get_offer(&format!("runtime/{architecture}")).await)
            .context("cannot get the list of programs from the server")
    }

    /// Downloads a file, and verifies it if its fingerprint is known.
    pub(crate) async fn download(
        &self,
        path: &str,
        name: &str,
        expected: Option<&Fingerprint>,
        to: &Path,
    ) -> anyhow::Result<()> {
        let download = Download {
            location: path,
            name,
            sha256: expected.map(|file| &file.sha256),
            size_max: expected.map_or(FILE_BYTES_MAX, |file| file.size),
        };
        let file = download
            .save(self, to)
            .await
            .with_context(|| format!("cannot download {name} from the server"))?;

        ensure!(
            expected.is_none_or(|expected| *expected == file),
            "{name} from the server does not match its checksum: the server was upgraded meanwhile, or its \
             file is damaged; try again"
        );
        Ok(())
    }

    async fn get_json<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        let response = self.request(path, &HeaderMap::new()).await?;
        parse_json(&transfer::read_small(response).await?)
    }

    /// Gets the description of a download, with the same retries as the download.
    async fn get_offer<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        parse_json(&transfer::fetch_small(self, path).await?)
    }

    async fn send(&self, path: &str, headers: &HeaderMap) -> anyhow::Result<Response> {
        let mut request = Request::get(format!("{PATH}{path}")).body(kube::client::Body::empty())?;
        request.headers_mut().extend(headers.clone());

        let response = with_stall_timeout(self.client.send(request))
            .await?
            .map_err(|error| match svcnet_runtime::refused_certificate(&error) {
                Some(reason) => anyhow!(reason),
                None => self.contact.unreachable(svcnet_runtime::reason(&error)).into(),
            })?;

        self.contact.record();
        Ok(response.map(|body| body.map_err(Into::into).boxed_unsync()))
    }
}

impl Source for Server {
    async fn request(&self, path: &str, headers: &HeaderMap) -> anyhow::Result<Response> {
        let mut response = self.send(path, headers).await?;
        for attempt in 0..BUSY_ATTEMPTS_MAX {
            if response.status() != StatusCode::TOO_MANY_REQUESTS {
                break;
            }
            if attempt == 0 {
                eprintln!("waiting for the server, which is busy with other hosts");
            }
            tokio::time::sleep(BUSY_INTERVAL).await;
            response = self.send(path, headers).await?;
        }

        let code = response.status();
        if code.is_success() {
            return Ok(response);
        }

        let body = transfer::read_small(response).await?;
        let status: Status = serde_json::from_slice(&body).unwrap_or_default();
        let failure = format!("the server answered {code}: {}", status.message);
        match code {
            StatusCode::NOT_FOUND if status.details.name.is_some() => bail!(NotFound::File(status.message)),
            StatusCode::NOT_FOUND => bail!(NotFound::Endpoint),
            StatusCode::UNAUTHORIZED => bail!(Unauthorized),
            StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT => {
                bail!(Interruption::new(failure))
            }
            _ => bail!(failure),
        }
    }
}

impl ServerOffer {
    /// The shell command that installs a further server on a new host.
    pub fn join_command(&self, token: &str, node: Option<&str>) -> String {
        shell::command(Role::Server, &self.join, token, node)
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Server")
    }
}

fn parse_json<T: DeserializeOwned>(body: &[u8]) -> anyhow::Result<T> {
    serde_json::from_slice(body).context("the response is not that of an svcnet server")
}

fn ignore_not_found<T>(result: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    match result {
        Err(error) if error.is::<NotFound>() => Ok(None),
        result => result.map(Some),
    }
}

fn server_url(text: &str) -> anyhow::Result<Uri> {
    if let Ok(url) = text.parse::<Uri>()
        && url.scheme_str() == Some("https")
        && let Some(host) = url.host()
    {
        return Ok(format!("https://{host}:{}", url.port_u16().unwrap_or(API_PORT)).parse()?);
    }
    bail!("{text:?} is not a server URL like https://10.0.0.1:6443 (--server)")
}
