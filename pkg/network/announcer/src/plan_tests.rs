use super::*;

fn slot() -> Slot {
    let address = "172.30.0.240".parse().unwrap();
    Slot { address, link: 2 }
}

fn desired() -> BTreeSet<Slot> {
    BTreeSet::from([slot()])
}

fn n2() -> Host {
    Host::Live("n2".to_string())
}

const FOREIGN: Mac = [6, 0, 0, 0, 0, 6];

/// All operations within the time, with their time in milliseconds.
fn run(announced: &mut AnnouncedAddresses, from: Instant, time: Duration) -> Vec<String> {
    let end = from + time;
    let mut now = from;
    let mut text = Vec::new();
    loop {
        for operation in announced.operations(now, 100) {
            text.push(format!("{} {operation}", (now - from).as_millis()));
        }
        match announced.deadline() {
            Some(next) if next <= end => now = next.max(now),
            _ => return text,
        }
    }
}

#[test]
fn an_address_is_probed_claimed_and_announced() {
    let mut announced = AnnouncedAddresses::new(true);
    let start = Instant::now();

    announced.set_desired(start, &desired());
    assert_eq!(announced.status(slot()), Err(NotAnnounced::Probing));

    let text = run(&mut announced, start, Duration::from_secs(10));
    assert_eq!(
        text,
        [
            "0 probe 172.30.0.240 on link 2",
            "40 probe 172.30.0.240 on link 2",
            "80 claim 172.30.0.240 on link 2",
            "80 announce 172.30.0.240 on link 2",
            "1180 announce 172.30.0.240 on link 2",
            "2280 announce 172.30.0.240 on link 2",
            "3380 announce 172.30.0.240 on link 2",
            "4480 announce 172.30.0.240 on link 2",
        ]
    );
    assert!(announced.owns(slot()));
    assert_eq!(announced.deadline(), None);
}

#[test]
fn the_same_addresses_again_change_nothing() {
    let mut announced = AnnouncedAddresses::new(false);
    let start = Instant::now();

    announced.set_desired(start, &desired());
    run(&mut announced, start, Duration::from_secs(10));

    announced.set_desired(start, &desired());
    assert!(run(&mut announced, start, Duration::from_secs(10)).is_empty());
}

#[test]
fn an_address_that_is_no_longer_desired_is_released_at_once() {
    let mut announced = AnnouncedAddresses::new(true);
    let start = Instant::now();

    announced.set_desired(start, &desired());
    announced.set_desired(start, &BTreeSet::new());
    assert!(
        run(&mut announced, start, Duration::from_secs(1)).is_empty(),
        "it was not claimed yet"
    );

    announced.set_desired(start, &desired());
    run(&mut announced, start, Duration::from_secs(1));
    announced.set_desired(start, &BTreeSet::new());
    assert!(!announced.owns(slot()));
    assert_eq!(
        run(&mut announced, start, Duration::from_secs(9)),
        ["0 release 172.30.0.240 on link 2"]
    );
}

#[test]
fn other_links_are_probed_before_an_address_moves_there() {
    let mut announced = AnnouncedAddresses::new(true);
    let start = Instant::now();

    announced.set_desired(start, &desired());
    run(&mut announced, start, Duration::from_secs(9));

    announced.set_desired(start, &BTreeSet::from([Slot { link: 3, ..slot() }]));
    let text = run(&mut announced, start, Duration::from_millis(100));
    assert_eq!(
        text,
        [
            "0 release 172.30.0.240 on link 2",
            "0 probe 172.30.0.240 on link 3",
            "40 probe 172.30.0.240 on link 3",
            "80 claim 172.30.0.240 on link 3",
            "80 announce 172.30.0.240 on link 3",
        ]
    );
}

#[test]
fn a_node_may_answer_for_a_moment_without_a_report() {
    let mut announced = AnnouncedAddresses::new(true);
    let start = Instant::now();

    announced.set_desired(start, &desired());
    announced.operations(start, 9);
    announced.record_conflict(start, slot(), [2; 6], n2());
    let text = run(&mut announced, start, Duration::from_millis(250));
    assert_eq!(text[0], "100 probe 172.30.0.240 on link 2");
    assert_eq!(text[2], "180 claim 172.30.0.240 on link 2");
}

#[test]
fn a_node_that_keeps_answering_is_reported() {
    let mut announced = AnnouncedAddresses::new(true);
    let start = Instant::now();

    announced.set_desired(start, &desired());
    let mut reports = Vec::new();

    for i in 0..100 {
        let now = start + Duration::from_millis(100 * i);
        for operation in announced.operations(now, 9) {
            if matches!(operation, Operation::Report(..)) {
                reports.push(operation.to_string());
            }
        }
        announced.record_conflict(now, slot(), [2; 6], n2());
    }

    assert_eq!(
        reports,
        ["report 172.30.0.240 on link 2 answered by node n2 (02:02:02:02:02:02), not claimed"]
    );
}

#[test]
fn an_owner_defends_its_address_at_intervals() {
    let mut announced = AnnouncedAddresses::new(true);
    let start = Instant::now();

    announced.set_desired(start, &desired());
    run(&mut announced, start, Duration::from_secs(9));

    let now = start + Duration::from_secs(20);
    announced.record_conflict(now, slot(), FOREIGN, Host::Foreign);
    let text = run(&mut announced, now, Duration::from_secs(1));
    assert_eq!(
        text,
        [
            "0 report 172.30.0.240 on link 2 answered by 06:00:00:00:00:06, defended",
            "0 announce 172.30.0.240 on link 2",
        ]
    );

    announced.record_conflict(now + Duration::from_secs(9), slot(), FOREIGN, Host::Foreign);
    assert!(
        run(
            &mut announced,
            now + Duration::from_secs(9),
            Duration::from_secs(1)
        )
        .is_empty()
    );
}

#[test]
fn many_addresses_are_claimed_in_batches() {
    let mut announced = AnnouncedAddresses::new(true);
    let start = Instant::now();
    let many: BTreeSet<Slot> = (0..1000u32)
        .map(|i| Slot {
            address: IpAddr::V4((0x0a00_0000 + i).into()),
            link: 2,
        })
        .collect();

    announced.set_desired(start, &many);
    let mut batches = 0;
    while announced.deadline() == Some(start) {
        assert!(announced.operations(start, 256).len() <= 256);
        batches += 1;
    }
    assert_eq!(batches, 4);
    assert_eq!(
        run(&mut announced, start, Duration::from_secs(20)).len(),
        1000 * 7
    );

    announced.set_desired(start, &BTreeSet::new());
    assert_eq!(
        announced.operations(start, 256).len(),
        1000,
        "releases do not wait"
    );
    assert_eq!(announced.deadline(), None);
}
