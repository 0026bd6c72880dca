//! Translates registry settings to containerd's terms (`docs/hosts.md` in its source).

use std::collections::BTreeMap;

use super::endpoint::{DOCKER_HUB, DOCKER_HUB_HOST, Endpoint};
use super::{Auth, Config, Registries, Tls, WILDCARD};
use crate::toml::{Document, Quoted};

/// The names of Docker Hub, which share their settings.
const DOCKER_HUB_NAMES: [&str; 3] = [DOCKER_HUB_HOST, DOCKER_HUB, "index.docker.io"];
/// The directory that containerd uses for registries without their own.
const DEFAULT_DIRECTORY: &str = "_default";

impl Registries {
    /// The credentials, by the host that containerd connects to.
    pub(crate) fn credentials(&self) -> BTreeMap<&str, &Auth> {
        let mut credentials = BTreeMap::new();
        for host in self.configs.keys().map(String::as_str).chain(DOCKER_HUB_NAMES) {
            if ![WILDCARD, DOCKER_HUB].contains(&host)
                && let Some(config) = self.host_config(host)
                && let Some(auth) = &config.auth
            {
                credentials.insert(host, auth);
            }
        }
        credentials
    }

    /// The content of each hosts.toml, by the name of its directory.
    pub(crate) fn hosts_files(&self) -> BTreeMap<&str, String> {
        let mut files = BTreeMap::new();
        for registry in self.mirrors.keys().chain(self.configs.keys()) {
            let directory = if registry == WILDCARD {
                DEFAULT_DIRECTORY
            } else {
                registry
            };
            files.insert(directory, self.hosts_file(registry));
        }
        files
    }

    fn hosts_file(&self, registry: &str) -> String {
        // The top level describes the registry itself, which containerd tries last.
        let mut file = Document::default();
        let tls = self.tls(registry);
        let server = Endpoint::parse(registry)
            .ok()
            .map(|server| server.url(tls.is_some()).to_string());
        if let Some(server) = &server {
            file.text("server", server);
        }
        write_tls(&mut file, tls);

        // containerd 1 rejects a file without this table.
        file.table(&["host"]);
        let mut written = Vec::new();
        let endpoints = self.endpoints(registry);
        for (index, endpoint) in endpoints.iter().enumerate() {
            let tls = self.tls(&endpoint.host);
            let url = endpoint.url(tls.is_some()).to_string();
            let is_fallback = index + 1 == endpoints.len() && server.as_ref() == Some(&url);
            if is_fallback || written.contains(&url) {
                continue;
            }

            file.table(&["host", &url]);
            file.literal("capabilities", r#"["pull", "resolve"]"#);
            if endpoint.overrides_path() {
                file.literal("override_path", true);
            }
            write_tls(&mut file, tls);
            written.push(url);
        }

        file.finish()
    }

    /// As in k3s, the mirrors of `*` do not apply to a registry with its own credentials or TLS settings.
    fn endpoints(&self, registry: &str) -> &[Endpoint] {
        let is_private = self
            .configs
            .get(registry)
            .is_some_and(|config| *config != Config::default());
        match self.mirrors.get(registry) {
            Some(endpoints) => endpoints,
            None if is_private => &[],
            None => self.mirrors.get(WILDCARD).map_or(&[], Vec::as_slice),
        }
    }

    fn host_config(&self, host: &str) -> Option<&Config> {
        let own = self.configs.get(host);
        if own.is_none() && DOCKER_HUB_NAMES.contains(&host) {
            return DOCKER_HUB_NAMES.iter().find_map(|name| self.configs.get(*name));
        }
        own
    }

    fn tls(&self, host: &str) -> Option<&Tls> {
        self.host_config(host)
            .or(self.configs.get(WILDCARD))?
            .tls
            .as_ref()
    }
}

fn write_tls(file: &mut Document, tls: Option<&Tls>) {
    let Some(tls) = tls else {
        return;
    };

    if let Some(path) = &tls.ca_file {
        file.text("ca", path);
    }
    if let Some(certificate) = &tls.cert_file
        && let Some(key) = &tls.key_file
    {
        file.literal(
            "client",
            format_args!("[[{}, {}]]", Quoted(certificate), Quoted(key)),
        );
    }
    if tls.insecure_skip_verify == Some(true) {
        file.literal("skip_verify", true);
    }
}
