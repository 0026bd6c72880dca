//! Classifies a failure to read the cluster.

use std::io::ErrorKind;
use std::path::Path;

use svcnet_join::AccessRefused;
use svcnet_runtime::connect::ConnectError;
use svcnet_runtime::{kubeconfig, reason, refused_certificate};
use svcnet_why::gather::RequestFailed;

use crate::catalogue::FindingId;
use crate::finding::{Finding, ObjectRef};
use crate::host_health::NODE_KUBECONFIG;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ApiFailure {
    /// One side has rejected the other's token or certificate, or the user lacks a permission.
    AccessDenied,
    /// The server has responded with another error.
    ErrorResponse,
    NoResponse,
}

impl ApiFailure {
    /// Classifies an error of [`svcnet_why::gather::run_requests`].
    pub(crate) fn of(error: &anyhow::Error) -> Self {
        if error.is::<AccessRefused>() || private_kubeconfig(error).is_some() {
            return Self::AccessDenied;
        }

        let request = error.downcast_ref::<RequestFailed>();
        request
            .and_then(RequestFailed::status_code)
            .map_or(Self::NoResponse, Self::of_status)
    }

    pub(crate) fn of_request(error: &kube::Error) -> Self {
        match error {
            kube::Error::Api(status) => Self::of_status(status.code),
            _ if refused_certificate(error).is_some() => Self::AccessDenied,
            _ => Self::NoResponse,
        }
    }

    fn of_status(code: u16) -> Self {
        match code {
            401 | 403 => Self::AccessDenied,
            _ => Self::ErrorResponse,
        }
    }

    pub(crate) fn finding(self, cause: String) -> Finding {
        let id = match self {
            Self::AccessDenied => FindingId::ApiAccessDenied,
            Self::ErrorResponse | Self::NoResponse => FindingId::ApiUnreachable,
        };
        Finding::new(id, ObjectRef::cluster(), cause)
    }
}

/// The remedy for a kubeconfig that this user may not read.
pub(crate) fn access_remedy(error: &anyhow::Error) -> Option<&'static str> {
    Some(if private_kubeconfig(error)?.ends_with(NODE_KUBECONFIG) {
        "run the command with sudo, or pass your own --kubeconfig"
    } else {
        "run the command with sudo, or give the server --write-kubeconfig-group GROUP"
    })
}

fn private_kubeconfig(error: &anyhow::Error) -> Option<&Path> {
    let Some(ConnectError::Read { path, source }) = error.downcast_ref() else {
        return None;
    };
    matches!(&**source, kubeconfig::Error::File(error) if error.kind() == ErrorKind::PermissionDenied)
        .then_some(path.as_path())
}

/// What failed and why, on one line.
pub(crate) fn api_error_text(error: &anyhow::Error) -> String {
    match error.source() {
        Some(cause) => format!("{error}: {}", reason(cause)),
        None => error.to_string(),
    }
}
