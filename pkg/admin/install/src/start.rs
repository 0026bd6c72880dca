//! `svcnet start`, which undoes `svcnet stop`.

use std::time::Duration;

use anyhow::bail;

use crate::host::record::Lock;
use crate::host::services::{Init, State, Unit, Verb};
use crate::host::{Environment, Host, is_packaged, print_line, readiness, require_root};

/// Starts this host's services, and waits for each until it is ready. Those that run are not restarted.
pub fn start(environment: &Environment, ready_timeout: Duration) -> anyhow::Result<()> {
    require_root()?;
    let lock = Lock::acquire()?;
    let host = Host::observe(environment)?;
    let mut services = host.init.services();
    // A disabled kubelet is no longer wanted, unless nothing starts at boot.
    if services
        .iter()
        .any(|service| service.unit.is_main() && service.is_enabled)
    {
        services.retain(|service| service.is_enabled);
    }
    let Some(main) = services
        .iter()
        .map(|service| service.unit)
        .find(|unit| unit.is_main())
    else {
        bail!("there is no service to start: {}", remedy(host.init));
    };

    // All start before the first wait, because a server may need the others of its cluster.
    for service in services.iter().filter(|service| service.state != State::Running) {
        print_line(format_args!("start {}", service.unit));
        if !environment.dry_run {
            host.init.control(Verb::Start, service.unit)?;
        }
    }
    if environment.dry_run {
        return Ok(());
    }
    drop(lock);

    for unit in services.iter().map(|service| service.unit) {
        if unit != main && unit != Unit::Kubelet {
            continue;
        }
        if let Err(error) = readiness::wait(&host, ready_timeout, unit == Unit::Kubelet) {
            host.show_log(unit);
            return Err(error.context(format!(
                "{unit} is not ready yet (its log is above); it keeps trying"
            )));
        }
        print_line(format_args!("{unit} is ready"));
    }
    Ok(())
}

fn remedy(init: Init) -> &'static str {
    if init == Init::None {
        "this host has neither systemd nor OpenRC, so run `svcnet server` or `svcnet agent`"
    } else if is_packaged() {
        "choose one with `systemctl enable --now svcnet-server` (or svcnet-agent)"
    } else {
        "add one with `svcnet install server` or `svcnet install agent`"
    }
}
