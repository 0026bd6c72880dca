//! The variables, and the file in which the installer saves them.
//!
//! svcnet reads the file itself. It thus works with any service manager or none, and for commands too, and no
//! unit contains a password.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::{env, fmt, io};

use anyhow::{Context as _, anyhow, bail, ensure};
use svcnet_sync::Mutex;

use super::{NoProxy, OpenError, Proxy, cluster_addresses};

pub const SETTINGS_FILE: &str = "/etc/svcnet/proxy.env";

/// These would refer to the proxy's own host.
const LOOPBACK: &str = "localhost,127.0.0.0/8,::1";
/// Variables that accompany the others in files such as /etc/environment, and that Go ignores too.
const IGNORED: [&str; 3] = ["ALL_PROXY", "FTP_PROXY", "RSYNC_PROXY"];

/// The last valid content of the file that this process has read.
static LAST_VALID: Mutex<Option<Settings>> = Mutex::new(None);
static FALLBACK_FILE: OnceLock<PathBuf> = OnceLock::new();

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Variable {
    HttpsProxy,
    HttpProxy,
    NoProxy,
    CertFile,
    CertDir,
}

/// The variables that have a value.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Settings(BTreeMap<Variable, String>);

impl Variable {
    pub const ALL: [Self; 5] = [
        Self::HttpsProxy,
        Self::HttpProxy,
        Self::NoProxy,
        Self::CertFile,
        Self::CertDir,
    ];

    pub fn name(self) -> &'static str {
        self.spellings()[0]
    }

    /// The names in the environment, by precedence.
    fn spellings(self) -> &'static [&'static str] {
        match self {
            Self::HttpsProxy => &["HTTPS_PROXY", "https_proxy"],
            Self::HttpProxy => &["HTTP_PROXY", "http_proxy"],
            Self::NoProxy => &["NO_PROXY", "no_proxy"],
            Self::CertFile => &["SSL_CERT_FILE"],
            Self::CertDir => &["SSL_CERT_DIR"],
        }
    }

    fn is_proxy(self) -> bool {
        matches!(self, Self::HttpsProxy | Self::HttpProxy)
    }

    fn parse_proxy(self, value: &str) -> Result<Proxy, OpenError> {
        Proxy::parse(value).ok_or_else(|| {
            OpenError::Permanent(format!(
                "{} must have the form http://[USER:PASSWORD@]HOST:PORT",
                self.name()
            ))
        })
    }
}

impl Settings {
    /// The file's settings, overridden by the environment. After a bad edit, the last valid ones stay in
    /// effect.
    pub fn current() -> anyhow::Result<Self> {
        let saved = match Self::saved() {
            Ok(saved) => LAST_VALID.lock().insert(saved).clone(),
            Err(error) => LAST_VALID.lock().clone().or_else(Self::fallback).ok_or(error)?,
        };
        Ok(saved.with_environment())
    }

    /// Sets the copy of the last valid settings, for a process that starts after a bad edit.
    pub fn set_fallback_file(path: PathBuf) {
        _ = FALLBACK_FILE.set(path);
    }

    /// Without a copy, the host had no settings before.
    fn fallback() -> Option<Self> {
        match svcnet_text::read(FALLBACK_FILE.get()?) {
            Ok(text) => Self::parse(&text).ok(),
            Err(error) => (error.kind() == io::ErrorKind::NotFound).then(Self::default),
        }
    }

    /// Reads [`SETTINGS_FILE`]. It does not apply to users who may not read it.
    pub fn saved() -> anyhow::Result<Self> {
        use io::ErrorKind::{NotADirectory, NotFound, PermissionDenied};

        match svcnet_text::read(Path::new(SETTINGS_FILE)) {
            Ok(text) => Self::parse(&text).map_err(|error| anyhow!("{SETTINGS_FILE}: {error:#}")),
            Err(error) if matches!(error.kind(), NotFound | NotADirectory | PermissionDenied) => {
                Ok(Self::default())
            }
            Err(error) => bail!("{SETTINGS_FILE}: {error}"),
        }
    }

