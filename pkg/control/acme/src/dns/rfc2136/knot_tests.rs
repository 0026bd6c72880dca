//! Signed updates against Knot DNS, on loopback.

use std::fs;
use std::net::TcpListener;
use std::process::{Child, Command};

use tempfile::TempDir;

use super::*;

const SECRET: &str = "MDEyMzQ1Njc4OWFiY2RlZg==";
/// Names and algorithms. A name within the zone is compressed in messages.
const KEYS: [(&str, &str); 4] = [
    ("old_key", "hmac-sha1"),
    ("acme", "hmac-sha256"),
    ("key.a.test", "hmac-sha384"),
    ("a.test", "hmac-sha512"),
];

struct Knot {
    process: Child,
    port: u16,
    directory: TempDir,
}

impl Knot {
    fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().display();
        let port = TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap()
            .port();
        let names = KEYS.map(|(name, _)| name).join(", ");
        let keys = KEYS
            .map(|(name, algorithm)| {
                format!("  - id: {name}\n    algorithm: {algorithm}\n    secret: {SECRET}")
            })
            .join("\n");

        let config = format!(
            "server:
  listen: 127.0.0.1@{port}
  rundir: {path}
log:
  - target: {path}/log
    any: info
database:
  storage: {path}
key:
{keys}
acl:
  - id: update
    key: [{names}]
    action: update
zone:
  - domain: a.test
    file: {path}/zone
    acl: update
"
        );
        fs::write(format!("{path}/config"), config).unwrap();
        fs::write(
            format!("{path}/zone"),
            "@ 60 SOA ns.test. root 1 60 60 60 60\n@ 60 NS ns.test.\n",
        )
        .unwrap();

        let process = Command::new("setpriv")
            .args([
                "--pdeathsig",
                "KILL",
                "knotd",
                "--config",
                &format!("{path}/config"),
            ])
            .spawn()
            .unwrap();
        let knot = Self {
            process,
            port,
            directory,
        };
        svcnet_poll::wait_until_with(
            || knot.log().contains("server started") && knot.log().contains("loaded, serial"),
            || format!("knotd serves its zone: {}", knot.log()),
        );
        knot
    }

    fn log(&self) -> String {
        fs::read_to_string(self.directory.path().join("log")).unwrap_or_default()
    }

    fn provider(&self, name: &str, algorithm: &str, key: &str) -> Rfc2136 {
        let mut secret = Secret::opaque("dns");
        secret.set_data("server", format!("127.0.0.1:{}", self.port).as_bytes());
        secret.set_data("tsig-key-name", name.as_bytes());
        secret.set_data("tsig-algorithm", algorithm.as_bytes());
        secret.set_data("tsig-secret", key.as_bytes());
        Rfc2136::parse(&secret).unwrap()
    }
}

impl Drop for Knot {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn query() -> Message {
    question(&parse_name(&Record::example().name).unwrap(), RecordType::TXT)
}

#[tokio::test]
async fn every_algorithm_creates_and_removes_a_record() {
    let knot = Knot::start();
    for (name, algorithm) in KEYS {
        let provider = knot.provider(name, algorithm, SECRET);
        provider.create(&Record::example()).await.unwrap();
        assert_eq!(provider.exchange(&query()).await.unwrap().answers.len(), 1);

        provider.remove(&Record::example()).await.unwrap();
        assert_eq!(provider.exchange(&query()).await.unwrap().answers, []);
    }
}

#[tokio::test]
async fn a_rejection_names_its_cause() {
    let knot = Knot::start();
    for (name, algorithm, secret, reason) in [
        ("acme", "hmac-sha256", "YWJj", "BADSIG"),
        ("acme", "hmac-sha512", SECRET, "BADKEY"),
        ("other", "hmac-sha256", SECRET, "BADKEY"),
    ] {
        let provider = knot.provider(name, algorithm, secret);
        let error = provider.create(&Record::example()).await.unwrap_err();
        assert_eq!(error.cause, Cause::DnsRefused);
        assert!(error.reason.contains(reason), "{}", error.reason);
    }

    let key = knot.provider("acme", "hmac-sha256", SECRET).key;
    let past = now().unsigned_abs() - 3600;
    let request = key.sign(query(), past).unwrap();
    let response = over_tcp("127.0.0.1", knot.port, &request.bytes).await.unwrap();
    let (_, verdict) = key.verify(&request, &response, past).unwrap();
    assert!(
        matches!(verdict, Verdict::Rejected(reason) if reason.contains("BADTIME")),
        "{verdict:?}"
    );
}
