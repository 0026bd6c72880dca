//! `CNI_ARGS`: `KEY=VALUE;…`.

use super::{CniError, PodRef, code};

/// The arguments that svcnet reads.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Args {
    pub(super) pod: Option<PodRef>,
    pub(super) mac: Option<String>,
    ip: Option<String>,
}

impl Args {
    pub(super) fn parse(text: &str) -> Result<Self, CniError> {
        let mut args = Self::default();
        let mut namespace = None;
        let mut name = None;
        let mut uid = None;

        for pair in text.split(';').filter(|p| !p.trim().is_empty()) {
            let Some((key, value)) = pair.split_once('=') else {
                return Err(CniError::new(code::ENVIRONMENT, "CNI_ARGS: invalid pair")
                    .because(format_args!("{pair:?}")));
            };
            let value = if value.is_empty() {
                None
            } else {
                Some(value.to_string())
            };
            match key.trim() {
                "K8S_POD_NAMESPACE" => namespace = value,
                "K8S_POD_NAME" => name = value,
                "K8S_POD_UID" => uid = value,
                "IP" => args.ip = value,
                "MAC" => args.mac = value,
                _ => {}
            }
        }

        // podman sets a name only.
        let namespace = namespace.unwrap_or_else(|| "default".to_string());
        args.pod = name.map(|name| PodRef { namespace, name, uid });
        Ok(args)
    }

    /// The addresses of `IP`, which are separated by commas.
    pub(super) fn ips(&self) -> Vec<String> {
        match &self.ip {
            Some(list) => list.split(',').map(str::to_string).collect(),
            None => Vec::new(),
        }
    }
}
