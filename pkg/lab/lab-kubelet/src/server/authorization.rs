//! Authorization: a client needs permission for `nodes/proxy` on this node. The API server decides, as for a
//! kubelet.

use std::time::Duration;

use http::StatusCode;
use rustls_pki_types::CertificateDer;
use serde::Deserialize;
use serde_json::json;
use svcnet_runtime::reason;
use tokio::time::timeout;

use super::request::ErrorResponse;

const REVIEW_PATH: &str = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
const REVIEW_TIMEOUT: Duration = Duration::from_secs(5);

/// The part of a SubjectAccessReview that contains the decision.
#[derive(Deserialize)]
struct Review {
    status: Option<ReviewStatus>,
}

#[derive(Deserialize)]
struct ReviewStatus {
    allowed: Option<bool>,
}

/// The holder of a client certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct User {
    pub(super) name: String,
    pub(super) groups: Vec<String>,
}

impl User {
    /// Returns `None` if the certificate has no user name.
    pub(super) fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
        let subject = certificate.subject();
        let groups = subject
            .iter_organization()
            .filter_map(|group| group.as_str().ok());

        Some(Self {
            name: subject.iter_common_name().next()?.as_str().ok()?.to_string(),
            groups: groups.map(str::to_string).collect(),
        })
    }
}

#[derive(Clone)]
pub(super) struct Authorizer {
    pub(super) client: kube::Client,
    pub(super) node: String,
}

impl Authorizer {
    /// Fails with 401 without a user, and with 403 without permission.
    pub(super) async fn check(&self, user: Option<&User>, verb: &str) -> Result<(), ErrorResponse> {
        let user = user.ok_or_else(|| ErrorResponse::new(StatusCode::UNAUTHORIZED, "Unauthorized"))?;
        let review = match timeout(REVIEW_TIMEOUT, self.review(user, verb)).await {
            Ok(Ok(review)) => review,
            Ok(Err(error)) => return Err(review_failed(user, &reason(&*error))),
            Err(_) => return Err(review_failed(user, "no answer")),
        };
        if review.status.is_some_and(|status| status.allowed == Some(true)) {
            return Ok(());
        }

        let message = format!(
            "Forbidden (user={}, verb={verb}, resource=nodes, subresource=proxy)",
            user.name
        );
        Err(ErrorResponse::new(StatusCode::FORBIDDEN, message))
    }

    async fn review(&self, user: &User, verb: &str) -> anyhow::Result<Review> {
        let review = json!({
            "apiVersion": "authorization.k8s.io/v1",
            "kind": "SubjectAccessReview",
            "spec": {
                "user": user.name,
                "groups": user.groups,
                "resourceAttributes": {
                    "verb": verb,
                    "version": "v1",
                    "resource": "nodes",
                    "subresource": "proxy",
                    "name": self.node,
                },
            },
        });

        let request = http::Request::post(REVIEW_PATH)
            .header(http::header::CONTENT_TYPE, "application/json")
            .body(review.to_string().into_bytes())?;
        Ok(self.client.request(request).await?)
    }
}

fn review_failed(user: &User, message: &str) -> ErrorResponse {
    let message = format!(
        "cannot check the authorization of {} with the API server: {message}",
        user.name
    );
    ErrorResponse::new(StatusCode::INTERNAL_SERVER_ERROR, message)
}
