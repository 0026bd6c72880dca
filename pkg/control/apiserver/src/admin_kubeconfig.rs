//! The administrator's kubeconfig (`--kubeconfig-out`), which may also have other clusters' credentials.
//!
//! svcnet owns one cluster, context and user in it, which share a name. Every svcnet cluster uses the same
//! names, so only the CA shows whose they are. The user may switch the current context at any time, so roles
//! use a private copy in the data directory.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use svcnet_files::{PRIVATE, if_found};
use svcnet_text::yaml;

use crate::http::yaml::to_block_style;

/// The name in the data directory of the copy that has only this cluster.
pub const PRIVATE_FILE: &str = "admin.kubeconfig";
const NAME: &str = "svcnet";
/// The lists of a kubeconfig, and the field that has the content of each entry.
const LISTS: [(&str, &str); 3] = [
    ("clusters", "cluster"),
    ("contexts", "context"),
    ("users", "user"),
];
const CURRENT: &str = "current-context";
const CA: &str = "certificate-authority-data";
/// The mode bits of a directory such as /tmp: sticky, and writable by all.
const SHARED_DIRECTORY: u32 = 0o1002;

/// A kubeconfig. It is untyped, so that unknown fields are preserved.
#[derive(Clone, PartialEq)]
pub(crate) struct Document(Value);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Merge {
    Done,
    /// The file has other content, and is unchanged.
    NotAKubeconfig,
}

/// Returns the file with which a command reaches the server of `data_dir`: `kubeconfig_out`, unless that has
/// other clusters.
pub fn select(data_dir: &Path, kubeconfig_out: &Path) -> PathBuf {
    let private = data_dir.join(PRIVATE_FILE);
    let is_dedicated = Document::read(kubeconfig_out)
        .is_some_and(|file| file.list("clusters").len() == 1 && file.svcnet_clusters().count() == 1);

    if is_dedicated || matches!(private.try_exists(), Ok(false)) {
        return kubeconfig_out.to_path_buf();
    }
    private
}

/// Whether a file has the entries that a server with this CA certificate has written.
pub fn has_cluster(path: &Path, ca_pem: &[u8]) -> bool {
    Document::read(path).is_some_and(|file| file.name_of(ca_pem).is_some())
}

/// Removes those entries, and the file if it has no others.
pub fn remove_cluster(path: &Path, ca_pem: &[u8]) -> anyhow::Result<()> {
    let mut file = Document::parse(&fs::read(path)?).context("it is not a kubeconfig")?;
    while let Some(name) = file.name_of(ca_pem) {
        file.remove(&name);
    }

    if LISTS.iter().all(|(list, _)| file.list(list).is_empty()) && !path.is_symlink() {
        return Ok(svcnet_files::remove(path)?);
    }
    Ok(svcnet_files::rewrite(
        path,
        to_block_style(&file.0).as_bytes(),
        None,
    )?)
}

/// Adds or updates the entries of the private copy in `path`. `previous` is its content before the last
/// change.
pub(crate) fn merge(private: &Path, previous: Option<&Document>, path: &Path) -> anyhow::Result<Merge> {
    let mut content = fs::read(private)?;
    let own = Document::parse(&content).context("the server's own kubeconfig is invalid")?;
    if if_found(path.metadata())?.is_some_and(|metadata| !metadata.is_file()) {
        return Ok(Merge::NotAKubeconfig);
    }

    if replace_untrusted(path, &content, private.metadata()?.uid())? {
        return Ok(Merge::Done);
    }

    let existing = if_found(fs::read(path))?.unwrap_or_default();
    if !existing.trim_ascii().is_empty() {
        let Some(before) = Document::parse(&existing) else {
            return Ok(Merge::NotAKubeconfig);
        };
        let mut merged = before.clone();
        merged.merge(&own, previous);

        // An unchanged file is not rewritten, so that programs that watch it do not reload.
        if merged == before {
            return Ok(Merge::Done);
        }
        if merged != own {
            content = to_block_style(&merged.0).into_bytes();
        }
    }

    svcnet_files::rewrite(path, &content, Some(PRIVATE))?;
    Ok(Merge::Done)
}