    /// Parses lines of the form `[export] NAME=VALUE`, with optional quotes and comments.
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        let mut settings = Self::default();
        for (index, line) in text.lines().map(str::trim).enumerate() {
            if !line.is_empty() && !line.starts_with('#') {
                settings
                    .parse_line(line)
                    .with_context(|| format!("line {}", index + 1))?;
            }
        }
        Ok(settings)
    }

    fn parse_line(&mut self, line: &str) -> anyhow::Result<()> {
        let assignment = line.strip_prefix("export").unwrap_or(line);
        let (name, value) = assignment.split_once('=').context("expected NAME=VALUE")?;
        let name = name.trim().to_ascii_uppercase();

        match Variable::ALL.into_iter().find(|variable| variable.name() == name) {
            Some(variable) => self.set(variable, unquote(value.trim())?),
            None if IGNORED.contains(&name.as_str()) => Ok(()),
            None => bail!(
                "the name must be one of {}",
                Variable::ALL.map(Variable::name).join(", ")
            ),
        }
    }

    /// The content of the file, including passwords.
    pub fn render(&self) -> String {
        let mut text = "# The proxy and the trusted CAs of svcnet and its containerd.\n".to_string();
        for (variable, value) in &self.0 {
            text += &format!("{}='{value}'\n", variable.name());
        }
        text
    }

    pub fn get(&self, variable: Variable) -> Option<&str> {
        self.0.get(&variable).map(String::as_str)
    }

    /// Sets a value if it is valid and can be saved. An empty one removes the variable.
    pub fn set(&mut self, variable: Variable, value: &str) -> anyhow::Result<()> {
        let name = variable.name();
        let value = match variable {
            _ if value.is_empty() => {
                self.0.remove(&variable);
                return Ok(());
            }
            Variable::HttpsProxy | Variable::HttpProxy => variable.parse_proxy(value)?.url(),
            Variable::NoProxy => value.replace(char::is_whitespace, " "),
            Variable::CertFile | Variable::CertDir => {
                ensure!(value.starts_with('/'), "{name} must be an absolute path");
                value.to_string()
            }
        };

        ensure!(
            !value.contains(|c: char| c.is_control() || "'\"$\u{2018}\u{2019}\u{201c}\u{201d}".contains(c)),
            "{name} must not contain quotes, control characters or $"
        );
        self.0.insert(variable, value);
        Ok(())
    }

    /// Lets each variable of this process replace the setting. An empty variable removes it.
    #[must_use]
    pub fn with_environment(self) -> Self {
        self.with_variables(&|name| env::var(name).ok())
    }

    /// An invalid proxy is kept, and fails only the requests that need it.
    fn with_variables(mut self, lookup: &dyn Fn(&str) -> Option<String>) -> Self {
        for variable in Variable::ALL {
            let values: Vec<String> = variable
                .spellings()
                .iter()
                .filter_map(|name| lookup(name))
                .collect();
            match values
                .iter()
                .map(|value| value.trim())
                .find(|value| !value.is_empty())
            {
                Some(value) if self.set(variable, value).is_err() => {
                    _ = self.0.insert(variable, value.to_string())
                }
                None if !values.is_empty() => _ = self.0.remove(&variable),
                _ => {}
            }
        }
        self
    }

    pub fn has_proxy(&self) -> bool {
        self.0.keys().any(|variable| variable.is_proxy())
    }

    /// The proxy in `variable`, unless the destination is exempt.
    pub fn proxy_for(&self, variable: Variable, host: &str, port: u16) -> Result<Option<Proxy>, OpenError> {
        match self.get(variable) {
            Some(value) if !self.exemptions(cluster_addresses()).contains(host, port) => {
                variable.parse_proxy(value).map(Some)
            }
            _ => Ok(None),
        }
    }

    /// The destinations that are reached directly: those of the cluster, loopback, and `NO_PROXY`.
    pub fn exemptions(&self, mut cluster: NoProxy) -> NoProxy {
        cluster.add_list(LOOPBACK);
        cluster.add_list(self.get(Variable::NoProxy).unwrap_or_default());
        cluster
    }

    /// Passes the settings to another program, with `exemptions` as its `NO_PROXY`.
    pub fn pass_to(&self, command: &mut Command, exemptions: &NoProxy) {
        let mut values = self.0.clone();
        if self.has_proxy() {
            values.insert(Variable::NoProxy, exemptions.to_string());
        }
        for (variable, value) in &values {
            command.envs(variable.spellings().iter().map(|name| (name, value)));
        }
    }
}

