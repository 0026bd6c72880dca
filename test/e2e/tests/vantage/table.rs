//! Tables of expected outcomes, and how they are checked.
//!
//! A line is `FROM … | TARGET | OUTCOME`. It applies to each vantage in the first column, in both families
//! and all proxy modes unless a last column restricts it: `| v4`, `| ipvs`, `| v6 not ipvs`. The outcome is
//! `refused` (at once), `dropped` (silence), or the pods that answer: `web2 kept, web3 by n1` means that
//! connections are balanced over both, that web2 sees the client's own address and web3 one of node n1's (`by
//! n1 n2`: of either node's). With `any:` in front, one of the pods suffices. An answer from any other pod is
//! always an error.
//!
//! The target is the Service's ClusterIP (`vip`), its LoadBalancer address (`lb`), its external IP (`ext`),
//! or its node port on a node (`n1`) or on loopback (`lo`). `:81` selects another port, and `@n1` the node
//! through which the client sends.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use svcnet_netlink::netns::NetNs;

use crate::vantage::probe::{self, Destination, Outcome, Transport};
use crate::vantage::stage::{Family, Fixture, Mode, Service};

/// How long a change may take to be programmed on every node.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Requests after which the absence of a wrong answer counts.
const REQUESTS_MIN: usize = 12;
/// Requests within which every endpoint must have answered. With two endpoints, the chance to miss one is
/// 2^-99.
const REQUESTS_MAX: usize = 100;

/// Datagrams of which one must be refused: the kernel sends a host only about one ICMP error per second.
const REFUSAL_ATTEMPTS: usize = 10;

#[derive(Debug, Clone)]
pub(crate) enum Expected {
    /// The pods that answer, and the source addresses that each may see.
    Answers {
        sources_by_pod: BTreeMap<String, Vec<IpAddr>>,
        all: bool,
    },
    Refused,
    Dropped,
}

/// One row for one family and vantage.
struct Case {
    name: String,
    netns: NetNs,
    transport: Transport,
    to: Destination,
    expected: Expected,
}

impl Fixture {
    /// Checks a table over TCP.
    #[track_caller]
    pub(crate) fn check(&self, service: &str, table: &str) {
        self.check_over(Transport::Tcp, service, table);
    }

    /// Checks a table: each row must become true, and stay true once all have.
    #[track_caller]
    pub(crate) fn check_over(&self, transport: Transport, service: &str, table: &str) {
        let found = self.service(service);
        let cases: Vec<Case> = table
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty())
            .flat_map(|line| self.cases(transport, service, &found, line))
            .collect();
        assert!(!cases.is_empty(), "an empty table");

        let initial_failures = in_parallel(&cases, Case::await_success);
        assert!(
            initial_failures.is_empty(),
            "{} of {} rows never became true:\n{}",
            initial_failures.len(),
            cases.len(),
            initial_failures.join("\n")
        );

        let later_failures = in_parallel(&cases, Case::check_once);
        assert!(
            later_failures.is_empty(),
            "{} of {} rows did not stay true:\n{}",
            later_failures.len(),
            cases.len(),
            later_failures.join("\n")
        );
    }

    fn cases(&self, transport: Transport, name: &str, service: &Service, line: &str) -> Vec<Case> {
        let columns: Vec<&str> = line.split('|').map(str::trim).collect();
        let (vantages, target, outcome, only) = match columns[..] {
            [vantages, target, outcome] => (vantages, target, outcome, ""),
            [vantages, target, outcome, only] => (vantages, target, outcome, only),
            _ => panic!("not a row: {line:?}"),
        };

        let families = self.families(only);
        let mut cases = Vec::new();
        for vantage in vantages.split_whitespace() {
            for family in &families {
                let to = self.target(service, *family, target);
                cases.push(Case {
                    name: format!(
                        "{name}: {vantage} | {target} | {outcome} ({family:?}, {transport:?} to {})",
                        to.address
                    ),
                    netns: self.netns(vantage),
                    transport,
                    to,
                    expected: self.expected(vantage, *family, outcome),
                });
            }
        }
        cases
    }

    /// The families that a row applies to, from its last column; none if it is for other modes.
    fn families(&self, only: &str) -> Vec<Family> {
        let mut families = Family::ALL.to_vec();
        let mut applies = true;
        let mut words = only.split_whitespace();
        while let Some(word) = words.next() {
            match word {
                "v4" => families = vec![Family::V4],
                "v6" => families = vec![Family::V6],
                "not" => applies &= words.next().and_then(Mode::named).unwrap() != self.mode,
                mode => applies &= Mode::named(mode).unwrap() == self.mode,
            }
        }
        if applies { families } else { Vec::new() }
    }

    pub(crate) fn expected(&self, vantage: &str, family: Family, outcome: &str) -> Expected {
        let (outcome, all) = match outcome.strip_prefix("any:") {
            Some(outcome) => (outcome, false),
            None => (outcome, true),
        };
        match outcome {
            "refused" => return Expected::Refused,
            "dropped" => return Expected::Dropped,
            _ => {}
        }

        let mut sources_by_pod = BTreeMap::new();
        for answer in outcome.split(',') {
            let words: Vec<&str> = answer.split_whitespace().collect();
            let mut sources: Vec<IpAddr> = match words[1..] {
                ["kept"] => self.preserved_sources(vantage),
                ["by", ref nodes @ ..] => nodes
                    .iter()
                    .flat_map(|node| self.addresses(node))
                    .copied()
                    .collect(),
                _ => panic!("not an answer: {answer:?}"),
            };

            sources.retain(|address| Family::of(*address) == family);
            sources_by_pod.insert(words[0].to_string(), sources);
        }

        Expected::Answers { sources_by_pod, all }
    }
}

