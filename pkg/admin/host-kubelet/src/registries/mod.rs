//! registries.yaml, in the format of k3s (docs.k3s.io, "Private Registry Configuration").

mod endpoint;
mod hosts;

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::{fmt, fs, io};

use anyhow::{anyhow, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use svcnet_text::yaml;

use self::endpoint::Endpoint;
use crate::schema::Type::{self, Boolean, Fields, List, Map, Scalar, Text};

/// The key of the settings for all registries without their own.
const WILDCARD: &str = "*";
const FILE_BYTES_MAX: u64 = 1 << 20;

const SCHEMA: Type = Fields(&[
    ("mirrors", Map(&MIRROR)),
    ("configs", Map(&CONFIG)),
    ("auths", Map(&AUTH)),
]);
const MIRROR: Type = Fields(&[("endpoint", List(&Text)), ("rewrite", Map(&Scalar))]);
const CONFIG: Type = Fields(&[("auth", AUTH), ("tls", TLS)]);
const AUTH: Type = Fields(&[
    ("username", Scalar),
    ("password", Scalar),
    ("auth", Scalar),
    ("identity_token", Scalar),
]);
const TLS: Type = Fields(&[
    ("ca_file", Text),
    ("cert_file", Text),
    ("key_file", Text),
    ("insecure_skip_verify", Boolean),
]);

/// Valid settings. Keys are `HOST[:PORT]` or [`WILDCARD`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Registries {
    mirrors: BTreeMap<String, Vec<Endpoint>>,
    configs: BTreeMap<String, Config>,
}

/// A validated registries file. A missing file counts as empty.
#[derive(Debug, Default)]
pub(crate) struct File {
    pub(crate) text: String,
    pub(crate) registries: Registries,
    pub(crate) warnings: Vec<String>,
}

/// A registries file that cannot be used.
#[derive(Debug)]
pub(crate) struct InvalidFile {
    /// A message for each problem.
    pub(crate) problems: Vec<String>,
}

impl InvalidFile {
    fn new(problem: impl fmt::Display) -> Self {
        Self {
            problems: vec![problem.to_string()],
        }
    }
}

#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
pub(crate) struct Auth {
    pub(crate) username: Option<String>,
    pub(crate) password: Option<String>,
    /// `USERNAME:PASSWORD` in Base64.
    pub(crate) auth: Option<String>,
    pub(crate) identity_token: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
struct Tls {
    ca_file: Option<String>,
    cert_file: Option<String>,
    key_file: Option<String>,
    insecure_skip_verify: Option<bool>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
struct Config {
    auth: Option<Auth>,
    tls: Option<Tls>,
}

#[derive(Default, Deserialize)]
struct Mirror {
    endpoint: Option<Vec<Option<String>>>,
    rewrite: Option<BTreeMap<String, Option<String>>>,
}

#[derive(Default, Deserialize)]
struct RawRegistries {
    mirrors: Option<BTreeMap<String, Option<Mirror>>>,
    configs: Option<BTreeMap<String, Option<Config>>>,
    /// The deprecated place of credentials, which tools that use k3s's types write even if it is empty.
    auths: Option<BTreeMap<String, Option<Auth>>>,
}

impl fmt::Debug for Auth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Auth").finish_non_exhaustive()
    }
}

/// Reads the file, and checks the files that it refers to. The error lists all problems.
pub(crate) fn read(path: &Path) -> Result<File, InvalidFile> {
    let metadata = match fs::metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(File::default()),
        Err(error) => return Err(InvalidFile::new(error)),
    };
    if !metadata.is_file() || metadata.len() > FILE_BYTES_MAX {
        return Err(InvalidFile::new("must be a regular file of at most 1 MiB"));
    }

    let text = svcnet_text::read(path).map_err(InvalidFile::new)?;
    let registries = Registries::parse(&text)?;
    let problems = registries.unusable_files();
    if !problems.is_empty() {
        return Err(InvalidFile { problems });
    }

    let mut warnings = Vec::new();
    if registries
        .configs
        .get(WILDCARD)
        .is_some_and(|config| config.auth.is_some())
    {
        let reason = "containerd needs credentials by host; remedy: name each registry";
        warnings.push(format!("configs.*.auth has no effect, because {reason}"));
    }

    let is_world_readable = metadata.permissions().mode() & 0o004 != 0;
    if is_world_readable && !registries.credentials().is_empty() {
        warnings.push(format!(
            "all users can read its credentials; remedy: chmod 600 {}",
            path.display()
        ));
    }

    Ok(File {
        text,
        registries,
        warnings,
    })
}

