//! A call of the plugin: environment and configuration, and the parsed request.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use svcnet_model::types::IfName;

use super::args::Args;
use super::config::is_name;
use super::{CniError, Context, NetConf, RuntimeConfig, Version, code};

/// Maximum length of a container ID. Longer ones do not fit in the file name of a lease.
const CONTAINER_LENGTH_MAX: usize = 200;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Command {
    Add,
    Del,
    Check,
    Gc,
    Status,
    Version,
}

impl Command {
    fn parse(text: &str) -> Option<Self> {
        Some(match text {
            "ADD" => Self::Add,
            "DEL" => Self::Del,
            "CHECK" => Self::Check,
            "GC" => Self::Gc,
            "STATUS" => Self::Status,
            "VERSION" => Self::Version,
            _ => return None,
        })
    }

    /// The value of `CNI_COMMAND`.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Add => "ADD",
            Self::Del => "DEL",
            Self::Check => "CHECK",
            Self::Gc => "GC",
            Self::Status => "STATUS",
            Self::Version => "VERSION",
        }
    }

    /// The first version with this command.
    fn since(self) -> Version {
        match self {
            Self::Check => Version::V0_4_0,
            Self::Gc | Self::Status => Version::V1_1_0,
            _ => Version::V0_3_1,
        }
    }
}

/// An unparsed call, as the plugin forwards it to the daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invocation {
    /// The value of `CNI_COMMAND`.
    pub command: Command,
    /// The value of `CNI_CONTAINERID`.
    #[serde(default)]
    pub container_id: String,
    /// The value of `CNI_NETNS`, which is a path.
    #[serde(default)]
    pub netns: String,
    /// The value of `CNI_IFNAME`.
    #[serde(default)]
    pub ifname: String,
    /// The value of `CNI_ARGS`, in the form `KEY=VALUE;…`.
    #[serde(default)]
    pub args: String,
    pub config: Value,
}

impl Invocation {
    /// Reads a call from the environment and standard input.
    pub fn from_env(env: impl Fn(&str) -> Option<String>, stdin: &[u8]) -> Result<Self, CniError> {
        let command = env("CNI_COMMAND").unwrap_or_default();
        if command.is_empty() {
            return Err(CniError::new(
                code::ENVIRONMENT,
                "CNI_COMMAND env variable missing",
            ));
        }

        let command = Command::parse(&command)
            .ok_or_else(|| CniError::new(code::ENVIRONMENT, format!("unknown CNI_COMMAND: {command}")))?;

        let config = if stdin.iter().all(u8::is_ascii_whitespace) && command == Command::Version {
            Value::Object(serde_json::Map::default())
        } else {
            serde_json::from_slice(stdin)
                .context(code::DECODE, "failed to decode the network configuration")?
        };

        Ok(Self {
            command,
            container_id: env("CNI_CONTAINERID").unwrap_or_default(),
            netns: env("CNI_NETNS").unwrap_or_default(),
            ifname: env("CNI_IFNAME").unwrap_or_default(),
            args: env("CNI_ARGS").unwrap_or_default(),
            config,
        })
    }

    pub fn parse(&self) -> Result<Request, CniError> {
        let config = NetConf::parse(&self.config)?;
        if config.version < self.command.since() {
            return Err(CniError::new(
                code::VERSION,
                format!("config version does not allow {}", self.command.as_str()),
            )
            .because(format_args!("it came with version {}", self.command.since())));
        }

        let needs_attachment = matches!(self.command, Command::Add | Command::Del | Command::Check);
        let needs_netns = matches!(self.command, Command::Add | Command::Check);

        let mut missing = Vec::new();
        if needs_attachment && self.container_id.is_empty() {
            missing.push("CNI_CONTAINERID");
        }
        if needs_netns && self.netns.is_empty() {
            missing.push("CNI_NETNS");
        }
        if needs_attachment && self.ifname.is_empty() {
            missing.push("CNI_IFNAME");
        }

        if !missing.is_empty() {
            let list = missing.join(",");
            return Err(CniError::new(
                code::ENVIRONMENT,
                format!("required env variables [{list}] missing"),
            ));
        }

        let attachment = if needs_attachment {
            Some(Attachment::new(&self.container_id, &self.ifname)?)
        } else {
            None
        };
        let netns = if self.netns.is_empty() {
            None
        } else {
            Some(PathBuf::from(&self.netns))
        };

        let args = Args::parse(&self.args)?;
        // DEL must not fail because of invalid settings.
        let runtime = match self.command {
            Command::Add | Command::Check => RuntimeConfig::parse(&self.config, &args)?,
            _ => RuntimeConfig::default(),
        };

        Ok(Request {
            command: self.command,
            attachment,
            netns,
            pod: args.pod,
            config,
            runtime,
        })
    }
}

/// One interface of one container, which ADD creates and DEL deletes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "RawAttachment", into = "RawAttachment")]
pub struct Attachment {
    container: String,
    ifname: IfName,
}

#[derive(Serialize, Deserialize)]
struct RawAttachment {
    /// The container ID, called `containerID` in a configuration.
    #[serde(alias = "containerID")]
    container: String,
    ifname: String,
}

impl TryFrom<RawAttachment> for Attachment {
    type Error = CniError;

    fn try_from(raw: RawAttachment) -> Result<Self, CniError> {
        Self::new(&raw.container, &raw.ifname)
    }
}

impl From<Attachment> for RawAttachment {
    fn from(attachment: Attachment) -> Self {
        Self {
            container: attachment.container,
            ifname: attachment.ifname.to_string(),
        }
    }
}

impl Attachment {
    pub fn new(container: &str, ifname: &str) -> Result<Self, CniError> {
        if !is_name(container) || container.len() > CONTAINER_LENGTH_MAX {
            return Err(
                CniError::new(code::ENVIRONMENT, "invalid characters in containerID")
                    .because(format_args!("CNI_CONTAINERID: {container:?}")),
            );
        }

        let ifname = ifname.parse::<IfName>().map_err(|e| {
            CniError::new(code::ENVIRONMENT, "invalid interface name")
                .because(format_args!("CNI_IFNAME: {e}"))
        })?;

        Ok(Self {
            container: container.to_string(),
            ifname,
        })
    }

    pub fn container(&self) -> &str {
        &self.container
    }

    /// The name of the interface in the container.
    pub fn ifname(&self) -> &str {
        self.ifname.as_str()
    }
}

impl std::fmt::Display for Attachment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} of container {}", self.ifname, self.container)
    }
}

/// The pod of a container, from `CNI_ARGS`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodRef {
    pub namespace: String,
    pub name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uid: Option<String>,
}

/// A valid call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    pub command: Command,
    /// The attachment, for ADD, DEL and CHECK.
    pub attachment: Option<Attachment>,
    /// The container's network namespace, which DEL may omit.
    pub netns: Option<PathBuf>,
    /// The pod, if the runtime specified it.
    pub pod: Option<PodRef>,
    pub config: NetConf,
    pub runtime: RuntimeConfig,
}
