//! The kubelet's paths and parameters (Kubernetes, pkg/kubelet/server/server.go).

use http::StatusCode;
use jiff::{SignedDuration, Timestamp};

use super::command::Command;
use crate::container::{ContainerRef, Io, LogOptions};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Request {
    Health,
    Pods,
    Summary,
    Logs(ContainerRef, LogOptions),
    Session(Session),
}

/// The purpose of the connection after the upgrade.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Session {
    Command {
        container: ContainerRef,
        command: Command,
        io: Io,
    },
    PortForward {
        namespace: String,
        pod: String,
    },
}

/// An error response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ErrorResponse {
    pub(super) status: StatusCode,
    pub(super) message: String,
}

impl ErrorResponse {
    pub(super) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self {
            status,
            message: message.into(),
        }
    }

    pub(super) fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }
}

impl Request {
    pub(super) fn parse(path: &str, query: &str, now: Timestamp) -> Result<Self, ErrorResponse> {
        let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
        let query = Query::parse(query);

        match parts[..] {
            ["healthz"] => Ok(Self::Health),
            ["pods"] => Ok(Self::Pods),
            ["stats", "summary"] => Ok(Self::Summary),
            ["containerLogs", namespace, pod, name] => {
                let options = query.log_options(now)?;
                Ok(Self::Logs(container_ref(namespace, pod, None, name), options))
            }
            ["exec", namespace, pod, name] => {
                query.command(query.exec(), container_ref(namespace, pod, None, name))
            }
            ["exec", namespace, pod, uid, name] => {
                query.command(query.exec(), container_ref(namespace, pod, Some(uid), name))
            }
            ["attach", namespace, pod, name] => {
                query.command(Command::Attach, container_ref(namespace, pod, None, name))
            }
            ["attach", namespace, pod, uid, name] => {
                query.command(Command::Attach, container_ref(namespace, pod, Some(uid), name))
            }
            ["portForward", namespace, pod] | ["portForward", namespace, pod, _] => {
                Ok(Self::Session(Session::PortForward {
                    namespace: namespace.to_string(),
                    pod: pod.to_string(),
                }))
            }
            _ => Err(ErrorResponse::new(StatusCode::NOT_FOUND, "404 page not found")),
        }
    }

    /// The verb to authorize. A WebSocket upgrade is a GET request, but the session is not read-only.
    pub(super) fn verb(&self) -> &'static str {
        match self {
            Self::Health | Self::Pods | Self::Summary | Self::Logs(..) => "get",
            Self::Session(_) => "create",
        }
    }
}

fn container_ref(namespace: &str, pod: &str, uid: Option<&str>, container: &str) -> ContainerRef {
    ContainerRef {
        namespace: namespace.to_string(),
        pod: pod.to_string(),
        uid: uid.map(str::to_string),
        container: container.to_string(),
    }
}

pub(super) fn log_options(query: &str, now: Timestamp) -> Result<LogOptions, ErrorResponse> {
    Query::parse(query).log_options(now)
}

struct Query(Vec<(String, String)>);

impl Query {
    fn parse(query: &str) -> Self {
        Self(form_urlencoded::parse(query.as_bytes()).into_owned().collect())
    }