/// Writes a new file if `path` is in a shared directory and does not belong to `own_uid`. Returns whether
/// that is so. Anyone can create a file or link there, and a merge would give its owner the credentials.
fn replace_untrusted(path: &Path, content: &[u8], own_uid: u32) -> std::io::Result<bool> {
    let dir = if_found(path.with_file_name(".").metadata())?;
    let is_shared = dir.is_some_and(|dir| dir.mode() & SHARED_DIRECTORY == SHARED_DIRECTORY);
    let owner = if_found(path.symlink_metadata())?.map(|file| file.uid());
    if !is_shared || owner == Some(own_uid) {
        return Ok(false);
    }
    // The administrator has given the file to that user.
    if fs::read(path).is_ok_and(|existing| existing == content) {
        return Ok(true);
    }

    if owner.is_some() {
        let aside = svcnet_store::unused_backup_path(path);
        svcnet_files::rename(path, &aside)?;
        tracing::warn!(
            "{} (--kubeconfig-out) was another user's file in a shared directory, and is now {}",
            path.display(),
            aside.display()
        );
    }
    svcnet_files::replace(path, content, PRIVATE)?;
    Ok(true)
}

impl Document {
    pub(crate) fn read(path: &Path) -> Option<Self> {
        // Reading a pipe or a terminal would block.
        if !path.is_file() {
            return None;
        }
        Self::parse(&fs::read(path).ok()?)
    }

    fn parse(content: &[u8]) -> Option<Self> {
        let text = svcnet_text::decode(content).ok()?;
        let value: Value =
            serde_saphyr::from_str_with_options(&yaml::normalize(&text), yaml::options()).ok()?;

        let is_kubeconfig = value["kind"] == "Config" || value["clusters"].is_array();
        let has_valid_lists = LISTS.iter().all(|(list, field)| match &value[list] {
            Value::Array(entries) => entries
                .iter()
                .all(|entry| entry.is_object() && (entry[field].is_object() || entry[field].is_null())),
            other => other.is_null(),
        });
        (is_kubeconfig && has_valid_lists).then_some(Self(value))
    }

    fn list(&self, list: &str) -> &[Value] {
        self.0[list].as_array().map_or(&[], Vec::as_slice)
    }

    fn position(&self, list: &str, name: &str) -> Option<usize> {
        self.list(list).iter().position(|entry| entry["name"] == name)
    }

    /// The clusters that some svcnet server has written, by name.
    fn svcnet_clusters(&self) -> impl Iterator<Item = (&str, &Value)> {
        self.list("clusters")
            .iter()
            .filter_map(|entry| Some((entry["name"].as_str()?, &entry["cluster"])))
            .filter(|(name, cluster)| is_svcnet_name(name) && cluster[CA].is_string())
    }

    fn name_with(&self, field: &str, value: &Value) -> Option<String> {
        let (name, _) = self
            .svcnet_clusters()
            .find(|(_, cluster)| cluster[field] == *value)?;
        Some(name.to_string())
    }

    fn name_of(&self, ca_pem: &[u8]) -> Option<String> {
        self.name_with(CA, &STANDARD.encode(ca_pem).into())
    }

    fn unused_name(&self) -> String {
        let mut name = NAME.to_string();
        let mut number = 1;
        while LISTS.iter().any(|(list, _)| self.position(list, &name).is_some()) {
            number += 1;
            name = format!("{NAME}-{number}");
        }
        name
    }

    fn first_cluster(&self) -> &Value {
        &self.0["clusters"][0]["cluster"]
    }

    fn merge(&mut self, own: &Self, previous: Option<&Self>) {
        // A cluster that had this server's address has been replaced by it.
        let known = self
            .name_with(CA, &own.first_cluster()[CA])
            .or_else(|| self.name_with(CA, &previous?.first_cluster()[CA]))
            .or_else(|| self.name_with("server", &own.first_cluster()["server"]));
        let name = known.clone().unwrap_or_else(|| self.unused_name());

        // A restart must not redirect the user's next command to this cluster.
        if known.is_none() || self.0[CURRENT].as_str().is_none_or(str::is_empty) {
            self.0[CURRENT] = name.as_str().into();
        }

        for (list, field) in LISTS {
            let mut entries = self.list(list).to_vec();
            let index = self.position(list, &name).unwrap_or_else(|| {
                entries.push(serde_json::json!({"name": name}));
                entries.len() - 1
            });

            // Fields that the user has added stay, such as a namespace.
            for (key, value) in own.0[list][0][field].as_object().into_iter().flatten() {
                let is_reference = value == NAME;
                entries[index][field][key] = if is_reference {
                    name.as_str().into()
                } else {
                    value.clone()
                };
            }
            self.0[list] = entries.into();
        }
    }

    fn remove(&mut self, name: &str) {
        for (list, _) in LISTS {
            if let Some(Value::Array(entries)) = self.0.get_mut(list) {
                entries.retain(|entry| entry["name"] != name);
            }
        }
        if self.0[CURRENT] == name {
            self.0[CURRENT] = "".into();
        }
    }
}

