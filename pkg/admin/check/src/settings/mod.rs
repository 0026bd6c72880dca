//! What commands need to know about each key of config.yaml. Its flag defines its syntax, default and help.
//!
//! Code that treats a class of settings alike selects them by a [`Property`], and keeps no list of names. A
//! test of the command line fails for a flag without a row. The table is not in `svcnet-model`, because no
//! role needs it, and a new flag would recompile them all.

mod table;

use self::table::SETTINGS;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Property {
    /// The setting decides how the cluster behaves, whichever server answers a request, leads the
    /// controllers or receives a packet. A further server takes it over.
    Shared,
    /// The value must not be printed.
    Secret,
    /// The value is a file that the user provides and svcnet reads. A backup includes it.
    InputFile,
    /// The value is a file that a role creates when it starts.
    OutputFile,
    /// The value is a directory that a role creates when it starts.
    Directory,
    /// The value is a path that a backup omits and a start does not require, such as a program, a socket or
    /// a directory on another disk.
    OtherPath,
    /// The setting locates state of the cluster outside its data directory, and must not be combined with
    /// another one.
    ClusterState,
    /// A new server with this setting acts on a cluster that is already running.
    ReachesCluster,
    /// A host joins a cluster with this setting. The value may be outdated afterwards.
    Joining,
    /// A server becomes a member of a managed etcd with this setting.
    Membership,
    /// `svcnet etcd run` reads the setting.
    EtcdService,
    /// The core build ignores the setting.
    FullBuild,
}

/// The names of all settings.
pub fn names() -> impl Iterator<Item = &'static str> {
    SETTINGS.iter().map(|(name, _)| *name)
}

impl Property {
    /// The names of the settings with this property.
    pub fn settings(self) -> impl Iterator<Item = &'static str> {
        SETTINGS
            .iter()
            .filter(move |(_, properties)| properties.contains(&self))
            .map(|(name, _)| *name)
    }

    pub fn applies_to(self, name: &str) -> bool {
        self.settings().any(|setting| setting == name)
    }
}
