//! Random tenants and host programs claim and release ports, addresses and names, with restarts and API
//! outages in between. No object displaces a holder, and no traffic reaches anyone but the holder.
//! ./README.md describes the run.

mod cluster;
mod manifests;
mod model;
mod probe;
mod program;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::SeedableRng as _;
use rand::rngs::Xoshiro256PlusPlus;
use svcnet_e2e::lived_in::Variant;
use svcnet_e2e::until;

use self::cluster::Cluster;
use self::model::{Claimant, Model, Resource, Step};
use self::probe::{Prober, Sampler};

/// How long the test keeps watching after each step. A displacement that takes longer fails a later step.
const WATCH_TIME: Duration = Duration::from_millis(1500);

#[test]
fn random_claims_to_ports_displace_no_holder() {
    run(&[Resource::Port(80), Resource::Port(8001)]);
}

#[test]
fn slow_random_claims_to_addresses_and_names_displace_no_holder() {
    run(&[Resource::Address, Resource::Name]);
}

fn number(variable: &str, default: u64) -> u64 {
    match std::env::var(variable) {
        Ok(text) => text
            .parse()
            .unwrap_or_else(|_| panic!("{variable}: {text:?} is not a number")),
        Err(_) => default,
    }
}

/// Two of three seeds use a lived-in cluster.
fn variant_of(seed: u64) -> Option<Variant> {
    match seed % 3 {
        1 => None,
        2 => Some(Variant::Ingress),
        _ => Some(Variant::Gateways),
    }
}

fn run(resources: &[Resource]) {
    let seed = number("SVCNET_CLAIM_SEED", 1);
    let steps = number("SVCNET_CLAIM_STEPS", 16);
    println!("SVCNET_CLAIM_SEED={seed} SVCNET_CLAIM_STEPS={steps}");

    let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
    let mut cluster = Cluster::start(resources, variant_of(seed));
    let mut model = Model::new(resources, cluster.has_ingress());
    let prober = Prober::new(&cluster.lab);
    let sampler = Sampler::start(Prober::new(&cluster.lab), resources);

    let mut contested_steps = 0;
    for index in 1..=steps {
        let step = model.random_step(&mut random);
        println!("step {index}: {step:?}");
        check_step(step, &mut cluster, &mut model, &prober, &sampler);
        println!("  {model}");

        if model.is_contested() {
            contested_steps += 1;
        }
    }
    assert!(contested_steps > 0, "no claim ever had to wait: use more steps");
}

/// Performs a step, and checks that only the holders before and after it have answered in the meantime.
fn check_step(step: Step, cluster: &mut Cluster, model: &mut Model, prober: &Prober, sampler: &Sampler) {
    let mut allowed = eligible_holders(model);

    cluster.perform(step);
    model.apply(step);
    for resource in model.resources() {
        await_holder(resource, model, prober);
    }
    std::thread::sleep(WATCH_TIME);

    for (resource, claimants) in eligible_holders(model) {
        allowed.entry(resource).or_default().extend(claimants);
    }
    for (resource, claimant) in sampler.take() {
        assert!(
            allowed[&resource].contains(&claimant),
            "{claimant:?} got traffic for {resource:?}, instead of {:?}\n{}",
            allowed[&resource],
            cluster.describe()
        );
    }
}

fn eligible_holders(model: &Model) -> BTreeMap<Resource, BTreeSet<Claimant>> {
    let resources = model.resources().into_iter();
    resources
        .map(|resource| (resource, model.eligible_holders(resource)))
        .collect()
}

/// Waits until the resource's holder answers, or nothing does if it has none. The cluster may give a free
/// resource to any waiting claim, so the model learns the new holder from the first answer.
fn await_holder(resource: Resource, model: &mut Model, prober: &Prober) {
    let eligible_holders = model.eligible_holders(resource);
    // Some claims cannot be granted without the API: a pod may have to be scheduled, for example.
    let may_stay_free =
        eligible_holders.is_empty() || (model.is_api_down && model.holder(resource).is_none());

    let responder = until(
        &format!("one of {eligible_holders:?} answers for {resource:?}"),
        || {
            let responder = prober.probe(resource);
            let is_settled = match responder {
                Some(claimant) => eligible_holders.contains(&claimant),
                None => may_stay_free,
            };
            is_settled.then_some(responder)
        },
    );
    if let Some(holder) = responder {
        model.grant(resource, holder);
    }
}
