//! The series of requests exist as long as their route, and their labels are bounded.

use svcnet_model::types::ObjectKey;
use svcnet_poll::wait_until_with;
use svcnet_runtime::ops::series::render;

use crate::cluster::{prefix, ready};
use crate::world::{C, World, pod, world};

fn get(w: &World, host: &str, path: &str) {
    w.raw(&format!(
        "GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n"
    ));
}

fn series(ingress: &str) -> Vec<String> {
    let label = format!("ingress=\"{ingress}\"");
    let text = render();
    text.lines()
        .filter(|line| line.contains(&label))
        .map(str::to_string)
        .collect()
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RequestCounter {
    path: String,
    status: u16,
    value: u64,
}

fn counter(path: &str, status: u16, value: u64) -> RequestCounter {
    RequestCounter {
        path: path.to_string(),
        status,
        value,
    }
}

fn requests(ingress: &str) -> Vec<RequestCounter> {
    let mut counters = Vec::new();
    for line in series(ingress) {
        if line.starts_with("nginx_ingress_controller_requests{") {
            let status = label(&line, "status").parse().unwrap();
            let value = line.rsplit(' ').next().unwrap().parse().unwrap();
            counters.push(counter(label(&line, "path"), status, value));
        }
    }

    counters.sort();
    counters
}

fn label<'a>(line: &'a str, name: &str) -> &'a str {
    let (_, rest) = line.split_once(&format!(",{name}=\"")).unwrap();
    rest.split('"').next().unwrap()
}

#[test]
fn series_go_with_their_route_and_stay_while_it_is_idle() {
    world(|w| {
        w.serve(&[]);
        let mirror = [("mirror-target", "http://missing.default.svc/")];
        w.cluster
            .ingress("preview", &mirror, &[prefix("preview.test", "/", "a")]);
        w.cluster.ingress(
            "idle",
            &[],
            &[
                prefix("idle.test", "/kept", "a"),
                prefix("idle.test", "/removed", "a"),
            ],
        );
        w.apply();

        get(w, "preview.test", "/");
        get(w, "idle.test", "/kept");
        get(w, "idle.test", "/removed");
        wait_until_with(
            || requests("idle") == [counter("/kept", 200, 1), counter("/removed", 200, 1)],
            render,
        );
        wait_until_with(
            || {
                series("preview")
                    .iter()
                    .any(|line| line.contains("mirror_failures"))
            },
            render,
        );

        w.cluster
            .view
            .ingresses
            .set(ObjectKey::new("default", "preview"), None);
        w.cluster
            .ingress("idle", &[], &[prefix("idle.test", "/kept", "a")]);
        w.apply();
        wait_until_with(|| series("preview").is_empty(), render);
        wait_until_with(|| requests("idle") == [counter("/kept", 200, 1)], render);
    });
}

#[test]
fn arbitrary_status_codes_share_a_series() {
    world(|w| {
        w.serve(&[]);
        w.cluster.endpoints("a", "http", &[ready("10.244.0.3")]);
        w.cluster.ingress("codes", &[], &[prefix("codes.test", "/", "a")]);
        w.apply();
        let codes = std::sync::Mutex::new([460, 561, 701, 799].into_iter());
        pod(C, move |_| {
            let code = codes.lock().unwrap().next().unwrap();
            format!("HTTP/1.1 {code} X\r\nContent-Length: 0\r\n\r\n")
        });

        for _ in 0..4 {
            get(w, "codes.test", "/");
        }

        wait_until_with(
            || requests("codes") == [counter("/", 460, 1), counter("/", 561, 1), counter("/", 700, 2)],
            render,
        );
    });
}
