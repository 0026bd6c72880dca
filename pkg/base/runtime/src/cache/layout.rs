//! The directory layout of a cache, and the record of the cluster and node that own it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::client::kubeconfig;
use crate::digest::sha256_hex;

const OWNER_FILE: &str = "owner.json";
/// File systems allow 255 bytes. The rest is reserved for the suffixes of temporary files and markers.
const NAME_BYTES_MAX: usize = 240;

/// The directory of markers, and of the Secrets of roles that run alone.
pub fn state_directory(run_dir: &Path) -> PathBuf {
    run_dir.join("cache-state")
}

/// The kinds of objects that roles cache separately, because they may be confidential.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum SecretKind {
    IngressSecret,
    IngressConfigMap,
    BgpPassword,
}

impl SecretKind {
    const ALL: [Self; 3] = [Self::IngressSecret, Self::IngressConfigMap, Self::BgpPassword];

    fn prefix(self) -> &'static str {
        match self {
            Self::IngressSecret => "ingress-secret_",
            Self::IngressConfigMap => "ingress-configmap_",
            Self::BgpPassword => "bgp-password_",
        }
    }

    pub(super) fn is_kind_of(self, path: &Path) -> bool {
        let name = path.file_name().unwrap_or_default();
        name.to_string_lossy().starts_with(self.prefix())
    }

    /// Whether this is the name of a file that caches such an object.
    pub fn is_file_name(name: &str) -> bool {
        Self::ALL.iter().any(|kind| name.starts_with(kind.prefix()))
    }
}

/// The directories of a cache.
#[derive(Debug, Clone)]
pub struct Layout {
    objects: PathBuf,
    /// The directory of Secrets. It may contain unrelated files too.
    secrets: PathBuf,
    markers: Option<PathBuf>,
    persists_secrets: bool,
    /// Where earlier releases kept the files of a role that runs alone.
    legacy: Option<Box<Layout>>,
}

impl Layout {
    /// The layout of an agent or server.
    pub fn new(cache_dir: &Path, run_dir: &Path) -> Self {
        Self {
            markers: Some(state_directory(run_dir)),
            ..Self::unmanaged(cache_dir.into(), run_dir.into())
        }
    }

    /// The layout of a role that runs alone, possibly next to other processes with the same directories.
    pub fn of_role(cache_dir: &Path, run_dir: &Path, role: &str) -> Self {
        let volatile = state_directory(run_dir).join(role);
        Self {
            markers: Some(volatile.join("markers")),
            legacy: Some(Box::new(Self::new(cache_dir, run_dir))),
            ..Self::unmanaged(cache_dir.join(role), volatile)
        }
    }

    pub(super) fn unmanaged(objects: PathBuf, secrets: PathBuf) -> Self {
        Self {
            objects,
            secrets,
            markers: None,
            persists_secrets: false,
            legacy: None,
        }
    }

    /// Whether to keep Secrets on disk with the other objects, so that they survive a reboot.
    #[must_use]
    pub fn persisting_secrets(mut self, persists_secrets: bool) -> Self {
        self.persists_secrets = persists_secrets;
        self
    }

    pub(super) fn objects(&self) -> &Path {
        &self.objects
    }

    pub(super) fn markers(&self) -> Option<&Path> {
        self.markers.as_deref()
    }

    pub(super) fn owner_file(&self) -> PathBuf {
        self.objects.join(OWNER_FILE)
    }

    pub(super) fn object_file(&self, name: &str) -> PathBuf {
        self.objects.join(shorten(name))
    }

    /// Neither a namespace nor a name can contain an underscore.
    pub(super) fn secret_file(&self, kind: SecretKind, namespace: &str, name: &str) -> PathBuf {
        let name = format!("{}{namespace}_{name}.json", kind.prefix());
        let name = shorten(&name.replace('/', "%"));
        if self.persists_secrets {
            self.objects.join(name)
        } else {
            self.secrets.join(name)
        }
    }

