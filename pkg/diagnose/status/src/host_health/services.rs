//! Finds the services that do not work, from their manager's state and a request to each.

use std::path::Path;
use std::time::Duration;

use svcnet_check::services::{Init, Service, State, Unit, Verb};
use svcnet_host_kubelet::inspect::{NodeRuntime, Probe};

use super::facts::{Failure, Liveness, Program, ServiceFault};
use super::step::Step;

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The fault of a service, or why its state is unknown.
type Outcome = Result<Option<ServiceFault>, String>;

pub(super) fn program(unit: Unit) -> Program {
    match unit {
        Unit::Etcd => Program::Etcd,
        Unit::Kubelet => Program::Kubelet,
        Unit::Containerd => Program::Containerd,
        _ => Program::Svcnet,
    }
}

pub(super) fn start(
    init: Init,
    services: &[Service],
    main: &Liveness,
    data_dir: &Path,
    runtime: Option<&NodeRuntime>,
) -> Vec<Step<Outcome>> {
    let mut steps = Vec::new();
    let socket = runtime.map(NodeRuntime::runtime_socket);
    let is_foreign =
        socket.is_some_and(|socket| socket != Path::new(svcnet_host_kubelet::containerd::SOCKET));
    if is_foreign && let Some(runtime) = runtime {
        steps.push(Step::start("the container runtime", runtime, move |runtime| {
            foreign_runtime(init, &runtime)
        }));
    }

    for service in services {
        if is_foreign && service.unit == Unit::Containerd {
            continue;
        }

        let main = main.clone();
        let runtime = runtime.cloned();
        let etcd = svcnet_etcd::Directory::new(data_dir);
        steps.push(Step::start(&service.unit.to_string(), service, move |service| {
            let program = program(service.unit);
            let liveness = match (program, runtime) {
                (Program::Svcnet, _) => main,
                // The findings about the datastore cover an etcd that runs, or waits for its server.
                (Program::Etcd, _) if etcd.is_running() || etcd.is_excluded() => Liveness::Healthy,
                (Program::Etcd, _) if service.state == State::Running => Liveness::NotReady,
                (Program::Kubelet, Some(runtime)) => liveness(runtime.probe_kubelet(PROBE_TIMEOUT)),
                (Program::Containerd, Some(runtime)) => liveness(runtime.probe_runtime(PROBE_TIMEOUT)),
                _ => Liveness::Unknown("its files cannot be read".to_string()),
            };
            outcome(init, program, &service.unit.to_string(), &service.state, liveness)
        }));
    }
    steps
}

/// Checks a containerd or CRI-O that svcnet has not installed.
fn foreign_runtime(init: Init, runtime: &NodeRuntime) -> Outcome {
    let socket = runtime.runtime_socket();
    let name = if socket.ends_with("crio.sock") {
        "crio"
    } else {
        "containerd"
    };

    // Its service may have another name, so the manager's state counts only if nothing listens.
    let liveness = liveness(runtime.probe_runtime(PROBE_TIMEOUT));
    let state = if liveness == Liveness::Refused {
        init.state(name)
    } else {
        State::Running
    };
    outcome(init, Program::Containerd, name, &state, liveness)
}

fn liveness(probe: Probe) -> Liveness {
    match probe {
        Probe::Healthy => Liveness::Healthy,
        Probe::Refused => Liveness::Refused,
        Probe::TimedOut => Liveness::TimedOut,
        Probe::Unhealthy(why) => Liveness::Unhealthy(why),
        Probe::Unknown(why) => Liveness::Unknown(why),
        other => Liveness::Unknown(format!("{other:?}")),
    }
}

fn outcome(init: Init, program: Program, name: &str, state: &State, liveness: Liveness) -> Outcome {
    let Some(failure) = failure(state, &liveness).map_err(|why| format!("{name} ({why})"))? else {
        return Ok(None);
    };

    let last_error = match (failure, liveness) {
        (Failure::Unhealthy, Liveness::Unhealthy(why)) => Some(why),
        // The process has started since any fatal error in its log.
        (Failure::Hung, _) => None,
        _ => init.last_error(name),
    };
    let command = match failure {
        Failure::Stopped if name.starts_with("svcnet-") => "svcnet start".to_string(),
        Failure::Stopped => init.command_line(Verb::Start, name),
        Failure::Hung => init.command_line(Verb::Restart, name),
        _ => init.log_command(name),
    };
    Ok(Some(ServiceFault {
        program,
        name: name.to_string(),
        failure,
        last_error,
        command,
    }))
}

fn failure<'a>(state: &State, liveness: &'a Liveness) -> Result<Option<Failure>, &'a str> {
    Ok(match (state, liveness) {
        // The process may have just recovered, or run without its manager.
        (_, Liveness::Healthy) => None,
        (State::Stopped, _) => Some(Failure::Stopped),
        (State::Crashing, _) => Some(Failure::Crashing),
        (_, Liveness::NotReady) => None,
        (_, Liveness::Refused) => Some(Failure::NotListening),
        (_, Liveness::TimedOut) => Some(Failure::Hung),
        (_, Liveness::Unhealthy(_)) => Some(Failure::Unhealthy),
        (_, Liveness::Unknown(why)) => return Err(why),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_works_only_if_it_responds() {
        let denied = || Liveness::Unknown("denied".to_string());
        let no_manager = State::Unknown(String::new());
        for (state, liveness, expected) in [
            (State::Stopped, Liveness::Healthy, Ok(None)),
            (State::Stopped, denied(), Ok(Some(Failure::Stopped))),
            (State::Crashing, Liveness::NotReady, Ok(Some(Failure::Crashing))),
            (State::Running, Liveness::TimedOut, Ok(Some(Failure::Hung))),
            (State::Running, denied(), Err("denied")),
            (no_manager, Liveness::Refused, Ok(Some(Failure::NotListening))),
        ] {
            assert_eq!(failure(&state, &liveness), expected, "{state:?}, {liveness:?}");
        }
    }
}
