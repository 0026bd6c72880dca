//! Finds and hashes the files that a server offers. All functions block.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use serde_json::json;
use svcnet_api::{ApiError, Reason};
use svcnet_files::search_path::with_fallbacks;
use svcnet_sync::Mutex;

use crate::bundle;
use crate::checksum::{Checksum, Fingerprint};
use crate::component::{Architecture, Component};
use crate::directory::{Directory, Set};
use crate::manifest::{Manifest, Release};
use crate::protocol::{BinaryOffer, RuntimeOffer, binary_name};

pub(super) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Opening this link gives the running program, even after its file was replaced.
const RUNNING_BINARY: &str = "/proc/self/exe";
/// The directories to search after those of `PATH`, which a service manager may have kept short.
const FALLBACK_DIRECTORIES: [&str; 5] = [
    "/usr/local/sbin",
    "/usr/local/bin",
    "/usr/sbin",
    "/usr/bin",
    "/opt/bin",
];

/// The metadata that changes when a file is written or replaced.
#[derive(PartialEq, Eq)]
struct FileStamp {
    device: u64,
    inode: u64,
    size: u64,
    ctime_seconds: i64,
    ctime_nanoseconds: i64,
}

pub(super) enum Item {
    Binary(BinaryOffer),
    Runtime(RuntimeOffer),
    File(File),
}

pub(crate) struct Catalog {
    pub(crate) is_core: bool,
    pub(crate) running_binary: PathBuf,
    pub(crate) installed: Directory,
    /// The directory in which the administrator puts release files.
    releases: PathBuf,
    /// The directories with the host's own programs.
    pub(crate) search_path: Vec<PathBuf>,
    /// Whether this server has managed etcd. Otherwise, an etcd of the host is not svcnet's to offer.
    pub(super) has_etcd: bool,
    /// `--etcd-path`
    pub(super) etcd_path: Option<PathBuf>,
    fingerprints: Mutex<HashMap<PathBuf, (FileStamp, Fingerprint)>>,
}

impl Catalog {
    pub(crate) fn of_host(releases: PathBuf, is_core: bool) -> Self {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let search_path = with_fallbacks(&path, &FALLBACK_DIRECTORIES);

        Self {
            is_core,
            running_binary: RUNNING_BINARY.into(),
            installed: Directory::standard(),
            releases,
            search_path,
            has_etcd: false,
            etcd_path: None,
            fingerprints: Mutex::default(),
        }
    }

    pub(super) fn binary(&self, name: &str) -> Result<File, ApiError> {
        let path = self.binary_path(name)?;
        open(name, &path)
    }

    pub(super) fn binary_offer(&self, name: &str) -> Result<BinaryOffer, ApiError> {
        let path = self.binary_path(name)?;
        let file = self.fingerprint(name, &path)?;

        // The release's own list detects a copy that is incomplete, or belongs to another release.
        if path != self.running_binary
            && let Ok(list) = fs::read(self.releases.join("SHA256SUMS"))
            && Checksum::from_list(&list, name).is_some_and(|listed| listed != file.sha256)
        {
            let message = format!(
                "{} on the server does not match SHA256SUMS; copy it again",
                path.display()
            );
            return Err(ApiError::new(Reason::Conflict, message));
        }

        Ok(BinaryOffer {
            name: name.to_string(),
            version: VERSION.to_string(),
            file,
        })
    }

    /// Takes each component from the installed set, else from the bundle, else from the host's own programs.
    pub(super) fn runtime(
        &self,
        architecture: Architecture,
        has_kubelet: bool,
    ) -> Result<RuntimeOffer, ApiError> {
        let set = self.set_for(architecture)?;
        let bundle_path = self.releases.join(bundle::file_name(architecture));
        let mut in_bundle = Manifest::new(architecture);
        if bundle_path.exists() {
            in_bundle = bundle::read_manifest(&bundle_path, architecture).map_err(|error| {
                let message = format!("cannot use {} on the server: {error:#}", bundle_path.display());
                ApiError::new(Reason::Conflict, message)
            })?;
        }

        let mut offer = RuntimeOffer {
            programs: Manifest::new(architecture),
            bundled: Manifest::new(architecture),
            bundle_path: bundle_path.display().to_string(),
        };
        for component in Component::KNOWN {
            if let Some(release) = set.as_ref().and_then(|set| set.release(component)) {
                offer.programs.insert(component, release.clone());
            } else if let Some(release) = in_bundle.get(component) {
                offer.bundled.insert(component, release);
            } else if self.runs(component, has_kubelet)
                && is_native(architecture)
                && let Some(release) = self.host_release(component)?
            {
                offer.programs.insert(component, release);
            }
        }

        Ok(offer)
    }