    /// The marker file, whose existence means that `path` is outdated.
    pub(super) fn marker(&self, path: &Path) -> Option<PathBuf> {
        let mut name = path.file_name()?.to_os_string();
        name.push(".outdated");
        Some(self.markers.as_ref()?.join(name))
    }

    /// All cached files.
    pub(super) fn files(&self) -> Vec<PathBuf> {
        let mut files = self.object_files();
        files.extend(self.volatile_files());
        files
    }

    fn object_files(&self) -> Vec<PathBuf> {
        files_in(&self.objects, |name| !name.contains(OWNER_FILE))
    }

    fn volatile_files(&self) -> Vec<PathBuf> {
        files_in(&self.secrets, SecretKind::is_file_name)
    }

    /// Returns the legacy layout, unless an agent or server uses it. Those record an owner, whereas earlier
    /// releases did not.
    pub(super) fn legacy(&self) -> Option<&Self> {
        self.legacy
            .as_deref()
            .filter(|legacy| !legacy.owner_file().exists())
    }

    /// Errors are ignored here, because they recur when a file is written.
    pub(super) fn create_directories(&self) {
        let is_new = !self.objects.exists();
        _ = svcnet_files::private_directory(&self.objects);
        if let Some(markers) = &self.markers {
            _ = fs::create_dir_all(markers);
        }

        if let Some(legacy) = self.legacy()
            && is_new
        {
            copy_into(&self.objects, legacy.object_files());
            copy_into(&self.secrets, legacy.volatile_files());
        }
    }
}

/// The cluster and the node whose state a cache holds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// A hash of the cluster's CA certificates, or of its URL if the kubeconfig has none.
    cluster: String,
    node: String,
}

impl Owner {
    /// The node in the current cluster of a kubeconfig.
    pub fn of(kubeconfig: &Path, node: &str) -> Result<Self, kubeconfig::Error> {
        let config = kubeconfig::read(kubeconfig)?;
        let cluster = kubeconfig::current_cluster(&config);
        let authority = cluster.and_then(|cluster| cluster.certificate_authority_data.as_deref());
        let server = cluster.and_then(|cluster| cluster.server.as_deref());
        Ok(Self::new(authority.or(server).unwrap_or_default(), node))
    }

    pub(super) fn new(cluster: &str, node: &str) -> Self {
        Self {
            cluster: sha256_hex(cluster.as_bytes()),
            node: node.to_string(),
        }
    }

    /// Reads the recorded owner. Returns `None` if the cache is new or was written by an earlier release. An
    /// unreadable record matches no owner.
    pub(super) fn read(layout: &Layout) -> Option<Self> {
        match fs::read(layout.owner_file()) {
            Ok(json) => Some(serde_json::from_slice(&json).unwrap_or_default()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(_) => Some(Self::default()),
        }
    }

    pub(super) fn to_json(&self) -> io::Result<Vec<u8>> {
        Ok(serde_json::to_vec(self)?)
    }

    pub(super) fn node(&self) -> &str {
        &self.node
    }
}

fn files_in(directory: &Path, is_cached: fn(&str) -> bool) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(directory) else {
        return Vec::new();
    };

    entries
        .flatten()
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_file()))
        .filter(|entry| is_cached(&entry.file_name().to_string_lossy()))
        .map(|entry| entry.path())
        .collect()
}

/// Skips the files that cannot be copied.
fn copy_into(directory: &Path, files: Vec<PathBuf>) {
    for file in files {
        if let Some(name) = file.file_name()
            && let Ok(content) = fs::read(&file)
        {
            _ = svcnet_files::replace(&directory.join(name), &content, svcnet_files::PRIVATE);
        }
    }
}

/// Replaces the end of a long name with a hash.
fn shorten(name: &str) -> String {
    if name.len() <= NAME_BYTES_MAX {
        return name.to_string();
    }

    let start: String = name
        .chars()
        .filter(char::is_ascii)
        .take(NAME_BYTES_MAX / 2)
        .collect();
    format!("{start}-{}", sha256_hex(name.as_bytes()))
}
