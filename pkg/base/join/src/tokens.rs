//! Lists the tokens that a server has issued.

use http::Request;
use serde::Deserialize;

pub const PATH: &str = "/svcnet/v1/tokens";

#[derive(Debug, Deserialize)]
pub struct Token {
    pub id: String,
    pub role: String,
    pub user: String,
    #[serde(default)]
    pub node: Option<String>,
    #[serde(default)]
    pub expires: Option<String>,
    pub description: String,
    /// Nodes that joined with the server's own token.
    #[serde(default)]
    nodes: Vec<String>,
}

#[derive(Default, Deserialize)]
struct TokenList {
    items: Vec<Token>,
}

/// The nodes that joined with the server's own token and may still hold it; empty if this user may not list
/// tokens.
pub async fn joined_with_server_token(client: &kube::Client) -> Vec<String> {
    let Ok(request) = Request::get(PATH).body(Vec::new()) else {
        return Vec::new();
    };

    let response = client
        .request::<serde_json::Value>(request)
        .await
        .unwrap_or_default();
    let list: TokenList = serde_json::from_value(response).unwrap_or_default();
    list.items.into_iter().flat_map(|token| token.nodes).collect()
}
