//! The problems that the optional features report themselves: DNS entries, LAN names, BGP, the API's address,
//! ACME and the fast path.

use svcnet_runtime::feature::{Feature, ProblemId};

use crate::catalogue::FindingId as Id;
use crate::finding::{Finding, ObjectRef, Remedy};

pub(super) fn check(features: &[Feature]) -> Vec<Finding> {
    features
        .iter()
        .flat_map(|feature| &feature.problems)
        .map(|problem| {
            let object = ObjectRef::new(&problem.kind, &problem.name);
            Finding::new(id(problem.id), object, problem.cause.as_str())
                .remedy(Remedy::parse(&problem.remedy))
        })
        .collect()
}

fn id(problem: ProblemId) -> Id {
    match problem {
        ProblemId::DnsEntriesInvalid => Id::DnsEntriesInvalid,
        ProblemId::DnsEntryIgnored => Id::DnsEntryIgnored,
        ProblemId::LanNameConflict => Id::LanNameConflict,
        ProblemId::LanNamesUnavailable => Id::LanNamesUnavailable,
        ProblemId::BgpSessionDown => Id::BgpSessionDown,
        ProblemId::BgpMisconfigured => Id::BgpMisconfigured,
        ProblemId::ApiAddressUnavailable => Id::ApiAddressUnavailable,
        ProblemId::AcmeOrderFailed => Id::AcmeOrderFailed,
        ProblemId::AcmeSkipped => Id::AcmeSkipped,
        ProblemId::FastPathUnavailable => Id::FastPathUnavailable,
        ProblemId::NodeUpdateDenied => Id::NodeUpdateDenied,
        ProblemId::ImageImportFailed => Id::ImageImportFailed,
        ProblemId::ManifestFailed => Id::ManifestFailed,
        ProblemId::ManifestWarning => Id::ManifestWarning,
        ProblemId::SnapshotFailed => Id::SnapshotFailed,
        ProblemId::CacheUnavailable => Id::CacheUnavailable,
        ProblemId::DnsResolverFailed => Id::DnsResolverFailed,
        ProblemId::BgpAsnReserved => Id::BgpAsnReserved,
        ProblemId::AcmeDnsMisconfigured => Id::AcmeDnsMisconfigured,
        ProblemId::AcmeRecordNotRemoved => Id::AcmeRecordNotRemoved,
        ProblemId::ClusterPolicyInvalid => Id::ClusterPolicyInvalid,
        _ => Id::SettingWithoutEffect,
    }
}
