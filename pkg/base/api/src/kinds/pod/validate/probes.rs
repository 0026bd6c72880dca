//! Probes and lifecycle hooks of containers.

use crate::field::FieldError;
use crate::names;
use crate::rules::{Checks as _, Field, Fields};
use crate::types::is_sidecar;

const HOOKS: [&str; 2] = ["postStart", "preStop"];
const HOOK_HANDLERS: [Handler; 4] = [
    Handler::Exec,
    Handler::HttpGet,
    Handler::TcpSocket,
    Handler::Sleep,
];
const PROBES: [Probe; 3] = [Probe::Liveness, Probe::Readiness, Probe::Startup];
const PROBE_HANDLERS: [Handler; 4] = [Handler::Exec, Handler::HttpGet, Handler::TcpSocket, Handler::Grpc];

/// The purpose of a probe.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Probe {
    Liveness,
    Readiness,
    Startup,
}

impl Probe {
    fn field_name(self) -> &'static str {
        match self {
            Self::Liveness => "livenessProbe",
            Self::Readiness => "readinessProbe",
            Self::Startup => "startupProbe",
        }
    }
}

/// The action of a probe or hook.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Handler {
    Exec,
    HttpGet,
    TcpSocket,
    Grpc,
    Sleep,
}

impl Handler {
    fn field_name(self) -> &'static str {
        match self {
            Self::Exec => "exec",
            Self::HttpGet => "httpGet",
            Self::TcpSocket => "tcpSocket",
            Self::Grpc => "grpc",
            Self::Sleep => "sleep",
        }
    }
}

pub(super) fn validate(container: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for hook in HOOKS.map(|name| container.get("lifecycle").get(name)) {
        if hook.is_set() {
            errors.extend(validate_handler(&hook, &HOOK_HANDLERS));
        }
    }

    for kind in PROBES {
        let probe = container.get(kind.field_name());
        if !probe.is_set() {
            continue;
        }

        errors.extend(validate_handler(&probe, &PROBE_HANDLERS));

        let numbers = [
            "initialDelaySeconds",
            "timeoutSeconds",
            "periodSeconds",
            "successThreshold",
            "failureThreshold",
        ];
        for number in numbers {
            errors.extend(probe.get(number).check_not_negative());
        }

        let successes = probe.get("successThreshold");
        if kind != Probe::Readiness && successes.number() > 1 {
            errors.push(successes.invalid("must be 1"));
        }

        let grace = probe.get("terminationGracePeriodSeconds");
        if grace.is_set() && grace.number() <= 0 {
            errors.push(grace.invalid("must be greater than 0"));
        }
        if grace.is_set() && kind == Probe::Readiness {
            errors.push(grace.invalid("must not be set for readinessProbes"));
        }
    }

    errors
}

/// A hook may not sleep for longer than the pod's grace period.
pub(super) fn validate_sleeps(container: &Field<'_>, spec: &Field<'_>) -> Vec<FieldError> {
    let Some(grace) = spec.value["terminationGracePeriodSeconds"].as_i64() else {
        return Vec::new();
    };

    // Kubernetes reads a negative grace period as one second.
    let grace = if grace < 0 { 1 } else { grace };
    let detail = format!("must be non-negative and less than terminationGracePeriodSeconds ({grace})");

    let mut errors = Vec::new();
    for hook in HOOKS {
        let sleep = container.get("lifecycle").get(hook).get("sleep");
        let seconds = sleep.get("seconds").number();
        if sleep.is_set() && !(0..=grace).contains(&seconds) {
            errors.push(FieldError::invalid(sleep.path, seconds, &detail));
        }
    }

    errors
}

/// An init container exits before it could be probed, unless it is a sidecar.
pub(super) fn validate_init(container: &Field<'_>) -> Vec<FieldError> {
    if is_sidecar(container.value) {
        return Vec::new();
    }

    let detail = "may not be set for init containers without restartPolicy=Always";
    ["lifecycle"]
        .into_iter()
        .chain(PROBES.map(Probe::field_name))
        .map(|name| container.get(name))
        .filter(Field::is_set)
        .map(|field| field.forbidden(detail))
        .collect()
}

fn validate_handler(owner: &Field<'_>, kinds: &[Handler]) -> Vec<FieldError> {
    let mut handlers = kinds
        .iter()
        .map(|kind| (*kind, owner.get(kind.field_name())))
        .filter(|(_, action)| action.is_set());
    let Some((kind, action)) = handlers.next() else {
        return vec![owner.required("must specify a handler type")];
    };

    let mut errors = match kind {
        Handler::Exec => {
            let command = action.get("command");
            if command.is_empty() {
                vec![command.required("")]
            } else {
                Vec::new()
            }
        }
        Handler::HttpGet => {
            let mut errors = validate_port(&action.get("port"));
            errors.extend(action.get("scheme").check_optional_one_of(&["HTTP", "HTTPS"]));
            errors.extend(validate_header_names(&action.get("httpHeaders")));
            errors
        }
        Handler::TcpSocket | Handler::Grpc => validate_port(&action.get("port")),
        Handler::Sleep => Vec::new(),
    };

    errors.extend(handlers.map(|(_, action)| action.forbidden("may not specify more than 1 handler type")));
    errors
}

fn validate_header_names(headers: &Field<'_>) -> Vec<FieldError> {
    let detail = "a valid HTTP header must consist of alphanumeric characters or '-' (e.g. 'X-Header-Name', \
                  regex used for validation is '[-A-Za-z0-9]+')";
    headers
        .items()
        .map(|header| header.value.text("name"))
        .filter(|name| !is_header_name(name))
        .map(|name| FieldError::invalid(headers.path.clone(), name, detail))
        .collect()
}

fn is_header_name(name: &str) -> bool {
    !name.is_empty()
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

/// Validates a port, which is a number or a name.
fn validate_port(port: &Field<'_>) -> Vec<FieldError> {
    if port.value.is_string() {
        port.check(names::port_name)
    } else {
        port.check_port().into_iter().collect()
    }
}
