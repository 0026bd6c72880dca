//! Installs the network configuration and the plugin for container runtimes.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use svcnet_files::{READABLE, remove, rename, temporary_path};

pub use crate::compat::conflist::*;
use crate::loopback;
use crate::protocol::{CAPABILITIES, PluginConf, Version};

/// The plugin's type in a network configuration, and its file name.
pub const PLUGIN: &str = "svcnet-cni";

/// The configuration's file name. Runtimes read the directory in lexical order, and this name sorts early.
pub const FILE_NAME: &str = "10-svcnet.conflist";
/// The name of the temporary file in older agents. libcni reads every file with this extension.
const LEGACY_TEMP_FILE: &str = ".10-svcnet.conflist";

pub const NETWORK: &str = "svcnet";

/// The client of Multus's daemon, which its DaemonSet installs beside the other plugins.
const MULTUS_SHIM: &str = "multus-shim";
/// The file of the running program, even if an upgrade has replaced it.
const RUNNING_PROGRAM: &str = "/proc/self/exe";

/// The suffix added to another network's configuration to disable it. Runtimes ignore this extension.
const DISABLED_SUFFIX: &str = ".svcnet-off";

/// The configuration for runtimes. Runtimes that support version 1.1.0 choose from `cniVersions`; older ones
/// read `cniVersion`.
pub fn text(socket: &Path, data_dir: &Path) -> String {
    let capabilities: Map<String, Value> = CAPABILITIES
        .iter()
        .map(|c| ((*c).to_string(), true.into()))
        .collect();
    let value = json!({
        "cniVersion": Version::V1_0_0.as_str(),
        "cniVersions": Version::ALL.map(Version::as_str),
        "name": NETWORK,
        // Several runtimes may share this file, and none of them knows the containers of the others.
        "disableGC": true,
        "plugins": [{
            "type": PLUGIN,
            "socket": socket,
            "dataDir": data_dir,
            "capabilities": capabilities,
        }],
    });

    format!("{value:#}\n")
}

/// Configurations of other networks that runtimes would use instead of svcnet's, since they use the first
/// file by name. Excludes Multus, which delegates to the next network, and configurations that call svcnet's
/// plugin.
pub(crate) fn competing_configs(dir: &Path) -> Vec<PathBuf> {
    let mut competing: Vec<PathBuf> = files_in(dir)
        .filter(|path| precedes_ours(path) && !delegates_to_us(path))
        .collect();
    competing.sort();
    competing
}

/// Whether runtimes read this file as a configuration before svcnet's.
fn precedes_ours(path: &Path) -> bool {
    let extension = path.extension().and_then(OsStr::to_str);
    let name = path.file_name().and_then(OsStr::to_str);
    matches!(extension, Some("conf" | "conflist" | "json"))
        && name.is_some_and(|name| name < FILE_NAME && name != LEGACY_TEMP_FILE)
}

/// A configuration with a chain of plugins.
#[derive(Default, Deserialize)]
struct ConfList {
    plugins: Vec<Value>,
}

/// Whether the configuration calls Multus or svcnet's plugin.
fn delegates_to_us(path: &Path) -> bool {
    let text = fs::read(path).unwrap_or_default();
    let config: Value = serde_json::from_slice(&text).unwrap_or_default();

    let list = ConfList::deserialize(&config).unwrap_or_default();
    list.plugins
        .iter()
        .chain([&config])
        .filter_map(|plugin| PluginConf::of(plugin).plugin)
        .any(|plugin| plugin.starts_with("multus") || plugin == PLUGIN)
}

/// The entries of a directory, ignoring errors.
fn files_in(dir: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|file| file.path())
}

/// The configurations that [`install_config`] has renamed, each with its original name.
pub fn disabled_configs(dir: &Path) -> Vec<(PathBuf, PathBuf)> {
    let mut pairs: Vec<_> = files_in(dir)
        .filter_map(|path| {
            let original = path.to_str()?.strip_suffix(DISABLED_SUFFIX)?.into();
            Some((path, original))
        })
        .collect();
    pairs.sort();
    pairs
}

/// Writes the configuration, if it changes, and renames those of other networks that runtimes would prefer.
pub fn install_config(dir: &Path, socket: &Path, data_dir: &Path) -> anyhow::Result<()> {
    let config = dir.join(FILE_NAME);
    write_config(dir, &config, &text(socket, data_dir)).with_context(|| install_context(&config))?;

    for path in competing_configs(dir) {
        let mut renamed = path.clone().into_os_string();
        renamed.push(DISABLED_SUFFIX);

        match fs::rename(&path, &renamed) {
            Ok(()) => tracing::info!(
                file = %path.display(),
                "renamed the configuration of another pod network to *{DISABLED_SUFFIX}, because container \
                    runtimes would use it instead; `svcnet cleanup` restores it"
            ),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error).with_context(|| install_context(&path)),
        }
    }

    Ok(())
}

