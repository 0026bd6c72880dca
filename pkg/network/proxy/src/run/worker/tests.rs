use std::time::Instant;

use svcnet_runtime::{Change, Health};

use super::*;
use crate::Settings;
use crate::fake::{Fake, service};
use crate::run::QUEUE_LENGTH;

const TIMEOUT: Duration = Duration::from_secs(30);

fn until(what: &str, mut so: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !so() {
        assert!(Instant::now() < deadline, "not in time: {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn worker() -> (Fake, Health, mpsc::Sender<Message>, std::thread::JoinHandle<()>) {
    let (fake, health) = (Fake::default(), Health::default());
    let engine = Engine::new("n1", Settings::default(), Box::new(fake.clone()));
    let out = Outputs {
        health: health.component("proxy"),
        proxy_health: ProxyHealth::default(),
        checks: watch::Sender::default(),
        choice: watch::Sender::default(),
        relayed: watch::Sender::default(),
        recorder: Recorder::new("test").0,
        node: "n1".to_string(),
    };
    let worker = Worker::new(engine, out, Duration::from_millis(1)).unwrap();
    let (sender, receiver) = mpsc::channel(QUEUE_LENGTH);
    let thread = std::thread::spawn(move || worker.work(receiver));
    (fake, health, sender, thread)
}

fn send(sender: &mpsc::Sender<Message>, update: Update) {
    sender.blocking_send(Message::Update(update)).ok().unwrap();
}

#[test]
fn the_proxy_is_ready_after_the_first_sync() {
    let (fake, health, sender, thread) = worker();
    assert!(!health.report().0);
    fake.fail(3);
    send(
        &sender,
        Update::Services(Change::Reset(vec![service("a", "10.96.0.1", None)])),
    );
    send(&sender, Update::Slices(Change::Reset(Vec::new())));
    until("it tries again until it is taken", || {
        fake.names() == ["default/a"]
    });
    until("it is ready", || health.report().0);
    for number in 0..100 {
        send(
            &sender,
            Update::Services(Change::Apply(service(
                &format!("s{number}"),
                &format!("10.96.1.{number}"),
                None,
            ))),
        );
    }
    until("all are there", || fake.names().len() == 101);
    drop(sender);
    thread.join().unwrap();
}

#[test]
fn foreign_changes_are_checked() {
    let (fake, _, sender, thread) = worker();
    send(&sender, Update::Services(Change::Reset(Vec::new())));
    send(&sender, Update::Slices(Change::Reset(Vec::new())));
    until("the first sync", || fake.calls().contains(&"converge"));
    sender.blocking_send(Message::Touched).ok().unwrap();
    fake.0.lock().unwrap().touched = true;
    sender.blocking_send(Message::Touched).ok().unwrap();
    until("it looks", || fake.calls().contains(&"converge"));
    drop(sender);
    thread.join().unwrap();
}
