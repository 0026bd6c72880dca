//! The description of a pod, as given on the command line.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use svcnet_model::names::port_name;
use svcnet_model::types::{NodeIps, Protocol};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SpecError {
    #[error("{0:?} is not a container port: use NUMBER[/tcp|/udp][=NAME], as in 80, 53/udp, 8080/tcp=http")]
    Port(String),
    #[error(
        "{0:?} is not a valid port name: use 1 to 15 characters of a-z, 0-9 and '-', with at least one letter"
    )]
    PortName(String),
    #[error("{0:?} is not a label: use KEY=VALUE, as in app=nginx")]
    Label(String),
}

#[derive(Debug, Clone)]
pub struct PodSpec {
    pub name: String,
    /// Kubernetes namespace of the pod.
    pub namespace: String,
    pub labels: BTreeMap<String, String>,
    pub ports: Vec<ContainerPort>,
    /// Name of the pod's network namespace.
    pub netns: String,
    /// Program and arguments; empty for the built-in responder.
    pub command: Vec<String>,
    pub node: String,
    /// Addresses of the node.
    pub host_ips: Option<NodeIps>,
    /// `--run-dir` of the node's agent.
    pub run_dir: PathBuf,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerPort {
    pub number: u16,
    /// TCP or UDP.
    pub protocol: Protocol,
    /// Services can use it as `targetPort`.
    pub name: Option<String>,
}

impl FromStr for ContainerPort {
    type Err = SpecError;

    fn from_str(text: &str) -> Result<Self, SpecError> {
        let (port, name) = match text.split_once('=') {
            Some((port, name)) => (port, Some(name)),
            None => (text, None),
        };
        let (number, protocol) = match port.split_once('/') {
            None => (port, Protocol::Tcp),
            Some((number, protocol)) if protocol.eq_ignore_ascii_case("tcp") => (number, Protocol::Tcp),
            Some((number, protocol)) if protocol.eq_ignore_ascii_case("udp") => (number, Protocol::Udp),
            Some(_) => return Err(SpecError::Port(text.to_string())),
        };

        let Ok(number @ 1..) = number.parse::<u16>() else {
            return Err(SpecError::Port(text.to_string()));
        };
        if let Some(name) = name
            && !port_name(name).is_empty()
        {
            return Err(SpecError::PortName(name.to_string()));
        }

        Ok(Self {
            number,
            protocol,
            name: name.map(str::to_string),
        })
    }
}

impl fmt::Display for ContainerPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.number, self.protocol)?;
        if let Some(name) = &self.name {
            write!(f, "={name}")?;
        }
        Ok(())
    }
}

/// Splits KEY=VALUE. The API server validates both parts.
pub fn parse_label(text: &str) -> Result<(String, String), SpecError> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_string(), value.to_string())),
        _ => Err(SpecError::Label(text.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_print_as_they_parse() {
        for (text, printed) in [
            ("80", "80/tcp"),
            ("53/UDP", "53/udp"),
            ("8080=http", "8080/tcp=http"),
            ("53/udp=dns", "53/udp=dns"),
        ] {
            assert_eq!(text.parse::<ContainerPort>().unwrap().to_string(), printed);
        }

        for bad in [
            "", "0", "70000", "80/sctp", "http", "80=", "80=HTTP", "80=8080", "80=a--b",
        ] {
            assert!(bad.parse::<ContainerPort>().is_err(), "{bad:?}");
        }
    }

    #[test]
    fn labels_are_keys_and_values() {
        assert_eq!(
            parse_label("app=nginx"),
            Ok(("app".to_string(), "nginx".to_string()))
        );
        assert_eq!(parse_label("app="), Ok(("app".to_string(), String::new())));
        assert!(parse_label("app").is_err());
        assert!(parse_label("=x").is_err());
    }
}
