//! Many clients send the most expensive requests that the limits allow to a server with 256 MB. It must
//! survive, and keep serving its nodes, its controllers and other users.
//!
//! The load has three phases. First the clients find the largest accepted size of each shape and verb. Then
//! all of them send the same request at once, in bursts. Finally each sends a random mix. The seed determines
//! the requests, but not how they interleave. ./README.md lists the variables.

mod actions;
mod bystanders;
mod cases;
mod extensions;
mod fixtures;
mod load;
mod server;
mod shapes;
mod tally;

use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use tokio::sync::oneshot;

use self::bystanders::{Bystanders, Observations};
use self::load::Load;
use self::server::Server;
use self::tally::Statistics;
use crate::bounds::{block_on, env_number, until};

const MB: usize = 1_000_000;

#[derive(Debug)]
struct Settings {
    seed: u64,
    clients: usize,
    memory_bytes_max: usize,
    /// The size at which the search for each limit starts, unless the shape's own maximum is smaller.
    bytes_max: usize,
    /// How many verbs each shape is sent with.
    verbs_max: usize,
    /// The duration of the bursts of cases, and of the mix.
    duration: Duration,
    /// How long a client stalls.
    stall: Duration,
    /// Parts of the names of the requests to send, separated by `|`.
    only: String,
}

impl Settings {
    fn from_environment() -> Self {
        let duration = Duration::from_secs(env_number("SVCNET_OVERLOAD_SECONDS", 1) as u64);
        Self {
            seed: env_number("SVCNET_OVERLOAD_SEED", 1) as u64,
            clients: env_number("SVCNET_OVERLOAD_CLIENTS", 8),
            memory_bytes_max: env_number("SVCNET_OVERLOAD_MEMORY_MB", 256) * MB,
            bytes_max: env_number("SVCNET_OVERLOAD_KIB", 4) << 10,
            verbs_max: env_number("SVCNET_OVERLOAD_VERBS", 1),
            duration,
            stall: (duration / 4).min(Duration::from_secs(8)),
            only: std::env::var("SVCNET_OVERLOAD_ONLY").unwrap_or_default(),
        }
    }

    fn selects(&self, name: &str) -> bool {
        self.only.split('|').any(|part| name.contains(part))
    }
}

struct Trial {
    settings: Settings,
    server: Server,
    statistics: Statistics,
    started: Instant,
}

impl Trial {
    async fn run_load(&self, observations: &Mutex<Observations>) -> Result<()> {
        let mut load = Load::prepare(&self.settings, &self.statistics, &self.server.administrator()?).await?;
        until("the nodes run the Deployment", async || {
            ensure!(observations.lock().unwrap().is_ready, "they do not");
            Ok(())
        })
        .await?;
        self.report(observations, "setup");

        load.find_limits().await;
        self.report(observations, "search for the limits");

        let stored_bytes = load.store_objects().await;
        self.report(
            observations,
            &format!("storing {:.1} MB", stored_bytes as f64 / MB as f64),
        );

        load.burst(|name| self.report(observations, &format!("burst of {name}")))
            .await;

        // One rollout may be under way, so that only the second is entirely under this load.
        let rollouts = observations.lock().unwrap().rollouts;
        load.mix(|| observations.lock().unwrap().rollouts >= rollouts + 2)
            .await;
        self.report(observations, "mix");
        Ok(())
    }

    /// Prints the peak of anonymous memory since the last report.
    fn report(&self, observations: &Mutex<Observations>, phase: &str) {
        let now = self.server.cgroup.anonymous_bytes();
        let peak = std::mem::take(&mut observations.lock().unwrap().recent_bytes_max).max(now);
        let seconds = self.started.elapsed().as_secs();
        eprintln!(
            "{seconds:>4} s: peak {:>3} MB, now {:>3} MB: {phase}",
            peak / MB,
            now / MB
        );
    }

    /// Runs the load beside the bystanders. Returns early if they cannot continue, or if the server exits.
    fn run(&self, observations: &Mutex<Observations>) -> Result<()> {
        let bystanders = Bystanders {
            server: &self.server,
            observations,
        };
        let (stop, stopped) = oneshot::channel::<()>();
        let (fail, failed) = oneshot::channel();
        std::thread::scope(|scope| {
            scope.spawn(move || {
                block_on(async {
                    tokio::select! {
                        result = bystanders.run() => drop(fail.send(result)),
                        _ = stopped => {}
                    }
                });
            });

            // Dropping it stops the bystanders, also after a panic.
            let _stop = stop;
            block_on(async {
                tokio::select! {
                    biased;
                    error = self.wait_for_exit() => Err(error),
                    result = failed => result?,
                    result = self.run_load(observations) => result,
                }
            })
        })
    }

    async fn wait_for_exit(&self) -> anyhow::Error {
        loop {
            if let Some(status) = self.server.exit_status() {
                return anyhow!("the server has exited: {status}");
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

#[test]
fn slow_expensive_requests_do_not_exhaust_a_small_server() {
    let settings = Settings::from_environment();
    eprintln!("{settings:?}");
    let trial = Trial {
        server: Server::start(settings.memory_bytes_max),
        settings,
        statistics: Statistics::default(),
        started: Instant::now(),
    };

    let liveness = block_on(until("the server responds", async || {
        bystanders::livez(&trial.server.administrator()?).await
    }));
    liveness.unwrap_or_else(|error| panic!("{error:#}\n{}", trial.server.log()));

    let observations = Mutex::default();
    let result = trial.run(&observations);
    trial.report(&observations, "end");
    trial.statistics.print();

    let observations = observations.into_inner().unwrap();
    let oom_kills = trial.server.cgroup.oom_kills();
    eprintln!("OOM kills: {oom_kills}\n{observations}");

    let mut failures = Vec::new();
    if oom_kills > 0 {
        failures.push("the server ran out of memory".to_string());
    } else {
        // All requests to a dead server fail, which explains nothing.
        failures.extend(trial.statistics.failures(result.is_ok()));
    }
    if let Err(error) = result {
        failures.push(format!("{error:#}"));
    }
    failures.extend(observations.failures);

    let log = trial.server.log();
    if !log.contains(&format!("memory_mib={}", trial.settings.memory_bytes_max >> 20)) {
        failures.push("the server has not sized its budget for its cgroup".to_string());
    }

    let symptoms = ["panicked", "lost the controllers' Lease"];
    let lines = log
        .lines()
        .filter(|line| symptoms.iter().any(|symptom| line.contains(symptom)));
    failures.extend(lines.map(str::to_string));

    if !failures.is_empty() {
        let lines: Vec<&str> = log.lines().collect();
        for line in &lines[lines.len().saturating_sub(15)..] {
            eprintln!("{line:.300}");
        }
        panic!("seed {}:\n{}", trial.settings.seed, failures.join("\n"));
    }
}
