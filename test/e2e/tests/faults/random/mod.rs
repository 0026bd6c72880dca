//! Composes random faults, and compares `svcnet why` and `svcnet status` with real connections.
//! ./README.md describes the run.

mod case;
mod catalog;
mod client;
mod connection;
mod fault;
mod tls;
mod world;

use std::collections::BTreeMap;
use std::sync::Mutex;

use self::case::{Grade, Outcome};
use self::world::Fixture;

type Random = rand::rngs::Xoshiro256PlusPlus;

/// The share of failed connections whose true cause `why` must report.
const TRUE_CAUSES_PERCENT: usize = 95;
/// The share of cases whose verdict may be wrong at first, and right when the comparison is repeated. A slow
/// machine causes a few of these, but so does a race in `why`.
const REPEATED_PERCENT_MAX: usize = 1;

fn env_number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| {
        text.parse()
            .unwrap_or_else(|_| panic!("{variable}: {text:?} is not a number"))
    })
}

#[test]
fn slow_diagnoses_agree_with_real_connections() {
    let first = env_number("SVCNET_DIAGNOSIS_SEED", 1);
    let cases = env_number("SVCNET_DIAGNOSIS_CASES", 12);
    println!("SVCNET_DIAGNOSIS_SEED={first} SVCNET_DIAGNOSIS_CASES={cases}");

    // Each case has its own seed, so that it can be repeated alone.
    let seeds: Vec<u64> = match std::env::var("SVCNET_DIAGNOSIS_ONLY") {
        Ok(list) => list.split(',').map(|seed| seed.parse().unwrap()).collect(),
        Err(_) => (first..first + cases).collect(),
    };

    let seeds = Mutex::new(seeds.into_iter());
    let next_seed = || seeds.lock().unwrap().next();
    let outcomes: Vec<Outcome> = std::thread::scope(|scope| {
        let run = || {
            let fixture = Fixture::start();
            let outcomes = std::iter::from_fn(next_seed).map(|seed| case::run(&fixture, seed));
            outcomes.inspect(print_outcome).collect::<Vec<_>>()
        };
        let labs: Vec<_> = (0..env_number("SVCNET_DIAGNOSIS_LABS", 1))
            .map(|_| scope.spawn(run))
            .collect();
        labs.into_iter().flat_map(|lab| lab.join().unwrap()).collect()
    });

    let mut grades: BTreeMap<Grade, usize> = BTreeMap::new();
    for outcome in &outcomes {
        *grades.entry(outcome.grade).or_default() += 1;
    }
    let repeated = outcomes.iter().filter(|outcome| outcome.was_repeated).count();
    let statuses: Vec<bool> = outcomes
        .iter()
        .filter_map(|outcome| outcome.is_status_correct)
        .collect();
    let right = statuses.iter().filter(|is_correct| **is_correct).count();
    let wrong = statuses.len() - right;
    println!(
        "{grades:?}; {repeated} comparisons repeated; status was right {right} times, and wrong {wrong} times"
    );

    let count = |grade| grades.get(&grade).copied().unwrap_or(0);
    let named = count(Grade::FailsWithTrueCause) + count(Grade::FailsWithTrueSuspicion);
    let failures = named + count(Grade::FailsWithOtherCause) + count(Grade::FailsUnverified);
    assert_eq!(count(Grade::WrongVerdict), 0, "wrong verdicts of why");
    assert_eq!(wrong, 0, "wrong exit statuses of status");

    // A short run may have one repetition, and one miss.
    let repeated_max = (outcomes.len() * REPEATED_PERCENT_MAX / 100).max(1);
    assert!(
        repeated <= repeated_max,
        "{repeated} verdicts were wrong at first"
    );

    let misses_max = (failures * (100 - TRUE_CAUSES_PERCENT) / 100).max(1);
    assert!(
        failures - named <= misses_max,
        "{named} true causes of {failures} failures"
    );
    // Otherwise "could not be verified" would be a safe answer.
    assert!(
        count(Grade::WorksUnverified) <= count(Grade::WorksConfirmed) / 4 + 1,
        "too few working connections are confirmed"
    );
}

fn print_outcome(outcome: &Outcome) {
    let is_ideal = matches!(outcome.grade, Grade::WorksConfirmed | Grade::FailsWithTrueCause);
    let is_unremarkable = is_ideal && !outcome.was_repeated && outcome.is_status_correct != Some(false);
    let title = outcome.report.lines().next().unwrap_or_default();
    println!(
        "{:?} in {}",
        outcome.grade,
        if is_unremarkable { title } else { &outcome.report }
    );
}
