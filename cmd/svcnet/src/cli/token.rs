//! `svcnet token`: tokens for joining nodes and for clients of the API.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::{Subcommand, ValueEnum};
use http::{Method, Request};
use kube::config::Kubeconfig;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde_json::{Value, json};
use svcnet_api::names;
use svcnet_api::wellknown::DEFAULT_KUBECONFIG;
use svcnet_join::tokens::{PATH, Token, joined_with_server_token};
use svcnet_programs::Server;
use svcnet_runtime::{connect, kubeconfig};
use svcnet_text::{table, terminal};

use super::block_on;
use crate::duration;

const DEFAULT_TTL: Duration = Duration::from_secs(24 * 60 * 60);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Create(CreateArgs),
    #[command(alias = "ls")]
    List(ListArgs),
    #[command(aliases = ["delete", "rm"])]
    Revoke(RevokeArgs),
}

#[derive(Debug, clap::Args)]
struct ApiArgs {
    /// Kubeconfig of an administrator
    #[arg(long, value_name = "FILE", env = "KUBECONFIG", default_value = DEFAULT_KUBECONFIG)]
    kubeconfig: PathBuf,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Role {
    /// Full access
    Admin,
    /// The permissions of one node (--node)
    Node,
    /// Read everything except Secrets and BGPPeers
    Viewer,
    /// Join nodes
    Join,
    /// Join servers; this is the servers' own token, which controls the cluster
    Server,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum CreateOutput {
    /// Only the token
    Token,
    /// A kubeconfig that contains the token
    Kubeconfig,
    /// The token and its details
    Json,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ListOutput {
    Text,
    Json,
}

/// Create and print a token; the server stores only a hash, so it cannot be shown again
///
/// Join tokens are for `svcnet agent --token-file`; standard error shows a command that installs an agent
/// with the token on a new host. The role server does the same for an additional server, with the existing
/// token of the servers. All others are bearer tokens for the API: use them with `kubectl --token` or in a
/// kubeconfig (-o kubeconfig).
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  # A token with which the node n7 can join
  svcnet token create --role join --node n7

  # The command that installs an additional server
  svcnet token create --role server

  # Read-only access for a person
  svcnet token create --role viewer --user alice -o kubeconfig

  # A permanent token with the permissions of the node n7
  svcnet token create --role node --node n7 --ttl 0")]
pub(crate) struct CreateArgs {
    /// Permissions of the token
    #[arg(long, value_name = "ROLE")]
    role: Role,
    /// Node whose permissions the token has (role node), the only node that may join with it (role join), or
    /// the name of the new server (role server)
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    node: String,
    /// User name, as shown in the audit log (roles admin and viewer) [default: derived from the token ID]
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    user: String,
    /// Lifetime, such as 90s, 24h or 30d; 0 never expires [default: 24h]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    ttl: Option<Duration>,
    /// A description for `svcnet token list`
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    description: String,
    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "token")]
    output: CreateOutput,
    #[command(flatten)]
    api: ApiArgs,
}

/// List all tokens, without their secrets
#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "text")]
    output: ListOutput,
    #[command(flatten)]
    api: ApiArgs,
}

/// Revoke tokens and certificates, and close their watches immediately
///
/// `svcnet token revoke server` rotates the server's token in DATA-DIR/token.
///
/// --node NAME revokes a node's certificates and tokens. It can then rejoin only with a token created for it
/// (`svcnet token create --role join --node NAME`). Its tunnel to the other nodes stays open until you delete
/// the Node.
///
/// --user NAME revokes those of a person or program. For svcnet-admin, the server also writes a new
/// administrator's kubeconfig.
#[derive(Debug, clap::Args)]
pub(crate) struct RevokeArgs {
    /// Token IDs from `svcnet token list`
    #[arg(required_unless_present_any = ["node", "user"], value_name = "ID")]
    ids: Vec<String>,
    /// Revoke the certificates and tokens of this node
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Revoke the certificates and tokens of this user
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    #[command(flatten)]
    api: ApiArgs,
}

#[derive(Deserialize)]
struct CreatedToken {
    token: String,
}

#[derive(Deserialize)]
struct TokenList {
    items: Vec<Token>,
}

pub(crate) fn run(command: Command) -> anyhow::Result<()> {
    block_on(async {
        match command {
            Command::Create(args) if args.role == Role::Server => show_server_token(args).await,
            Command::Create(args) => create(args).await,
            Command::List(args) => list(args).await,
            Command::Revoke(args) => revoke(args).await,
        }
    })
}