impl Registries {
    pub(crate) fn parse(text: &str) -> Result<Self, InvalidFile> {
        let document: Value = from_yaml(&yaml::normalize(text))?;
        let violations = SCHEMA.check(&document);
        if !violations.is_empty() {
            let problems = violations.iter().map(ToString::to_string).collect();
            return Err(InvalidFile { problems });
        }

        // The text is parsed again, so that a password such as 0123 is not read as a number.
        let file: RawRegistries = from_yaml(text)?;
        let mut registries = Self::default();
        let mut problems = Vec::new();

        for (key, mirror) in file.mirrors.unwrap_or_default() {
            if let Some(host) = host_of("mirrors", &key, &registries.mirrors, &mut problems) {
                let endpoints = mirror.unwrap_or_default().validate(&key, &mut problems);
                registries.mirrors.insert(host, endpoints);
            }
        }

        for (key, config) in file.configs.unwrap_or_default() {
            if let Some(host) = host_of("configs", &key, &registries.configs, &mut problems) {
                let config = config.unwrap_or_default().validate(&key, &mut problems);
                registries.configs.insert(host, config);
            }
        }

        if file.auths.is_some_and(|auths| !auths.is_empty()) {
            problems.push("auths is deprecated; remedy: move each entry to configs.HOST.auth".to_string());
        }

        if problems.is_empty() {
            Ok(registries)
        } else {
            Err(InvalidFile { problems })
        }
    }

    /// Checks the certificate and key files. containerd reads them at each pull, and would report a problem
    /// only then.
    fn unusable_files(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for (host, config) in &self.configs {
            let Some(tls) = &config.tls else { continue };
            for (field, path, label) in tls.files() {
                if let Err(reason) = read_pem(Path::new(path), label) {
                    problems.push(format!("configs.{host}.tls.{field}: {path:?} {reason}"));
                }
            }
        }

        problems
    }

    /// The contents of the valid certificate and key files, by path.
    pub(crate) fn usable_files(&self) -> BTreeMap<String, String> {
        self.configs
            .values()
            .flat_map(|config| config.tls.iter().flat_map(Tls::files))
            .filter_map(|(_, path, label)| Some((path.to_string(), read_pem(Path::new(path), label).ok()?)))
            .collect()
    }

    /// Makes the settings refer to another certificate or key file.
    pub(crate) fn replace_file(&mut self, old: &str, new: &str) {
        for tls in self.configs.values_mut().filter_map(|config| config.tls.as_mut()) {
            for path in [&mut tls.ca_file, &mut tls.cert_file, &mut tls.key_file] {
                if path.as_deref() == Some(old) {
                    *path = Some(new.to_string());
                }
            }
        }
    }
}

impl Tls {
    /// The field, the path and the PEM label of each file.
    fn files(&self) -> impl Iterator<Item = (&'static str, &str, &'static str)> {
        [
            ("ca_file", &self.ca_file, "CERTIFICATE"),
            ("cert_file", &self.cert_file, "CERTIFICATE"),
            ("key_file", &self.key_file, "PRIVATE KEY"),
        ]
        .into_iter()
        .filter_map(|(field, path, label)| Some((field, path.as_deref()?, label)))
    }
}

impl Mirror {
    fn validate(self, key: &str, problems: &mut Vec<String>) -> Vec<Endpoint> {
        // Without its rewrite, containerd would request a different image from the mirror.
        if self.rewrite.is_some_and(|rules| !rules.is_empty()) {
            problems.push(format!(
                "mirrors.{key}.rewrite needs k3s's fork of containerd; remedy: remove it, and put a prefix \
                 in the endpoint, as in https://mirror.example.com/v2/PROJECT"
            ));
        }

        let mut endpoints = Vec::new();
        for (index, text) in self.endpoint.unwrap_or_default().into_iter().enumerate() {
            match Endpoint::parse(&text.unwrap_or_default()) {
                Ok(endpoint) => endpoints.push(endpoint),
                Err(invalid) => {
                    let requirement = invalid.requirement();
                    problems.push(format!("mirrors.{key}.endpoint[{index}] {requirement}"));
                }
            }
        }
        endpoints
    }
}