/// Runs all cases in parallel and returns their errors.
fn in_parallel(cases: &[Case], check: fn(&Case) -> anyhow::Result<()>) -> Vec<String> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = cases
            .iter()
            .map(|case| scope.spawn(move || check(case)))
            .collect();

        let mut errors = Vec::new();
        for (case, thread) in cases.iter().zip(threads) {
            if let Err(error) = thread.join().unwrap() {
                errors.push(format!("  {}: {error}", case.name));
            }
        }
        errors
    })
}

impl Case {
    fn await_success(&self) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            match self.check_once() {
                Err(error) if started.elapsed() > TIMEOUT => return Err(error),
                Err(_) => std::thread::sleep(Duration::from_millis(50)),
                Ok(()) => return Ok(()),
            }
        }
    }

    fn check_once(&self) -> anyhow::Result<()> {
        self.netns.run(|| self.check_here()).unwrap()
    }

    fn check_here(&self) -> anyhow::Result<()> {
        match &self.expected {
            Expected::Answers { sources_by_pod, all } => self.check_answers(sources_by_pod, *all),
            Expected::Refused => self.check_refusal(),
            Expected::Dropped => expect_outcome(&self.send_request(), &Outcome::TimedOut),
        }
    }

    /// Whether the expected reply is an ICMP error, which the kernel may withhold.
    fn is_rate_limited(&self) -> bool {
        self.transport == Transport::Udp && matches!(self.expected, Expected::Refused)
    }

    fn send_request(&self) -> Outcome {
        let expects_silence = self.is_rate_limited() || matches!(self.expected, Expected::Dropped);
        probe::send_request(self.transport, self.to, expects_silence)
    }

    fn check_refusal(&self) -> anyhow::Result<()> {
        let attempts = if self.is_rate_limited() {
            REFUSAL_ATTEMPTS
        } else {
            1
        };

        for _ in 0..attempts {
            let outcome = self.send_request();
            if outcome != Outcome::TimedOut {
                return expect_outcome(&outcome, &Outcome::Refused);
            }
        }
        bail!("no reply")
    }

    fn check_answers(&self, sources_by_pod: &BTreeMap<String, Vec<IpAddr>>, all: bool) -> anyhow::Result<()> {
        let mut missing: Vec<&String> = sources_by_pod.keys().collect();
        let started = Instant::now();
        for request in 0..REQUESTS_MAX {
            if request >= REQUESTS_MIN {
                // Pause for a random time. Two clients on one node in lockstep could otherwise each get the
                // same round-robin endpoint for ever.
                let jitter_ms = started.elapsed().subsec_nanos() % 20;
                std::thread::sleep(Duration::from_millis(jitter_ms.into()));
            }

            let outcome = self.send_request();
            let Outcome::Answered { responder, source } = &outcome else {
                bail!("{outcome:?} at request {request}");
            };
            let Some(allowed) = sources_by_pod.get(responder) else {
                bail!("answered by {responder}");
            };
            ensure!(
                allowed.contains(source),
                "{responder} saw {source}, which is not one of {allowed:?}"
            );
            missing.retain(|name| *name != responder);

            let enough = missing.is_empty() || !all;
            if enough && request + 1 >= REQUESTS_MIN {
                return Ok(());
            }
        }
        bail!("{missing:?} never answered")
    }
}

fn expect_outcome(outcome: &Outcome, expected: &Outcome) -> anyhow::Result<()> {
    ensure!(
        outcome == expected || *outcome == Outcome::SendRejected,
        "{outcome:?}"
    );
    Ok(())
}
