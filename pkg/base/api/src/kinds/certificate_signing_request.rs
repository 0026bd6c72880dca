//! CertificateSigningRequest.

use crate::kind::{Kind, NameRule};

pub(crate) const KIND: Kind = Kind {
    group: "certificates.k8s.io",
    kind: "CertificateSigningRequest",
    plural: "certificatesigningrequests",
    singular: "certificatesigningrequest",
    short_names: &["csr"],
    namespaced: false,
    name_rule: NameRule::PathSegment,
    status: true,
    ..Kind::BASE
};