async fn create(args: CreateArgs) -> anyhow::Result<()> {
    if args.role == Role::Join && args.output == CreateOutput::Kubeconfig {
        bail!(
            "--output kubeconfig: tokens with the role join are for `svcnet agent --token-file`, not for \
             kubectl"
        );
    }

    let role = args
        .role
        .to_possible_value()
        .map(|value| value.get_name().to_string());
    let ttl = args.ttl.unwrap_or(DEFAULT_TTL);
    let body = json!({
        "role": role,
        "node": args.node,
        "user": args.user,
        "ttlSeconds": ttl.as_secs(),
        "description": args.description,
    });

    let created = request(&args.api, Method::POST, PATH, &body).await?;
    let CreatedToken { token } =
        CreatedToken::deserialize(&created).context("the server's response contains no token")?;

    let mut out = terminal::stdout();
    match args.output {
        CreateOutput::Token => writeln!(out, "{token}")?,
        CreateOutput::Json => writeln!(out, "{created:#}")?,
        CreateOutput::Kubeconfig => write!(out, "{}", kubeconfig(&args.api.kubeconfig, &token)?)?,
    }

    if args.role == Role::Join {
        // The token exists and has been printed, so the command must not fail any more.
        match join_command(&args, &token).await {
            Ok(Some(command)) => {
                eprintln!("\nTo join a host, run this on it as root. You can append flags:\n{command}")
            }
            Ok(None) => {}
            Err(error) => eprintln!("svcnet: cannot show the command that joins a host: {error:#}"),
        }
    }
    Ok(())
}

async fn join_command(args: &CreateArgs, token: &str) -> anyhow::Result<Option<String>> {
    let server = Server::with_kubeconfig(&args.api.kubeconfig).await?;
    server.join_command(token, args.node()).await
}

impl CreateArgs {
    fn node(&self) -> Option<&str> {
        if self.node.is_empty() {
            None
        } else {
            Some(&self.node)
        }
    }
}

/// Prints the token that all servers share, and the command that installs an additional one.
async fn show_server_token(args: CreateArgs) -> anyhow::Result<()> {
    for (flag, is_given) in [
        ("--ttl", args.ttl.is_some()),
        ("--user", !args.user.is_empty()),
        ("--description", !args.description.is_empty()),
        ("--output kubeconfig", args.output == CreateOutput::Kubeconfig),
    ] {
        ensure!(
            !is_given,
            "{flag} does not apply to the role server: all servers share one token, which is valid until \
             `svcnet token revoke server`"
        );
    }
    if let Some(node) = args.node()
        && let Some(problem) = names::dns_subdomain(node).first()
    {
        bail!("--node: {node:?}: {problem}");
    }

    let server = Server::with_kubeconfig(&args.api.kubeconfig).await?;
    let offer = server.server_offer().await?;
    let token = server.server_token().await?;

    // The other servers learn of a rotation only when they start.
    let is_outdated = Server::with_token(offer.url(), &token)
        .await?
        .rejects_token()
        .await;
    ensure!(
        !is_outdated,
        "the server at {} has an outdated token: restart svcnet there, which then obtains the current one",
        offer.url()
    );

    let mut out = terminal::stdout();
    if args.output == CreateOutput::Json {
        writeln!(
            out,
            "{:#}",
            json!({"id": "server", "role": "server", "token": token})
        )?;
    } else {
        writeln!(out, "{token}")?;
    }

    eprintln!(
        "\nThis token controls the cluster, and does not expire: keep it secret. `svcnet token revoke \
         server` replaces it."
    );
    if !offer.files().is_empty() {
        eprintln!(
            "First copy these files to the new host: {}",
            offer.files().join(" ")
        );
    }
    eprintln!(
        "To add a server, run this on its host as root. You can append flags:\n{}",
        offer.join_command(&token, args.node())
    );
    Ok(())
}

