//! Shell completion candidates for labs and their members.

use clap_complete::engine::{ArgValueCandidates, CompletionCandidate};
use svcnet_lab::names::{Member, NodeId, PodName, default_lab};
use svcnet_lab::state::{self, LabDir};

pub(super) fn labs() -> ArgValueCandidates {
    ArgValueCandidates::new(|| state::labs().iter().map(candidate).collect())
}

/// Nodes, the client, the layer-2 segment and pods.
pub(super) fn members() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        let mut members: Vec<Member> = lab_nodes().into_iter().map(Member::Node).collect();
        members.extend([Member::Client, Member::Lan]);
        if let Some(lab) = current_lab()
            && let Ok(record) = lab.record()
        {
            members.extend(record.routers());
        }
        members.extend(lab_pods().into_iter().map(Member::Pod));
        members.iter().map(candidate).collect()
    })
}

pub(super) fn nodes() -> ArgValueCandidates {
    ArgValueCandidates::new(|| lab_nodes().iter().map(candidate).collect())
}

pub(super) fn pods() -> ArgValueCandidates {
    ArgValueCandidates::new(|| lab_pods().iter().map(candidate).collect())
}

fn candidate(name: &impl ToString) -> CompletionCandidate {
    CompletionCandidate::new(name.to_string())
}

fn lab_nodes() -> Vec<NodeId> {
    current_lab()
        .and_then(|lab| lab.record().ok())
        .and_then(|record| NodeId::first(record.nodes).ok())
        .unwrap_or_default()
}

fn lab_pods() -> Vec<PodName> {
    current_lab().map(|lab| lab.pods()).unwrap_or_default()
}

/// The lab of the command line that is being completed.
fn current_lab() -> Option<LabDir> {
    let words: Vec<String> = std::env::args().collect();
    let name = find_lab_flag(&words).map_or_else(default_lab, str::to_string);
    name.parse().ok().map(|name| LabDir::of(&name))
}

fn find_lab_flag(words: &[String]) -> Option<&str> {
    if let Some(index) = words.iter().position(|word| word == "--lab")
        && let Some(name) = words.get(index + 1)
    {
        return Some(name);
    }
    words.iter().find_map(|word| word.strip_prefix("--lab="))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lab_is_read_from_the_command_line() {
        for (line, lab) in [
            ("svcnet lab exec --lab tour w", Some("tour")),
            ("svcnet lab --lab=tour exec w", Some("tour")),
            ("svcnet lab exec w", None),
        ] {
            let words: Vec<String> = line.split(' ').map(str::to_string).collect();
            assert_eq!(find_lab_flag(&words), lab, "{line}");
        }
    }
}
