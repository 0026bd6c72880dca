//! Passes the HTTP proxy and the trusted CAs to containerd, and exempts the cluster from the proxy.
//!
//! containerd starts before the API is up, so the agent [records](record) the cluster's addresses in the data
//! directory. containerd reads its environment once, so it is restarted when its `NO_PROXY` no longer covers
//! them. That is rare, because the list includes this host's networks.

mod addresses;
mod recorder;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde::{Deserialize, Serialize};
use svcnet_http_client::internet::{self, NoProxy, Settings, Variable};

pub use self::addresses::add_known_addresses;
pub use self::recorder::record;
use crate::containerd::STATE_DIR;

/// What containerd has started with.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Applied {
    /// The saved settings, without the variables of the service. `None` if the file was invalid.
    saved: Option<String>,
    /// `None` without a proxy.
    no_proxy: Option<String>,
}

/// The copy of the last valid settings.
pub fn fallback_file(data_dir: &Path) -> PathBuf {
    data_dir.join("agent/proxy.env")
}

/// The kubelet connects only to the cluster, so it gets no proxy. It may inherit one from its service.
pub fn configure_kubelet(command: &mut Command) {
    configure(command, &Settings::default().with_environment());
}

/// Sets containerd's environment, and records it for the supervisor.
pub fn configure_containerd(command: &mut Command, warnings: &mut Vec<String>) {
    let saved = Settings::saved()
        .inspect_err(|error| warnings.push(format!("{error:#}; the last valid settings stay in effect")));
    let settings = Settings::current().unwrap_or_else(|_| Settings::default().with_environment());
    let inherited = Settings::default().with_environment();
    if let Some(variable) = unused_ca_variable(&settings, &inherited) {
        command.env(variable.name(), "/dev/null");
    }

    let applied = Applied {
        saved: saved.ok().as_ref().map(Settings::render),
        no_proxy: configure(command, &settings).map(|list| list.to_string()),
    };
    if let Err(error) = applied.write() {
        warnings.push(format!(
            "a change of the proxy will not restart containerd: {error}"
        ));
    }
}

/// The variable whose default Go would trust besides the saved CAs, unlike svcnet. Variables of containerd's
/// own service keep their meaning.
fn unused_ca_variable(settings: &Settings, inherited: &Settings) -> Option<Variable> {
    let (used, unused) = match (settings.get(Variable::CertFile), settings.get(Variable::CertDir)) {
        (Some(_), None) => (Variable::CertFile, Variable::CertDir),
        (None, Some(_)) => (Variable::CertDir, Variable::CertFile),
        _ => return None,
    };
    inherited.get(used).is_none().then_some(unused)
}

/// Returns the exemptions, if there is a proxy.
fn configure(command: &mut Command, settings: &Settings) -> Option<NoProxy> {
    let exemptions = settings
        .has_proxy()
        .then(|| settings.exemptions(internet::cluster_addresses()));
    settings.pass_to(command, &exemptions.clone().unwrap_or_default());
    exemptions
}

/// Whether containerd needs a restart for new settings or addresses.
pub(crate) fn is_outdated(data_dir: &Path) -> bool {
    Applied::read().is_some_and(|applied| applied.is_outdated(Settings::saved().ok(), data_dir))
}

impl Applied {
    fn path() -> PathBuf {
        Path::new(STATE_DIR).join("proxy.json")
    }

    fn read() -> Option<Self> {
        serde_json::from_slice(&fs::read(Self::path()).ok()?).ok()
    }

    fn write(&self) -> std::io::Result<()> {
        // An earlier record would cause one restart after another.
        svcnet_files::remove(&Self::path())?;
        svcnet_files::replace(&Self::path(), &serde_json::to_vec(self)?, svcnet_files::PRIVATE)
    }

    fn is_outdated(&self, saved: Option<Settings>, data_dir: &Path) -> bool {
        if saved.is_some() && saved != self.saved.as_deref().and_then(|text| Settings::parse(text).ok()) {
            return true;
        }
        let Some(no_proxy) = &self.no_proxy else {
            return false;
        };

        let mut exempt = NoProxy::default();
        exempt.add_list(no_proxy);
        let mut required = NoProxy::default();
        addresses::add_recorded(&mut required, data_dir);
        !exempt.covers(&required)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_cas_replace_those_of_the_host_and_a_drop_in_adds_to_them() {
        let none = Settings::default();
        let file = Settings::parse("SSL_CERT_FILE=/ca.pem").unwrap();
        assert_eq!(unused_ca_variable(&file, &none), Some(Variable::CertDir));
        assert_eq!(unused_ca_variable(&file, &file), None);
        assert_eq!(unused_ca_variable(&none, &none), None);
    }

    #[test]
    fn only_new_settings_or_an_uncovered_address_restart_containerd() {
        const SETTINGS: &str = "HTTPS_PROXY=proxy.test";
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("agent")).unwrap();
        let applied = Applied {
            saved: Some(SETTINGS.to_string()),
            no_proxy: Some("192.0.2.0/24".to_string()),
        };

        for (settings, host, expected) in [
            (SETTINGS, "192.0.2.7", false),
            (SETTINGS, "pi-2", false),
            (SETTINGS, "198.51.100.1", true),
            ("invalid", "192.0.2.7", false),
            ("", "192.0.2.7", true),
        ] {
            let record = format!(r#"{{"ranges": [], "hosts": ["{host}"]}}"#);
            fs::write(addresses::Record::path(dir.path()), record).unwrap();
            assert_eq!(
                applied.is_outdated(Settings::parse(settings).ok(), dir.path()),
                expected,
                "{settings} {host}"
            );
        }
    }
}