async fn list(args: ListArgs) -> anyhow::Result<()> {
    let response = request(&args.api, Method::GET, PATH, &Value::Null).await?;
    let mut out = terminal::stdout();
    if args.output == ListOutput::Json {
        writeln!(out, "{response:#}")?;
        return Ok(());
    }

    let tokens: TokenList = serde_json::from_value(response).context("parse the server's answer")?;

    let mut rows = vec![["ID", "ROLE", "USER", "NODE", "EXPIRES", "DESCRIPTION"].map(str::to_string)];
    for token in tokens.items {
        rows.push([
            token.id,
            token.role,
            token.user,
            token.node.unwrap_or_else(|| "-".to_string()),
            token.expires.unwrap_or_else(|| "never".to_string()),
            token.description,
        ]);
    }
    write!(out, "{}", table(&rows))?;
    Ok(())
}

async fn revoke(args: RevokeArgs) -> anyhow::Result<()> {
    if let Some(node) = &args.node {
        if let Some(problem) = names::dns_subdomain(node).first() {
            bail!("--node: {node:?}: {problem}");
        }

        delete(&args.api, &format!("nodes/{node}")).await?;
        println!("node/{node} revoked, with its certificates and tokens");
        println!(
            "its tunnel to the other nodes stays open, and it can reach pods, until you delete the Node: \
             kubectl delete node {node}"
        );
        println!("to admit it again: svcnet token create --role join --node {node}");

        let client = connect::client(&args.api.kubeconfig).await?;
        if joined_with_server_token(&client).await.contains(node) {
            println!(
                "it joined with the server's own token, which admits any node: replace that with `svcnet \
                 token revoke server`"
            );
        }
    }

    if let Some(user) = &args.user {
        let path = format!("users/{}", utf8_percent_encode(user, NON_ALPHANUMERIC));
        delete(&args.api, &path).await?;
        println!("user/{user} revoked, with its certificates and tokens");
        if user == "svcnet-admin" {
            println!(
                "the server writes a new administrator's kubeconfig to {DEFAULT_KUBECONFIG}, or to its \
                    --kubeconfig-out"
            );
        }
    }

    for id in &args.ids {
        // The id becomes part of a URL.
        if !id.bytes().all(|b| b.is_ascii_alphanumeric()) {
            bail!("{id:?} is not a token id; `svcnet token list` shows them");
        }

        delete(&args.api, id).await?;
        println!("token/{id} revoked");
        if id == "server" {
            println!("the new one is in DATA-DIR/token of the server");
        }
    }
    Ok(())
}

async fn delete(api: &ApiArgs, path: &str) -> anyhow::Result<Value> {
    request(api, Method::DELETE, &format!("{PATH}/{path}"), &Value::Null).await
}

async fn request(api: &ApiArgs, method: Method, path: &str, body: &Value) -> anyhow::Result<Value> {
    let client = connect::client(&api.kubeconfig).await?;
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };

    let request = Request::builder()
        .method(method)
        .uri(path)
        .header("content-type", "application/json")
        .body(body.into_bytes())?;

    client.request(request).await.map_err(|error| match error {
        kube::Error::Api(status) => anyhow!("the server refused: {}", status.message),
        error => match svcnet_runtime::refused_certificate(&error) {
            Some(reason) => anyhow!(reason),
            None => anyhow!(error).context("query the API server"),
        },
    })
}

/// A kubeconfig for the same cluster that uses the token.
fn kubeconfig(path: &Path, token: &str) -> anyhow::Result<String> {
    let config = kubeconfig::read(path).with_context(|| format!("read {}", path.display()))?;
    let (server, authority) = current_server(&config)
        .with_context(|| format!("{} contains no server with a CA certificate", path.display()))?;

    Ok(format!(
        "apiVersion: v1\nkind: Config\ncurrent-context: svcnet\n\
         clusters:\n- name: svcnet\n  cluster:\n    server: {server}\n    \
         certificate-authority-data: {authority}\n\
         contexts:\n- name: svcnet\n  context:\n    cluster: svcnet\n    user: svcnet\n\
         users:\n- name: svcnet\n  user:\n    token: {token}\n"
    ))
}

/// The URL and the CA certificate of the current context's cluster.
fn current_server(config: &Kubeconfig) -> Option<(&str, &str)> {
    let current = config.current_context.as_ref()?;
    let context = config.contexts.iter().find(|context| context.name == *current)?;
    let name = &context.context.as_ref()?.cluster;

    let cluster = config
        .clusters
        .iter()
        .find(|cluster| cluster.name == *name)?
        .cluster
        .as_ref()?;
    Some((
        cluster.server.as_deref()?,
        cluster.certificate_authority_data.as_deref()?,
    ))
}
