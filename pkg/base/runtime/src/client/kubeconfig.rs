//! Reads kubeconfigs in every form that kubectl accepts: saved by any editor, with base64 over several lines,
//! with empty fields, and with tokens and certificates in separate files.

use std::io;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kube::config::{AuthInfo, Cluster, Context, Kubeconfig, KubeconfigError};
use secrecy::{ExposeSecret as _, SecretString};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    File(#[from] io::Error),
    #[error(transparent)]
    Form(#[from] Box<KubeconfigError>),
    /// An unusual space character makes the YAML invalid.
    #[error("{0}")]
    Blank(String),
    #[error("it has no current-context: choose one of {0} (kubectl config use-context NAME)")]
    NoContext(String),
    #[error("it defines no cluster: the file is empty, or not a kubeconfig")]
    Empty,
    #[error("{field}: cannot read {path}")]
    Named {
        field: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{field} {why}")]
    Field { field: &'static str, why: &'static str },
}

/// Reads a kubeconfig and the certificates and keys of its current context, which are then in the `…-data`
/// fields. Other file names are made absolute.
pub fn read(path: &Path) -> Result<Kubeconfig, Error> {
    let text = svcnet_text::read(path)?;
    let dir = path.parent().unwrap_or(Path::new(""));
    parse(&text, dir)
}

fn parse(text: &str, dir: &Path) -> Result<Kubeconfig, Error> {
    let mut config =
        Kubeconfig::from_yaml(text).map_err(|error| match svcnet_text::unusual_space_hint(text) {
            Some(hint) => Error::Blank(hint),
            None => Box::new(error).into(),
        })?;
    if config.clusters.is_empty() && config.contexts.is_empty() {
        return Err(Error::Empty);
    }

    clear_if_blank(&mut config.current_context);
    for named in &mut config.clusters {
        if let Some(cluster) = &mut named.cluster {
            normalize_cluster(cluster, dir);
        }
    }
    for named in &mut config.auth_infos {
        if let Some(user) = &mut named.auth_info {
            normalize_user(user, dir);
        }
    }

    if config.current_context.is_none() {
        let names: Vec<&str> = config.contexts.iter().map(|named| named.name.as_str()).collect();
        return Err(Error::NoContext(names.join(", ")));
    }

    // Files of other contexts may be missing.
    if let Some(context) = current_context(&config).cloned() {
        load_credentials(&mut config, &context)?;
    }
    Ok(config)
}

/// Moves the certificates and the key of a context into the `…-data` fields.
fn load_credentials(config: &mut Kubeconfig, context: &Context) -> Result<(), Error> {
    let cluster = config
        .clusters
        .iter_mut()
        .find(|named| named.name == context.cluster)
        .and_then(|named| named.cluster.as_mut());
    if let Some(cluster) = cluster {
        let data = cluster.certificate_authority_data.take();
        let file = cluster.certificate_authority.take();
        cluster.certificate_authority_data = load_pem("certificate-authority", data, file)?;
    }

    let user = config
        .auth_infos
        .iter_mut()
        .find(|named| Some(&named.name) == context.user.as_ref())
        .and_then(|named| named.auth_info.as_mut());
    if let Some(user) = user {
        let certificate = user.client_certificate_data.take();
        user.client_certificate_data =
            load_pem("client-certificate", certificate, user.client_certificate.take())?;

        let key = user
            .client_key_data
            .take()
            .map(|key| key.expose_secret().to_string());
        user.client_key_data = load_pem("client-key", key, user.client_key.take())?.map(SecretString::from);

        if let Some(token) = &user.token {
            check_token("token", token.expose_secret())?;
        }
    }

    Ok(())
}

/// A token is sent in a header without encoding.
pub(crate) fn check_token(field: &'static str, token: &str) -> Result<(), Error> {
    let why = if token.contains(['\n', '\r']) {
        "contains a line break: write it on one line, without | or >"
    } else if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        "contains spaces or characters that are not allowed in tokens"
    } else {
        return Ok(());
    };
    Err(Error::Field { field, why })
}

pub(crate) fn current_user(config: &Kubeconfig) -> Option<&AuthInfo> {
    let name = current_context(config)?.user.as_ref()?;
    config
        .auth_infos
        .iter()
        .find(|named| named.name == *name)?
        .auth_info
        .as_ref()
}

pub(crate) fn current_cluster(config: &Kubeconfig) -> Option<&Cluster> {
    let name = &current_context(config)?.cluster;
    config
        .clusters
        .iter()
        .find(|named| named.name == *name)?
        .cluster
        .as_ref()
}

fn current_context(config: &Kubeconfig) -> Option<&Context> {
    let name = config.current_context.as_ref()?;
    config
        .contexts
        .iter()
        .find(|named| named.name == *name)?
        .context
        .as_ref()
}

/// The PEM text of the client certificate.
pub(crate) fn certificate_pem(user: &AuthInfo) -> Option<Vec<u8>> {
    STANDARD.decode(user.client_certificate_data.as_ref()?).ok()
}

fn clear_if_blank(field: &mut Option<String>) {
    field.take_if(|text| text.trim().is_empty());
}

fn normalize_file(field: &mut Option<String>, dir: &Path) {
    clear_if_blank(field);
    if let Some(file) = field
        && let Some(path) = dir.join(&*file).to_str()
    {
        *file = path.to_string();
    }
}

fn normalize_cluster(cluster: &mut Cluster, dir: &Path) {
    normalize_file(&mut cluster.certificate_authority, dir);
    clear_if_blank(&mut cluster.certificate_authority_data);
    clear_if_blank(&mut cluster.tls_server_name);
    clear_if_blank(&mut cluster.proxy_url);
    cluster.server = cluster.server.take().map(|server| server.trim().to_string());
}

fn normalize_user(user: &mut AuthInfo, dir: &Path) {
    normalize_file(&mut user.client_certificate, dir);
    normalize_file(&mut user.client_key, dir);
    normalize_file(&mut user.token_file, dir);

    clear_if_blank(&mut user.client_certificate_data);
    clear_if_blank(&mut user.username);
    for secret in [&mut user.client_key_data, &mut user.token, &mut user.password] {
        secret.take_if(|secret| secret.expose_secret().trim().is_empty());
    }

    // Only a command with a slash is a path (client-go: GetAuthInfoFileReferences).
    if let Some(command) = user.exec.as_mut().and_then(|exec| exec.command.as_mut())
        && command.contains('/')
        && let Some(path) = dir.join(&*command).to_str()
    {
        *command = path.to_string();
    }
}

/// Returns PEM as base64 on one line. The field with the data has precedence over the one with the file.
fn load_pem(
    field: &'static str,
    data: Option<String>,
    file: Option<String>,
) -> Result<Option<String>, Error> {
    let bytes = match (data, file) {
        (Some(data), _) => {
            let compact: String = data.split_ascii_whitespace().collect();
            let why = "(-data) is not base64";
            STANDARD
                .decode(compact)
                .map_err(|_| Error::Field { field, why })?
        }
        (None, Some(file)) => {
            let path = PathBuf::from(file);
            std::fs::read(&path).map_err(|source| Error::Named { field, path, source })?
        }
        (None, None) => return Ok(None),
    };

    // Some editors save certificates as UTF-16.
    match svcnet_text::decode(&bytes) {
        Ok(text) if text.contains("-----BEGIN ") => Ok(Some(STANDARD.encode(text))),
        _ => Err(Error::Field {
            field,
            why: "contains no PEM data, which begins with -----BEGIN",
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEM: &str = "-----BEGIN CERTIFICATE-----\nYWJj\n-----END CERTIFICATE-----\n";

    fn config(cluster: &str, user: &str) -> Result<Kubeconfig, Error> {
        let dir = Path::new("/nonexistent");
        let text = format!(
            "apiVersion: v1\nkind: Config\ncurrent-context: c\n\
             contexts: [{{name: c, context: {{cluster: c, user: u}}}}]\nclusters:\n\
             - name: other\n  cluster: {{server: a, certificate-authority: missing}}\n\
             - name: c\n  cluster:\n    server: https://127.0.0.1:9\n{cluster}\nusers:\n\
             - name: u\n  user:\n    username: ''\n{user}\n"
        );
        parse(&text, dir)
    }

    fn config_error(cluster: &str, user: &str) -> String {
        config(cluster, user).unwrap_err().to_string()
    }

    fn parse_error(text: &str) -> String {
        parse(text, Path::new("")).unwrap_err().to_string()
    }

    #[test]
    fn base64_may_span_lines_and_empty_fields_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("ca.crt");
        std::fs::write(&file, format!("\u{feff}{PEM}")).unwrap();
        let encoded = STANDARD.encode(PEM);
        let (first, second) = encoded.split_at(20);

        for cluster in [
            format!("    certificate-authority-data: {encoded}"),
            format!("    certificate-authority-data: |\n      {first}\n      {second}"),
            format!(
                "    certificate-authority-data: ''\n    certificate-authority: {}",
                file.display()
            ),
        ] {
            let read = config(&cluster, "    token: ''").unwrap();
            let loaded = read.clusters[1].cluster.as_ref().unwrap();
            assert_eq!(
                loaded.certificate_authority_data.as_ref(),
                Some(&encoded),
                "{cluster}"
            );
            assert_eq!(loaded.certificate_authority, None);

            let user = read.auth_infos[0].auth_info.as_ref().unwrap();
            assert!(user.token.is_none());
            assert!(user.username.is_none());
        }
    }

    #[test]
    fn errors_name_the_field() {
        assert_eq!(
            config_error("", "    token: |\n      abc"),
            "token contains a line break: write it on one line, without | or >"
        );
        assert_eq!(
            config_error("    certificate-authority-data: '*'", ""),
            "certificate-authority (-data) is not base64"
        );
        assert_eq!(
            config_error("    certificate-authority: ca.crt", ""),
            "certificate-authority: cannot read /nonexistent/ca.crt"
        );
        assert_eq!(
            config_error("", "    client-key-data: YWJj"),
            "client-key contains no PEM data, which begins with -----BEGIN"
        );

        assert!(parse_error("\n").starts_with("it defines no cluster"));
        assert!(
            parse_error("kind:\u{a0}Config\nusers: []\n")
                .starts_with("line 1 contains an unusual space character")
        );
        assert_eq!(
            parse_error("current-context: ''\ncontexts: [{name: a}, {name: b}]\n"),
            "it has no current-context: choose one of a, b (kubectl config use-context NAME)"
        );
    }
}
