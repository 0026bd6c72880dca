//! Installs, upgrades and removes svcnet on a host.