    fn all(&self, name: &str) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .filter(move |(key, _)| key == name)
            .map(|(_, value)| value.as_str())
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.all(name).next().filter(|value| !value.is_empty())
    }

    fn is_set(&self, name: &str) -> bool {
        matches!(self.get(name), Some("1" | "true"))
    }

    fn number(&self, name: &str) -> Result<Option<u64>, ErrorResponse> {
        self.get(name)
            .map(str::parse)
            .transpose()
            .map_err(|_| ErrorResponse::bad_request(format!("{name} must be a number")))
    }

    fn exec(&self) -> Command {
        Command::Exec(self.all("command").map(str::to_string).collect())
    }

    fn command(&self, command: Command, container: ContainerRef) -> Result<Request, ErrorResponse> {
        let terminal = self.is_set("tty");
        let io = Io {
            stdin: self.is_set("input"),
            stdout: self.is_set("output"),
            // A terminal has one output.
            stderr: self.is_set("error") && !terminal,
            terminal,
        };

        if !(io.stdin || io.stdout || io.stderr) {
            return Err(ErrorResponse::bad_request(
                "you must specify at least 1 of stdin, stdout, stderr",
            ));
        }

        if command == Command::Exec(Vec::new()) {
            return Err(ErrorResponse::bad_request("you must specify a command"));
        }

        Ok(Request::Session(Session::Command {
            container,
            command,
            io,
        }))
    }

    fn log_options(&self, now: Timestamp) -> Result<LogOptions, ErrorResponse> {
        let time = self
            .get("sinceTime")
            .map(str::parse::<Timestamp>)
            .transpose()
            .map_err(|_| ErrorResponse::bad_request("sinceTime must be an RFC 3339 timestamp"))?;
        let ago = self.number("sinceSeconds")?.map(|seconds| {
            let ago = SignedDuration::from_secs(i64::try_from(seconds).unwrap_or(i64::MAX));
            now.checked_sub(ago).unwrap_or(Timestamp::MIN)
        });

        Ok(LogOptions {
            follow: self.is_set("follow"),
            previous: self.is_set("previous"),
            timestamps: self.is_set("timestamps"),
            since: time.max(ago),
            tail_lines: self.number("tailLines")?,
            limit_bytes: self.number("limitBytes")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(url: &str) -> Result<Request, ErrorResponse> {
        let (path, query) = url.split_once('?').unwrap_or((url, ""));
        let now = "2026-01-01T00:01:00Z".parse().unwrap();
        Request::parse(path, query, now)
    }

    fn container(uid: Option<&str>) -> ContainerRef {
        ContainerRef {
            namespace: "d".to_string(),
            pod: "web".to_string(),
            uid: uid.map(str::to_string),
            container: "c".to_string(),
        }
    }

    fn exec_on_terminal(uid: Option<&str>) -> Request {
        Request::Session(Session::Command {
            container: container(uid),
            command: Command::Exec(["sh", "-c", "echo \"a b\" &"].map(str::to_string).into()),
            io: Io {
                stdin: true,
                stdout: true,
                stderr: false,
                terminal: true,
            },
        })
    }

    #[test]
    fn commands_are_those_of_the_api_server() {
        let query = "input=1&output=1&error=1&tty=1&command=sh&command=-c&command=echo+%22a+b%22+%26";
        assert_eq!(
            parse(&format!("/exec/d/web/c?{query}")),
            Ok(exec_on_terminal(None))
        );
        assert_eq!(
            parse(&format!("/exec/d/web/u-1/c?{query}")),
            Ok(exec_on_terminal(Some("u-1")))
        );

        assert_eq!(
            parse("/exec/d/web/c?output=1").unwrap_err().status,
            StatusCode::BAD_REQUEST
        );
        assert_eq!(
            parse("/exec/d/web/c?command=sh").unwrap_err().status,
            StatusCode::BAD_REQUEST
        );

        let attach = parse("/attach/d/web/c?error=1").unwrap();
        assert_eq!(attach.verb(), "create");
        assert!(matches!(
            attach,
            Request::Session(Session::Command {
                command: Command::Attach,
                ..
            })
        ));
    }

    #[test]
    fn other_paths_are_those_of_a_kubelet() {
        let forward = Request::Session(Session::PortForward {
            namespace: "d".to_string(),
            pod: "web".to_string(),
        });
        assert_eq!(parse("/portForward/d/web"), Ok(forward.clone()));
        assert_eq!(parse("/portForward/d/web/u-1?port=80"), Ok(forward));
        assert_eq!(parse("/healthz"), Ok(Request::Health));
        assert_eq!(parse("/pods/"), Ok(Request::Pods));
        assert_eq!(parse("/pods").unwrap().verb(), "get");

        for unknown in ["/", "/exec/d/web", "/containerLogs/d/web/u/c", "/run/d/web/c"] {
            assert_eq!(
                parse(unknown).unwrap_err().status,
                StatusCode::NOT_FOUND,
                "{unknown}"
            );
        }
    }

    fn parse_log_options(query: &str) -> Result<LogOptions, ErrorResponse> {
        match parse(&format!("/containerLogs/d/web/c?{query}")) {
            Ok(Request::Logs(target, options)) => {
                assert_eq!(target, container(None));
                Ok(options)
            }
            other => Err(other.unwrap_err()),
        }
    }

    #[test]
    fn logs_begin_at_the_later_of_two_times() {
        assert_eq!(parse_log_options(""), Ok(LogOptions::default()));

        let all = "follow=true&previous=true&timestamps=true&tailLines=0&limitBytes=10\
                   &sinceSeconds=60&sinceTime=2025-01-01T00%3A00%3A00Z";
        let expected = LogOptions {
            follow: true,
            previous: true,
            timestamps: true,
            since: Some("2026-01-01T00:00:00Z".parse().unwrap()),
            tail_lines: Some(0),
            limit_bytes: Some(10),
        };
        assert_eq!(parse_log_options(all), Ok(expected));

        assert_eq!(
            parse_log_options("tailLines=-1"),
            Err(ErrorResponse::bad_request("tailLines must be a number"))
        );
        assert!(
            parse_log_options("sinceTime=yesterday")
                .unwrap_err()
                .message
                .contains("RFC 3339")
        );
    }
}
