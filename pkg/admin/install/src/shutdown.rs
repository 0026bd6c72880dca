//! What the services do before the host shuts down.

use crate::host::{Environment, Host, require_root};

/// Terminates the pods, and lets the agent withdraw its routes when it stops. It can be repeated.
pub fn prepare_shutdown(environment: &Environment) -> anyhow::Result<()> {
    require_root()?;
    // Invalid settings must not cost the pods their grace period.
    let settings = Host::observe(environment)
        .and_then(|host| host.settings())
        .unwrap_or_default();
    svcnet_cleanup::announce_departure(settings.run_dir());
    svcnet_cleanup::terminate_pods()
}
