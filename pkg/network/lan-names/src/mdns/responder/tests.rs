use super::*;
use crate::mdns::wire;

const NAME: &str = "shop.local";

fn responder(last: u8, now: Instant) -> Responder {
    let mut responder = Responder::default();
    responder.set_names(
        [(NAME.to_string(), [[10, 0, 0, last].into()].into())].into(),
        |_| true,
        now,
    );
    responder
}

/// Runs responders on one link, through the wire format. Returns the number of messages.
fn run(responders: &mut [Responder], now: &mut Instant, seconds: u32, injected: Option<&Message>) -> usize {
    let mut count = 0;
    for _ in 0..seconds * 100 {
        *now += Duration::from_millis(10);
        let sent: Vec<Message> = responders
            .iter_mut()
            .flat_map(|responder| responder.poll(*now))
            .collect();
        count += sent.len();

        for message in sent.iter().chain(injected) {
            let message = wire::parse(&message.to_vec().unwrap()).unwrap();
            for responder in &mut *responders {
                responder.receive(&message, ([10, 0, 0, 99], PORT).into(), *now);
            }
        }
    }
    count
}

fn owners(responders: &[Responder]) -> Vec<bool> {
    responders
        .iter()
        .map(|responder| responder.published().count() == 1)
        .collect()
}

#[test]
fn a_name_is_probed_three_times_and_announced_twice() {
    let mut now = Instant::now();
    let mut link = [responder(1, now)];
    assert_eq!(run(&mut link, &mut now, 5, None), 5);
    assert_eq!(link[0].deadline(), None, "an idle responder has no timer");

    let goodbyes = link[0].set_names(BTreeMap::new(), |_| false, now);
    assert_eq!(goodbyes[0].answers[0].ttl, 0);
}

#[test]
fn a_name_that_lost_its_address_first_gets_a_goodbye_while_it_may_be_cached() {
    for (seconds, expected) in [(0, vec![0]), (TTL - 1, vec![0]), (TTL, vec![])] {
        let mut now = Instant::now();
        let mut link = [responder(1, now)];
        run(&mut link, &mut now, 5, None);
        assert!(link[0].set_names(BTreeMap::new(), |_| true, now).is_empty());

        now += Duration::from_secs(seconds.into());
        let goodbyes = link[0].set_names(BTreeMap::new(), |_| false, now);
        let ttls: Vec<u32> = goodbyes.iter().map(|goodbye| goodbye.answers[0].ttl).collect();
        assert_eq!(ttls, expected);
        assert_eq!(link[0].goodbye_deadline(), None);
    }
}

#[test]
fn the_first_host_keeps_a_name_and_the_next_gets_it_later() {
    let mut now = Instant::now();
    let mut link = vec![responder(1, now)];
    run(&mut link, &mut now, 3, None);

    link.extend([responder(2, now), responder(1, now)]);
    run(&mut link, &mut now, 30, None);
    assert_eq!(
        owners(&link),
        [true, false, true],
        "identical records do not conflict"
    );
    assert_eq!(link[1].conflicts().count(), 1);

    run(&mut link[1..2], &mut now, 12, None);
    assert_eq!(link[1].published().count(), 1);
    assert_eq!(link[1].conflicts().count(), 0);
}

#[test]
fn of_simultaneous_probes_the_later_address_wins() {
    let mut now = Instant::now();
    let mut link = [responder(1, now), responder(2, now)];
    run(&mut link, &mut now, 5, None);
    assert_eq!(owners(&link), [false, true]);
}

#[test]
fn a_flood_of_queries_gets_one_response_per_second_and_known_answers_none() {
    let mut now = Instant::now();
    let mut link = [responder(1, now)];
    run(&mut link, &mut now, 3, None);

    let mut query = Message::query();
    query
        .queries
        .push(Query::query(records::name(NAME), RecordType::A));
    assert_eq!(run(&mut link, &mut now, 10, Some(&query)), 10);

    run(&mut link, &mut now, 2, None);
    query
        .answers
        .push(address_record(&records::name(NAME), TTL, [10, 0, 0, 1].into()));
    assert_eq!(run(&mut link, &mut now, 10, Some(&query)), 0);
}

fn response_with(records: impl IntoIterator<Item = Record>) -> Message {
    let mut response = Message::response(0, OpCode::Query);
    response.answers.extend(records);
    response
}

#[test]
fn any_record_of_another_host_defends_a_name() {
    let name = records::name(NAME);
    let same = address_record(&name, TTL, [10, 0, 0, 1].into());
    let ipv6 = address_record(&name, TTL, [0xfd00, 0, 0, 0, 0, 0, 0, 5].into());
    let goodbye = address_record(&name, 0, [0xfd00, 0, 0, 0, 0, 0, 0, 5].into());
    let text = RData::Unknown {
        code: RecordType::TXT,
        rdata: NULL::with(vec![0]),
    };

    for (records, is_published) in [
        (vec![ipv6.clone()], false),
        (vec![Record::from_rdata(name, TTL, text)], false),
        (vec![goodbye], true),
        // Avahi on the node has the same address, and more.
        (vec![ipv6, same], true),
    ] {
        let mut now = Instant::now();
        let mut link = [responder(1, now)];
        let response = response_with(records);
        run(&mut link, &mut now, 3, Some(&response));

        assert_eq!(owners(&link), [is_published], "{response}");
        assert_eq!(link[0].conflicts().next().is_none(), is_published, "{response}");
    }
}

#[test]
fn many_names_are_probed_in_small_bursts_of_full_packets() {
    let mut now = Instant::now();
    let names = (0..1000).map(|number| (format!("h{number}.local"), [[10, 0, 0, 1].into()].into()));
    let mut responder = Responder::default();
    responder.set_names(names.collect(), |_| true, now);

    let mut packets = 0;
    let mut probes = 0;
    while let Some(deadline) = responder.deadline() {
        now = deadline;
        let burst = responder.poll(now);
        assert!(burst.len() <= BURST_PACKETS + 1);
        if burst.len() > BURST_PACKETS {
            assert!(responder.poll(now).is_empty());
        }

        for message in burst {
            assert!(message.to_vec().unwrap().len() <= 1232);
            packets += 1;
            probes += message.queries.len();
        }
    }

    assert_eq!(responder.published().count(), 1000);
    assert_eq!(probes, 3000);
    assert!(packets < 500, "{packets}");
}

#[test]
fn a_unicast_question_gets_a_unicast_response_and_a_multicast() {
    let mut now = Instant::now();
    let mut link = [responder(1, now)];
    run(&mut link, &mut now, 3, None);

    let mut question = Query::query(records::name(NAME), RecordType::A);
    question.query_class = DNSClass::Unknown(0x8001);
    let mut query = Message::query();
    query.queries.push(question);

    for seconds in [1, TTL / 4] {
        run(&mut link, &mut now, seconds, None);
        let reply = link[0]
            .receive(&query, ([10, 0, 0, 99], PORT).into(), now)
            .unwrap();

        assert_eq!(reply.answers[0].data.ip_addr(), Some([10, 0, 0, 1].into()));
        assert_eq!(run(&mut link, &mut now, 1, None), 1);
    }
}