impl Config {
    /// Validates the settings, and drops empty strings and sections, which templates for k3s often have.
    fn validate(self, key: &str, problems: &mut Vec<String>) -> Self {
        let mut auth = self.auth.unwrap_or_default();
        let mut tls = self.tls.unwrap_or_default();

        let secrets = [
            &mut auth.username,
            &mut auth.password,
            &mut auth.auth,
            &mut auth.identity_token,
        ];
        for field in secrets
            .into_iter()
            .chain([&mut tls.ca_file, &mut tls.cert_file, &mut tls.key_file])
        {
            field.take_if(|text| text.is_empty());
        }

        if auth.username.is_some() != auth.password.is_some() && auth.identity_token.is_none() {
            problems.push(format!(
                "configs.{key}.auth needs both username and password; quote a value that starts with # or !"
            ));
        }

        if let Some(encoded) = &auth.auth
            && !STANDARD
                .decode(encoded.trim())
                .is_ok_and(|pair| pair.contains(&b':'))
        {
            problems.push(format!(
                "configs.{key}.auth.auth must be USERNAME:PASSWORD in Base64"
            ));
        }

        if tls.cert_file.is_some() != tls.key_file.is_some() {
            problems.push(format!(
                "configs.{key}.tls needs both cert_file and key_file; the registry's CA belongs in ca_file"
            ));
        }

        let mut config = Self::default();
        if auth != Auth::default() {
            config.auth = Some(auth);
        }
        if tls != Tls::default() {
            config.tls = Some(tls);
        }
        config
    }
}

/// Returns the host of a key, which k3s also accepts as a URL.
fn host_of<T>(
    section: &str,
    key: &str,
    seen: &BTreeMap<String, T>,
    problems: &mut Vec<String>,
) -> Option<String> {
    if key == WILDCARD {
        return Some(key.to_string());
    }

    let reason = match Endpoint::parse(key) {
        // Docker's own key for Docker Hub is https://index.docker.io/v1/.
        Ok(endpoint) if endpoint.overrides_path() && !key.trim_end_matches('/').ends_with("/v1") => {
            "must not have a path: settings apply to a whole registry"
        }
        Ok(endpoint) if seen.contains_key(&endpoint.host) => "repeats the host of another key: merge them",
        Ok(endpoint) => return Some(endpoint.host),
        Err(invalid) => invalid.requirement(),
    };

    let without_credentials = key.rsplit('@').next().unwrap_or_default();
    problems.push(format!("the key {without_credentials:?} of {section} {reason}"));
    None
}

fn read_pem(path: &Path, label: &str) -> anyhow::Result<String> {
    if !path.is_absolute() {
        bail!("must be an absolute path");
    }
    if fs::metadata(path).is_ok_and(|file| !file.is_file()) {
        bail!("must be a regular file");
    }

    let content = fs::read(path).map_err(|error| anyhow!("cannot be read: {error}"))?;
    let content = String::from_utf8_lossy(&content);
    if !content.contains(&format!("{label}-----")) {
        bail!("must contain a {} in PEM format", label.to_lowercase());
    }

    Ok(content.into_owned())
}

/// Parses YAML. An error reports the position without an excerpt, which could show a password.
fn from_yaml<T: DeserializeOwned + Default>(text: &str) -> Result<T, InvalidFile> {
    match serde_saphyr::from_str_with_options::<Option<T>>(text, yaml::options()) {
        Ok(value) => Ok(value.unwrap_or_default()),
        Err(error) => {
            let message = error
                .without_snippet()
                .render_with_formatter(&serde_saphyr::UserMessageFormatter);
            let whitespace_hint = svcnet_text::unusual_space_hint(text);
            let remedy = whitespace_hint
                .as_deref()
                .unwrap_or("check the indentation, and put \"*\" and passwords in quotes");
            Err(InvalidFile::new(format!("{message}; {remedy}")))
        }
    }
}

#[cfg(test)]
mod tests;
