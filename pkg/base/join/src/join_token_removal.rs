//! Removes the join token from an agent's settings once the agent has joined: it no longer needs the token,
//! which could admit other nodes. The agent deletes it from the configuration file; `svcnet status` reports
//! any other setting that still contains it.

use std::path::Path;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use svcnet_runtime::join::TokenScope;
use svcnet_text::config_file;

const KEY: &str = "token";
/// The ID of the server's own token.
pub(crate) const SERVER_TOKEN_ID: &str = "server";

/// A token in an agent's settings that admits other nodes, as reported at `/status`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LeftoverToken {
    /// The setting that contains the token, as in `SVCNET_TOKEN (--token)`.
    pub setting: String,
    /// The token's ID; `server` for the server's own token.
    pub id: String,
    pub expires: Option<Timestamp>,
}

/// Where an agent's settings hold the join token.
#[derive(Debug, Clone, Copy)]
pub struct TokenSettings<'a> {
    /// The configuration file, if it has the key `token`.
    pub file: Option<&'a Path>,
    /// The setting that is in effect, as in `SVCNET_TOKEN (--token)`.
    pub in_effect: Option<&'a str>,
    /// Whether the setting in effect comes from the configuration file.
    pub is_in_file: bool,
}

/// Removes the token from the configuration file of an agent that has joined. Returns the token if another
/// setting still holds it and it admits other nodes.
pub fn remove_token(
    settings: TokenSettings<'_>,
    id: &str,
    scope: Option<&TokenScope>,
) -> Option<LeftoverToken> {
    let mut is_removed = false;
    if let Some(path) = settings.file {
        let path_text = path.display();
        match config_file::remove(path, KEY) {
            Ok(()) => {
                is_removed = true;
                tracing::info!(
                    "removed the token from {path_text}: this node has joined and no longer needs it"
                );
            }
            Err(error) => tracing::warn!(
                "cannot remove the token from {path_text}: {error}. \
                 This node has joined and no longer needs it: delete the key {KEY} there"
            ),
        }
    }

    let setting = settings.in_effect?;
    if is_removed && settings.is_in_file {
        return None;
    }

    let admits_other_nodes = match scope {
        Some(scope) => scope.node.is_none(),
        // Older servers did not report the scope. The server's own token admits any node, and their other
        // tokens expired long ago.
        None => id == SERVER_TOKEN_ID,
    };
    if !admits_other_nodes {
        return None;
    }

    Some(LeftoverToken {
        setting: setting.to_string(),
        id: id.to_string(),
        expires: scope.and_then(|scope| scope.expires),
    })
}

impl LeftoverToken {
    /// The line for `svcnet status`; none once the token has expired.
    pub fn note(&self, now: Timestamp) -> Option<String> {
        let warning = self.warning(now)?;
        Some(format!("Note: {warning}"))
    }

    /// Like [`Self::note`], without its label.
    pub fn warning(&self, now: Timestamp) -> Option<String> {
        if self.expires.is_some_and(|end| end <= now) {
            return None;
        }

        let Self { setting, id, .. } = self;
        let what = if id == SERVER_TOKEN_ID {
            "the server's own token, which admits any node".to_string()
        } else {
            format!("the token {id}, which admits any node")
        };
        Some(format!(
            "{setting} still contains {what}. This node has joined and no longer needs it:\n  remove \
                it there, restart svcnet, and run `svcnet token revoke {id}` on the server"
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Removes a token that admits `node`, or any node. Returns the setting that still contains it.
    fn leftover_setting(settings: TokenSettings<'_>, node: Option<&str>) -> Option<String> {
        let scope = TokenScope {
            node: node.map(str::to_string),
            expires: None,
        };
        remove_token(settings, "ab12", Some(&scope)).map(|token| token.setting)
    }

    fn leftover_token(id: &str, expires: Option<Timestamp>) -> LeftoverToken {
        LeftoverToken {
            setting: "SVCNET_TOKEN (--token)".to_string(),
            id: id.to_string(),
            expires,
        }
    }

    #[test]
    fn only_a_token_that_admits_others_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("config.yaml");
        let with_token = "token: x\nserver: a\n";
        let without_token = "server: a\n";
        let from_file = TokenSettings {
            file: Some(&file),
            in_effect: Some("file"),
            is_in_file: true,
        };

        fs::write(&file, with_token).unwrap();
        assert_eq!(leftover_setting(from_file, None), None);
        assert_eq!(fs::read_to_string(&file).unwrap(), without_token);

        // The variable overrides the file, and stays.
        let from_variable = TokenSettings {
            file: Some(&file),
            in_effect: Some("SVCNET_TOKEN (--token)"),
            is_in_file: false,
        };
        fs::write(&file, with_token).unwrap();
        assert_eq!(
            leftover_setting(from_variable, None).as_deref(),
            from_variable.in_effect
        );
        assert_eq!(fs::read_to_string(&file).unwrap(), without_token);

        // A token for one node admits no others.
        fs::write(&file, with_token).unwrap();
        assert_eq!(leftover_setting(from_variable, Some("n1")), None);
        assert_eq!(fs::read_to_string(&file).unwrap(), without_token);

        let unset = TokenSettings {
            file: None,
            in_effect: None,
            is_in_file: false,
        };
        fs::write(&file, "").unwrap();
        assert_eq!(leftover_setting(unset, None), None);
        assert_eq!(fs::read_to_string(&file).unwrap(), "");

        // The key cannot be removed from a flow mapping.
        let one_line = "{token: x}\n";
        fs::write(&file, one_line).unwrap();
        assert_eq!(leftover_setting(from_file, None).as_deref(), Some("file"));
        assert_eq!(fs::read_to_string(&file).unwrap(), one_line);
    }

    #[test]
    fn status_names_the_remedy_until_the_token_expires() {
        let now = Timestamp::from_second(1000).unwrap();
        let note = leftover_token("server", None).note(now).unwrap();
        assert_eq!(
            note,
            "Note: SVCNET_TOKEN (--token) still contains the server's own token, which admits any node. This \
                node has joined and no longer needs it:\n  remove it there, restart svcnet, and run `svcnet \
                token revoke server` on the server"
        );
        assert_eq!(leftover_token("ab12", Some(now)).note(now), None);
    }
}
