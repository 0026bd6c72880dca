//! The `forward` directive: the resolvers of a zone.

use std::net::{IpAddr, SocketAddr};

use super::syntax::{Diagnostic, Directive};
use super::zones;
use crate::config::UPSTREAMS_MAX;
use crate::name::Name;

const PORT: u16 = 53;
/// Tuning options, which are accepted and ignored because the forwarder manages these aspects itself.
const TUNING: [&str; 5] = [
    "expire",
    "health_check",
    "max_concurrent",
    "max_fails",
    "prefer_udp",
];

#[derive(Debug)]
pub(super) struct Forward {
    from: Vec<Name>,
    except: Vec<Name>,
    pub(super) to: Target,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Target {
    /// The node's resolvers.
    Default,
    /// This server: the cluster zone, and the node's resolvers for other names.
    Own,
    Resolvers(Vec<SocketAddr>),
    /// An unsupported target, such as DNS over TLS. Queries fail rather than go to other resolvers or leave
    /// unencrypted.
    Unsupported,
}

impl Forward {
    /// Parses the directive. `own_addresses` holds this server's addresses.
    pub(super) fn parse(
        directive: &Directive,
        own_addresses: &[SocketAddr],
        ignored: &mut Vec<Diagnostic>,
    ) -> Result<Self, Diagnostic> {
        let [from, targets @ ..] = &directive.args[..] else {
            return Err(usage(directive));
        };

        let mut except = Vec::new();
        for option in &directive.block {
            match option.name.as_str() {
                "except" => {
                    let excepted = zones::parse(option, option.args.iter().map(String::as_str))?;
                    except.extend(excepted);
                }
                "policy" if option.args == ["sequential"] => {}
                name if TUNING.contains(&name) => {}
                _ => ignored.push(option.ignored()),
            }
        }

        let to = target(directive, targets, own_addresses)?;
        if to == Target::Unsupported {
            let text =
                "only plain DNS to addresses or to /etc/resolv.conf is supported, so these queries fail";
            ignored.push(directive.diagnostic(text));
        }

        let from = zones::parse(directive, [from.as_str()])?;
        Ok(Self { from, except, to })
    }

    pub(super) fn matches(&self, name: &[u8]) -> bool {
        zones::longest_match(&self.from, name).is_some() && zones::longest_match(&self.except, name).is_none()
    }
}

fn usage(directive: &Directive) -> Diagnostic {
    directive.diagnostic(format_args!(
        "expected ZONE and 1 to {UPSTREAMS_MAX} addresses, as in . 192.168.1.1"
    ))
}

fn target(
    directive: &Directive,
    words: &[String],
    own_addresses: &[SocketAddr],
) -> Result<Target, Diagnostic> {
    if words.is_empty() || words.len() > UPSTREAMS_MAX {
        return Err(usage(directive));
    }
    if words == ["/etc/resolv.conf"] {
        return Ok(Target::Default);
    }

    let mut addresses = Vec::new();
    for word in words {
        let text = word.strip_prefix("dns://").unwrap_or(word);
        if text.contains('/') {
            return Ok(Target::Unsupported);
        }

        let address = match text.parse::<IpAddr>() {
            Ok(ip) => SocketAddr::new(ip, PORT),
            Err(_) => text.parse().map_err(|_| {
                directive.diagnostic(format_args!(
                    "{word:?} is not an ADDRESS or ADDRESS:PORT, as in 192.168.1.1"
                ))
            })?,
        };
        addresses.push(address);
    }

    // In CoreDNS's pod, localhost is CoreDNS itself.
    let localhost = SocketAddr::from(([127, 0, 0, 1], PORT));
    let is_own = addresses
        .iter()
        .any(|address| own_addresses.contains(address) || *address == localhost);

    Ok(if is_own {
        Target::Own
    } else {
        Target::Resolvers(addresses)
    })
}