/// Matches `svcnet`, `svcnet-2`, and so on.
fn is_svcnet_name(name: &str) -> bool {
    match name.split_once('-') {
        Some((prefix, number)) => prefix == NAME && number.parse::<u32>().is_ok(),
        None => name == NAME,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use tempfile::TempDir;

    use super::*;

    const OFFICE: &str = "kind: Config\ncurrent-context: office\nunknown: [1]\n\
        clusters: [{name: office, cluster: {server: 'https://office'}}]\n\
        contexts: [{name: office, context: {cluster: office, user: 'no'}}]\n\
        users: [{name: 'no', user: {token: '0123'}}]\n";

    fn generated(ca: &str, server: &str) -> String {
        format!(
            "kind: Config\ncurrent-context: svcnet\n\
             clusters: [{{name: svcnet, cluster: {{server: {server}, {CA}: {}}}}}]\n\
             contexts: [{{name: svcnet, context: {{cluster: svcnet, user: svcnet}}}}]\n\
             users: [{{name: svcnet, user: {{client-key-data: {ca}}}}}]\n",
            STANDARD.encode(ca)
        )
    }

    fn host(content: &str) -> (TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config");
        fs::write(&path, content).unwrap();
        (dir, path)
    }

    fn start(path: &Path, ca: &str, server: &str) -> Merge {
        let private = path.with_file_name(PRIVATE_FILE);
        let previous = Document::read(&private);
        fs::write(&private, generated(ca, server)).unwrap();
        merge(&private, previous.as_ref(), path).unwrap()
    }

    fn read(path: &Path) -> Value {
        Document::read(path).unwrap().0
    }

    #[test]
    fn other_clusters_survive_starts_and_the_removal() {
        let (dir, path) = host(OFFICE);
        let original = read(&path);

        start(&path, "ca", "a");
        let mut edited = read(&path);
        assert_eq!(edited[CURRENT], "svcnet");
        edited[CURRENT] = "office".into();
        edited["contexts"][1]["context"]["namespace"] = "shop".into();
        fs::write(&path, edited.to_string()).unwrap();

        start(&path, "ca", "b");
        edited["clusters"][1]["cluster"]["server"] = "b".into();
        assert_eq!(read(&path), edited);
        assert_eq!(select(dir.path(), &path), dir.path().join(PRIVATE_FILE));

        remove_cluster(&path, b"ca").unwrap();
        assert_eq!(read(&path), original);
    }

    #[test]
    fn another_svcnet_cluster_keeps_its_entries() {
        let (_dir, path) = host(&generated("other", "elsewhere"));
        let original = read(&path);
        assert!(!has_cluster(&path, b"ca"));

        start(&path, "ca", "a");
        assert_eq!(read(&path)["contexts"][1]["context"]["user"], "svcnet-2");

        remove_cluster(&path, b"ca").unwrap();
        for (list, _) in LISTS {
            assert_eq!(read(&path)[list], original[list]);
        }
    }

    #[test]
    fn a_dedicated_file_follows_its_server() {
        let (dir, path) = host(&generated("lost", "a"));
        for (ca, server) in [("first", "a"), ("second", "b")] {
            start(&path, ca, server);
            assert_eq!(fs::read_to_string(&path).unwrap(), generated(ca, server));
        }
        assert_eq!(select(dir.path(), &path), path);

        remove_cluster(&path, b"second").unwrap();
        assert!(!path.exists());
    }

    #[test]
    fn another_user_of_a_shared_directory_gets_no_credentials() {
        let (dir, path) = host(OFFICE);
        let link = dir.path().join("link");
        symlink(&path, &link).unwrap();
        let user = path.metadata().unwrap().uid();
        let server = user + 1;
        assert!(!replace_untrusted(&path, b"key", server).unwrap());

        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o1777)).unwrap();
        assert!(!replace_untrusted(&path, b"key", user).unwrap());
        for target in [&link, &link, &path] {
            assert_eq!(fs::read_to_string(&path).unwrap(), OFFICE);
            assert!(replace_untrusted(target, b"key", server).unwrap());
            assert_eq!(fs::read_to_string(target).unwrap(), "key");
        }
        // Each was moved aside once.
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 4);
    }

    #[test]
    fn other_files_are_not_replaced() {
        for content in [
            "notes",
            "data-dir: /srv",
            "users: [",
            "{kind: Config, users: [a]}",
        ] {
            let (_dir, path) = host(content);
            assert_eq!(start(&path, "ca", "a"), Merge::NotAKubeconfig);
            assert_eq!(fs::read_to_string(&path).unwrap(), content);
        }
    }
}
