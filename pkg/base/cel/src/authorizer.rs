//! The interface through which the variable `authorizer` queries the host for authorization decisions.

/// Implements `check()` for the user whose request is being admitted.
pub trait Authorizer {
    fn check(&self, request: &AccessRequest) -> Decision;
}

/// The attributes of an authorization check. Attributes that the expression did not set are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessRequest {
    /// The namespace and name of a service account to check instead of the user.
    pub service_account: Option<(String, String)>,
    pub verb: String,
    /// Set for a non-resource request.
    pub path: Option<String>,
    pub group: String,
    pub resource: String,
    pub subresource: String,
    pub namespace: String,
    pub name: String,
    /// Not parsed: the authorizer reports a malformed selector in [`Decision::error`], or ignores it.
    pub field_selector: String,
    pub label_selector: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    pub allowed: bool,
    pub reason: String,
    pub error: Option<String>,
}

impl AccessRequest {
    pub(crate) fn bytes(&self) -> usize {
        let fields = [
            &self.group,
            &self.resource,
            &self.subresource,
            &self.namespace,
            &self.name,
            &self.field_selector,
            &self.label_selector,
        ];
        let path_bytes = self.path.as_ref().map_or(0, String::len);

        fields.into_iter().map(String::len).sum::<usize>() + path_bytes
    }
}