    pub(super) fn program(
        &self,
        architecture: Architecture,
        name: &str,
        has_kubelet: bool,
    ) -> Result<File, ApiError> {
        let missing = not_found(name, "the server offers no such program".to_string());
        let Some(component) = Component::of_program(name) else {
            return Err(missing);
        };

        if let Some(set) = self.set_for(architecture)?
            && set.release(component).is_some()
        {
            return open(name, &set.path().join(name));
        }
        match self.host_program(name) {
            Some(path) if self.runs(component, has_kubelet) && is_native(architecture) => open(name, &path),
            _ => Err(missing),
        }
    }

    pub(super) fn bundle(&self, architecture: Architecture) -> Result<File, ApiError> {
        let name = bundle::file_name(architecture);
        open(&name, &self.releases.join(&name))
    }

    fn runs(&self, component: Component, has_kubelet: bool) -> bool {
        if component == Component::Etcd {
            self.has_etcd
        } else {
            has_kubelet
        }
    }

    /// Resolves the name of a binary. Only release file names are accepted, so a request cannot reach another
    /// path.
    fn binary_path(&self, name: &str) -> Result<PathBuf, ApiError> {
        for architecture in [Architecture::Amd64, Architecture::Arm64] {
            for is_core in [false, true] {
                if name != binary_name(architecture, is_core) {
                    continue;
                }
                if is_native(architecture) && is_core == self.is_core {
                    return Ok(self.running_binary.clone());
                }
                return Ok(self.releases.join(name));
            }
        }
        Err(not_found(name, "svcnet has no such binary".to_string()))
    }

    fn set_for(&self, architecture: Architecture) -> Result<Option<Set>, ApiError> {
        if !is_native(architecture) {
            return Ok(None);
        }
        self.installed
            .current()
            .map_err(|error| ApiError::new(Reason::Conflict, format!("on the server, {error:#}")))
    }

    fn host_release(&self, component: Component) -> Result<Option<Release>, ApiError> {
        let mut release = Release::default();
        for name in component.programs() {
            let Some(path) = self.host_program(name) else {
                return Ok(None);
            };
            let fingerprint = self.fingerprint(name, &path)?;
            release.programs.insert(name.to_string(), fingerprint);
        }
        Ok(Some(release))
    }

    /// Finds a program that can work on another host. A wrapper script cannot, nor can a link to another
    /// program, as snap and k3s install them.
    fn host_program(&self, name: &str) -> Option<PathBuf> {
        let found = match &self.etcd_path {
            Some(path) if name == Component::Etcd.name() => path.clone(),
            _ => self
                .search_path
                .iter()
                .map(|directory| directory.join(name))
                .find(|path| path.is_file())?,
        };
        let path = fs::canonicalize(found).ok()?;

        let mut magic = [0; 4];
        File::open(&path).ok()?.read_exact(&mut magic).ok()?;
        let has_expected_name = path.file_name()?.to_string_lossy().starts_with(name);
        if has_expected_name && magic == *b"\x7fELF" {
            Some(path)
        } else {
            None
        }
    }

    /// Hashes a file once, until it changes. The lock limits hashing to one processor.
    fn fingerprint(&self, name: &str, path: &Path) -> Result<Fingerprint, ApiError> {
        let file = open(name, path)?;
        let metadata = file.metadata().map_err(|error| read_error(path, &error))?;
        let stamp = FileStamp {
            device: metadata.dev(),
            inode: metadata.ino(),
            size: metadata.len(),
            ctime_seconds: metadata.ctime(),
            ctime_nanoseconds: metadata.ctime_nsec(),
        };

        let mut cache = self.fingerprints.lock();
        if let Some((cached_stamp, fingerprint)) = cache.get(path)
            && *cached_stamp == stamp
        {
            return Ok(fingerprint.clone());
        }

        let fingerprint = Fingerprint::read(file).map_err(|error| read_error(path, &error))?;
        cache.insert(path.to_path_buf(), (stamp, fingerprint.clone()));
        Ok(fingerprint)
    }
}

/// A 404 error with the name in its details, which distinguishes a missing file from a missing endpoint.
pub(super) fn not_found(name: &str, message: String) -> ApiError {
    let mut error = ApiError::new(Reason::NotFound, message);
    error.details = Some(json!({ "name": name }));
    error
}

fn is_native(architecture: Architecture) -> bool {
    Architecture::host().is_ok_and(|host| host == architecture)
}

fn open(name: &str, path: &Path) -> Result<File, ApiError> {
    File::open(path).map_err(|error| {
        if error.kind() != ErrorKind::NotFound {
            return read_error(path, &error);
        }
        let directory = path.parent().unwrap_or(path).display();
        let message = format!(
            "the server has no {name}: copy that file of release {VERSION} to {directory}/ on the server"
        );
        not_found(name, message)
    })
}

fn read_error(path: &Path, error: &io::Error) -> ApiError {
    ApiError::internal(format!("cannot read {}: {error}", path.display()))
}