fn write_config(dir: &Path, path: &Path, text: &str) -> io::Result<()> {
    remove(&dir.join(LEGACY_TEMP_FILE))?;
    if fs::read_to_string(path).is_ok_and(|current| current == text) {
        return Ok(());
    }

    // Runtimes only notice renames within the directory, so the file is replaced by a rename. libcni ignores
    // the temporary file's extension.
    svcnet_files::replace(path, text.as_bytes(), READABLE)
}

/// Installs the plugin: a symbolic link to this program, which acts as the plugin when it runs under that
/// name. Also installs `loopback`, which runtimes call for each container, unless another program has
/// installed it. Beside Multus's daemon, which cannot follow the link, it installs a copy instead.
pub fn install_plugin(dir: &Path) -> anyhow::Result<()> {
    let plugin = dir.join(PLUGIN);
    if requires_copy(dir) {
        if is_current_copy(&plugin) {
            return Ok(());
        }
        return copy_plugin(dir);
    }

    let loopback = dir.join(loopback::NAME);
    // If `loopback` is ours, it is updated with the program, as in an upgrade.
    let loopback_is_ours = is_same_file(&plugin, &loopback);

    link_program(dir, &plugin).with_context(|| install_context(&plugin))?;
    if loopback_is_ours || fs::symlink_metadata(&loopback).is_err() {
        link_program(dir, &loopback).with_context(|| install_context(&loopback))?;
    }
    Ok(())
}

/// Multus's daemon searches for plugins in its container, where this directory is mounted but the target of
/// a link is not.
fn requires_copy(dir: &Path) -> bool {
    dir.join(MULTUS_SHIM).exists()
}

/// Whether the plugin is a link that [`install_plugin`] would replace with a copy.
pub(crate) fn is_link_unusable(dir: &Path) -> bool {
    requires_copy(dir) && dir.join(PLUGIN).is_symlink()
}

fn is_current_copy(path: &Path) -> bool {
    match (fs::symlink_metadata(path), fs::metadata(RUNNING_PROGRAM)) {
        (Ok(copy), Ok(program)) => {
            copy.is_file() && copy.len() == program.len() && copy.mtime() == program.mtime()
        }
        _ => false,
    }
}

/// Removes the suffix that the kernel appends to the path of a running program once an upgrade has replaced
/// its file.
fn installed_path(running: PathBuf) -> PathBuf {
    match running.to_str().and_then(|path| path.strip_suffix(" (deleted)")) {
        Some(path) => path.into(),
        None => running,
    }
}

fn link_program(dir: &Path, path: &Path) -> io::Result<()> {
    let program = installed_path(std::env::current_exe()?);
    if fs::read_link(path).is_ok_and(|target| target == program) {
        return Ok(());
    }

    fs::create_dir_all(dir)?;
    let temp_path = temporary_path(path);
    remove(&temp_path)?;
    symlink(program, &temp_path)?;
    rename(&temp_path, path)
}

/// Installs a copy of this program as the plugin, for hosts without the program itself. The rename does not
/// disturb running plugins. `loopback` is another name of the copy, unless another program has installed it.
pub fn copy_plugin(dir: &Path) -> anyhow::Result<()> {
    let plugin = dir.join(PLUGIN);
    let loopback = dir.join(loopback::NAME);
    let loopback_is_ours = fs::symlink_metadata(&loopback).is_err() || is_same_file(&loopback, &plugin);

    copy_program(dir, &plugin).with_context(|| install_context(&plugin))?;
    if loopback_is_ours {
        replace_with_hard_link(&plugin, &loopback).with_context(|| install_context(&loopback))?;
    }
    Ok(())
}

fn copy_program(dir: &Path, path: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    let temp_path = temporary_path(path);
    remove(&temp_path)?;

    // Copying preserves the file mode. The modification time identifies the version.
    fs::copy(RUNNING_PROGRAM, &temp_path)?;
    let copy = fs::File::open(&temp_path)?;
    copy.set_modified(fs::metadata(RUNNING_PROGRAM)?.modified()?)?;
    copy.sync_all()?;

    rename(&temp_path, path)
}

fn replace_with_hard_link(original: &Path, link: &Path) -> io::Result<()> {
    let temp_path = temporary_path(link);
    remove(&temp_path)?;
    fs::hard_link(original, &temp_path)?;
    rename(&temp_path, link)
}

fn install_context(path: &Path) -> String {
    format!("install {}", path.display())
}