/// Removes the quotes around a value, and a comment after it.
fn unquote(value: &str) -> anyhow::Result<&str> {
    let Some(quote) = value.chars().next().filter(|first| ['"', '\''].contains(first)) else {
        let comment = value
            .match_indices('#')
            .map(|(index, _)| &value[..index])
            .find(|before| before.is_empty() || before.ends_with(char::is_whitespace));
        return Ok(comment.unwrap_or(value).trim());
    };

    let (inner, rest) = value[1..]
        .split_once(quote)
        .context("the closing quote is missing")?;
    ensure!(
        rest.is_empty() || rest.trim_start().starts_with('#'),
        "there is text after the closing quote"
    );
    Ok(inner.trim())
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_may_be_written_as_for_a_shell() {
        for text in [
            "HTTPS_PROXY=http://me:a#b@proxy.test:3128",
            "# office\n\n export https_proxy = \"me:a#b@proxy.test:3128/\" # new\nftp_proxy=x\n",
            "HTTPS_PROXY=old.test\nHTTPS_PROXY=me:a%23b@proxy.test:3128\t# new\nNO_PROXY= # none",
        ] {
            let settings = Settings::parse(text).unwrap();
            assert!(
                settings
                    .render()
                    .ends_with(".\nHTTPS_PROXY='http://me:a%23b@proxy.test:3128'\n"),
                "{text}"
            );
            assert_eq!(Settings::parse(&settings.render()).unwrap(), settings);
        }
    }

    #[test]
    fn errors_have_the_line_and_never_the_password() {
        for (line, expected) in [
            ("HTTPS_PROXY: me:secret@proxy.test", "expected NAME=VALUE"),
            ("me:secret=@proxy.test", "the name must be one of"),
            ("HTTPS_PROXY='me:secret@proxy.test", "the closing quote"),
            (
                "HTTPS_PROXY=ftp://me:secret@proxy.test",
                "HTTPS_PROXY must have the form",
            ),
            ("NO_PROXY=$NO_PROXY,a.test", "NO_PROXY must not contain"),
            ("SSL_CERT_FILE=ca.pem", "SSL_CERT_FILE must be an absolute path"),
        ] {
            let error = format!("{:#}", Settings::parse(&format!("\n{line}")).unwrap_err());
            assert!(error.starts_with(&format!("line 2: {expected}")), "{error}");
            assert!(!error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn the_environment_replaces_and_removes_single_variables() {
        let saved = Settings::parse("HTTPS_PROXY=old.test\nHTTP_PROXY=old.test\nNO_PROXY=lan").unwrap();
        let settings = saved.with_variables(&|name| match name {
            "HTTPS_PROXY" | "HTTP_PROXY" => Some(String::new()),
            "https_proxy" => Some("new.test".to_string()),
            _ => None,
        });
        assert_eq!(
            settings,
            Settings::parse("HTTPS_PROXY=new.test\nNO_PROXY=lan").unwrap()
        );
    }

    #[test]
    fn loopback_and_the_cluster_are_exempt() {
        super::super::exempt_cluster(|| {
            let mut list = NoProxy::default();
            list.add_list("10.96.0.0/12");
            list
        });
        let settings = Settings::parse("HTTPS_PROXY=me:secret@proxy.test\nNO_PROXY=lan").unwrap();
        let proxy = |variable, host| settings.proxy_for(variable, host, 443).unwrap();

        for host in ["localhost", "127.0.0.2", "::1", "10.96.0.1", "nas.lan"] {
            assert!(proxy(Variable::HttpsProxy, host).is_none(), "{host}");
        }
        assert!(proxy(Variable::HttpProxy, "dl.example").is_none());
        assert_eq!(
            format!("{:?}", proxy(Variable::HttpsProxy, "dl.example")),
            "Some(Proxy(proxy.test:80))"
        );
    }
}
