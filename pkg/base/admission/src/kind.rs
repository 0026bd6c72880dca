//! The kinds of `admissionregistration.k8s.io`.

/// A kind of webhook configuration, policy or binding.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AdmissionKind {
    MutatingWebhooks,
    ValidatingWebhooks,
    MutatingPolicy,
    MutatingBinding,
    ValidatingPolicy,
    ValidatingBinding,
}

impl AdmissionKind {
    /// Parses the name of a kind of this group.
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        match name {
            "MutatingWebhookConfiguration" => Some(Self::MutatingWebhooks),
            "ValidatingWebhookConfiguration" => Some(Self::ValidatingWebhooks),
            "MutatingAdmissionPolicy" => Some(Self::MutatingPolicy),
            "MutatingAdmissionPolicyBinding" => Some(Self::MutatingBinding),
            "ValidatingAdmissionPolicy" => Some(Self::ValidatingPolicy),
            "ValidatingAdmissionPolicyBinding" => Some(Self::ValidatingBinding),
            _ => None,
        }
    }
}
