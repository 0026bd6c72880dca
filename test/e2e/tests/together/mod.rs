//! Features in combination: the lived-in cluster, and competing claims of tenants and host programs.

mod claims;
mod lived_in;
mod without_api;

use svcnet_e2e::{CommandOutput, Lab, binary};

/// Runs svcnet on a member of the lab, with arguments that contain no spaces.
fn svcnet(lab: &Lab, member: &str, arguments: &str) -> CommandOutput {
    let program = binary().display().to_string();
    let mut words = vec![program.as_str()];
    words.extend(arguments.split_whitespace());
    lab.exec(member, &words)
}

/// Runs kubectl with arguments that contain no spaces.
fn kubectl(lab: &Lab, arguments: &str) -> CommandOutput {
    let words: Vec<&str> = arguments.split_whitespace().collect();
    lab.kubectl(&words)
}