/// Whether two names refer to the same file or program.
fn is_same_file(a: &Path, b: &Path) -> bool {
    has_same_inode(a, b) || has_same_target(a, b)
}

fn has_same_inode(a: &Path, b: &Path) -> bool {
    match (fs::symlink_metadata(a), fs::symlink_metadata(b)) {
        (Ok(a), Ok(b)) => a.dev() == b.dev() && a.ino() == b.ino(),
        _ => false,
    }
}

/// Whether both are symbolic links to the same path.
fn has_same_target(a: &Path, b: &Path) -> bool {
    match (fs::read_link(a), fs::read_link(b)) {
        (Ok(a), Ok(b)) => a == b,
        _ => false,
    }
}

/// The files that [`install_config`], [`install_plugin`] and [`copy_plugin`] create in these directories,
/// with temporary files of a killed agent. A configuration without our plugin, and another program's
/// `loopback`, are not ours.
pub fn installed(conf_dir: &Path, bin_dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let conf = conf_dir.join(FILE_NAME);
    if fs::read_to_string(&conf).is_ok_and(|text| text.contains(PLUGIN)) {
        found.push(conf);
    }

    let program = bin_dir.join(PLUGIN);
    let loopback = bin_dir.join(loopback::NAME);
    let temp_paths = [
        conf_dir.join(LEGACY_TEMP_FILE),
        temporary_path(&conf_dir.join(FILE_NAME)),
        temporary_path(&program),
        temporary_path(&loopback),
        bin_dir.join(format!(".{PLUGIN}")),
        bin_dir.join(format!(".{}", loopback::NAME)),
    ];

    found.extend(
        temp_paths
            .into_iter()
            .filter(|path| fs::symlink_metadata(path).is_ok()),
    );

    if fs::symlink_metadata(&program).is_ok() {
        let loopback_is_ours = is_same_file(&loopback, &program);
        found.push(program);
        if loopback_is_ours {
            found.push(loopback);
        }
    }

    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn install(dir: &Path) {
        install_config(dir, Path::new("/s"), Path::new("/d")).unwrap();
    }

    #[test]
    fn networks_that_runtimes_would_prefer_are_set_aside() {
        let dir = tempfile::TempDir::new().unwrap();
        let flannel_config = r#"{"plugins": [{"type": "flannel"}]}"#;
        let competing = [("10-broken.conf", "{"), ("10-flannel.conflist", flannel_config)];
        let harmless = [
            ("00-multus.conf", r#"{"type": "multus"}"#),
            (
                "05-tuned.conflist",
                r#"{"plugins": [{"type": "svcnet-cni"}, {"type": "tuning"}]}"#,
            ),
            ("10-notes.txt", ""),
            (
                "87-podman-bridge.conflist",
                r#"{"plugins": [{"type": "bridge"}]}"#,
            ),
        ];

        for (name, text) in competing.into_iter().chain(harmless) {
            fs::write(dir.path().join(name), text).unwrap();
        }

        install(dir.path());
        let disabled = competing.map(|(name, _)| {
            let path = dir.path().join(name);
            (dir.path().join(format!("{name}.svcnet-off")), path)
        });
        assert_eq!(disabled_configs(dir.path()), disabled);

        for (name, _) in competing {
            assert!(!dir.path().join(name).exists(), "{name}");
        }
        for (name, _) in harmless {
            assert!(dir.path().join(name).exists(), "{name}");
        }

        // flannel writes its file again at each start.
        let flannel = dir.path().join("10-flannel.conflist");
        fs::write(&flannel, flannel_config).unwrap();
        assert_eq!(competing_configs(dir.path()), [flannel]);

        install(dir.path());
        assert_eq!(disabled_configs(dir.path()), disabled);
        assert!(competing_configs(dir.path()).is_empty());
    }

    #[test]
    fn files_are_installed_once_and_by_rename() {
        let dir = tempfile::TempDir::new().unwrap();
        let conf = dir.path().join("net.d");
        let socket = Path::new("/run/svcnet/cni.sock");
        let data = Path::new("/var/lib/svcnet");

        install_config(&conf, socket, data).unwrap();
        install_config(&conf, socket, data).unwrap();

        let text = fs::read_to_string(conf.join(FILE_NAME)).unwrap();
        let value: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(value["plugins"][0]["type"], "svcnet-cni");
        assert_eq!(value["plugins"][0]["socket"], "/run/svcnet/cni.sock");
        assert_eq!(value["plugins"][0]["capabilities"]["portMappings"], true);
        assert_eq!(value["disableGC"], true);
        assert_eq!(fs::read_dir(&conf).unwrap().count(), 1);

        // The temporary file of an older agent would be a second network.
        fs::write(conf.join(LEGACY_TEMP_FILE), "{").unwrap();
        assert_eq!(
            installed(&conf, dir.path()).last(),
            Some(&conf.join(LEGACY_TEMP_FILE))
        );

        install_config(&conf, socket, data).unwrap();
        assert_eq!(fs::read_dir(&conf).unwrap().count(), 1);

        let read_by_libcni = [".conf", ".conflist", ".json"];
        assert!(!read_by_libcni.iter().any(|end| {
            temporary_path(Path::new(FILE_NAME))
                .to_string_lossy()
                .ends_with(end)
        }));

        install_plugin(dir.path()).unwrap();
        install_plugin(dir.path()).unwrap();
        assert_eq!(
            fs::read_link(dir.path().join("svcnet-cni")).unwrap(),
            std::env::current_exe().unwrap()
        );
        let expected = [
            conf.join(FILE_NAME),
            dir.path().join("svcnet-cni"),
            dir.path().join("loopback"),
        ];
        assert_eq!(installed(&conf, dir.path()), expected);

        // The loopback plugin of another program stays.
        fs::remove_file(&expected[2]).unwrap();
        fs::write(&expected[2], "another's").unwrap();
        install_plugin(dir.path()).unwrap();
        assert_eq!(fs::read_to_string(&expected[2]).unwrap(), "another's");
        assert_eq!(installed(&conf, dir.path()), expected[..2]);

        fs::write(&expected[0], "{}").unwrap();
        fs::remove_file(&expected[1]).unwrap();
        assert!(installed(&conf, dir.path()).is_empty());
    }

    #[test]
    fn the_plugin_is_a_copy_while_the_daemon_of_multus_is_installed() {
        let dir = tempfile::TempDir::new().unwrap();
        let bin = dir.path();
        let files = [bin.join("svcnet-cni"), bin.join("loopback")];
        let inode = || fs::symlink_metadata(&files[0]).unwrap().ino();
        install_plugin(bin).unwrap();
        assert!(!is_link_unusable(bin));

        fs::write(bin.join("multus-shim"), "").unwrap();
        assert!(is_link_unusable(bin));
        install_plugin(bin).unwrap();
        assert!(!is_link_unusable(bin));
        assert!(files.iter().all(|path| path.is_file() && !path.is_symlink()));
        assert_eq!(installed(bin, bin), files);

        let first = inode();
        install_plugin(bin).unwrap();
        assert_eq!(inode(), first, "a current copy stays");

        let copy = fs::File::open(&files[0]).unwrap();
        copy.set_modified(std::time::UNIX_EPOCH).unwrap();
        install_plugin(bin).unwrap();
        assert_ne!(inode(), first, "the copy of another version is replaced");
        assert_eq!(installed(bin, bin), files);

        fs::remove_file(bin.join("multus-shim")).unwrap();
        install_plugin(bin).unwrap();
        assert!(files.iter().all(|path| path.is_symlink()));
    }

    #[test]
    fn the_link_points_to_the_program_that_replaced_the_running_one() {
        for running in ["/usr/bin/svcnet", "/usr/bin/svcnet (deleted)"] {
            assert_eq!(installed_path(running.into()), Path::new("/usr/bin/svcnet"));
        }
    }

    #[test]
    fn a_copy_needs_no_program_on_the_host() {
        let dir = tempfile::TempDir::new().unwrap();
        let conf = dir.path().join("net.d");
        let bin = dir.path().join("bin");
        let expected = [bin.join("svcnet-cni"), bin.join("loopback")];

        // The first copy replaces a link that an agent on the host has left, and the second one is an
        // upgrade.
        install_plugin(&bin).unwrap();
        copy_plugin(&bin).unwrap();
        copy_plugin(&bin).unwrap();

        assert!(
            expected
                .iter()
                .all(|path| fs::symlink_metadata(path).unwrap().is_file())
        );

        let program = fs::metadata(std::env::current_exe().unwrap()).unwrap();
        let copy = fs::metadata(&expected[0]).unwrap();
        assert_eq!(copy.len(), program.len());
        assert_eq!(copy.mode(), program.mode());
        assert_eq!(fs::read_dir(&bin).unwrap().count(), 2);
        assert_eq!(installed(&conf, &bin), expected);

        fs::remove_file(&expected[1]).unwrap();
        fs::write(&expected[1], "another's").unwrap();
        copy_plugin(&bin).unwrap();
        assert_eq!(fs::read_to_string(&expected[1]).unwrap(), "another's");
        assert_eq!(installed(&conf, &bin), expected[..1]);
    }
}
