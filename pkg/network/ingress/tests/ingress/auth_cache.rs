//! Cached responses of authentication services.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::world::{AUTH, World, pod, world};

/// A service that knows the token `good`, and counts its requests.
fn auth_service() -> Arc<AtomicUsize> {
    let requests = Arc::new(AtomicUsize::new(0));
    let count = requests.clone();
    pod(AUTH, move |request| {
        let number = count.fetch_add(1, Ordering::SeqCst);
        let status = if request.head.contains("\nauthorization: good\n") {
            200
        } else {
            401
        };
        let vary = "Vary: Accept-Language, X-Original-URL";
        format!("HTTP/1.1 {status} X\r\nX-User: {number}\r\n{vary}\r\nContent-Length: 0\r\n\r\n")
    });

    requests
}

fn serve(w: &mut World, extra: &[(&str, &str)]) {
    let url = format!("http://{AUTH}/");
    let annotations = [
        ("auth-url", url.as_str()),
        ("auth-response-headers", "X-User"),
        ("auth-cache-key", "$remote_user$http_authorization"),
    ];
    w.serve(&[&annotations[..], extra].concat());
}

fn status_with_token(w: &World, token: &str) -> u16 {
    w.send("GET /", &format!("Authorization: {token}\r\n")).status
}

#[test]
fn the_service_is_asked_once_for_each_key() {
    world(|w| {
        let requests = auth_service();
        serve(w, &[]);

        for (token, status, request_count) in [
            ("good", 200, 1),
            ("good", 200, 1),
            ("bad", 401, 2),
            ("bad", 401, 2),
            ("good", 200, 2),
        ] {
            assert_eq!(status_with_token(w, token), status, "{token}");
            assert_eq!(requests.load(Ordering::SeqCst), request_count, "{token}");
        }

        let response = w.send("GET /", "Authorization: good\r\nX-User: me\r\n");
        assert!(response.body.contains("\nx-user: 0\n"), "{}", response.body);

        // The response's `Vary` header names a further header.
        let german = "Authorization: good\r\nAccept-Language: de\r\n";
        assert_eq!(w.send("GET /", german).status, 200);
        assert_eq!(requests.load(Ordering::SeqCst), 3);

        // Another table with the same settings keeps the cached responses; other settings discard them.
        w.apply();
        assert_eq!(w.send("GET /", german).status, 200);
        assert_eq!(requests.load(Ordering::SeqCst), 3);

        serve(w, &[("auth-method", "POST")]);
        assert_eq!(w.send("GET /", german).status, 200);
        assert_eq!(requests.load(Ordering::SeqCst), 4);
    });
}

#[test]
fn responses_are_kept_as_long_as_the_ingress_says() {
    world(|w| {
        let requests = auth_service();
        serve(w, &[("auth-cache-duration", "200 1s")]);

        for _ in 0..2 {
            assert_eq!(status_with_token(w, "bad"), 401);
        }
        assert_eq!(requests.load(Ordering::SeqCst), 2, "the status 401 is not listed");

        let deadline = Instant::now() + Duration::from_secs(60);
        while requests.load(Ordering::SeqCst) < 4 {
            assert!(Instant::now() < deadline, "the response did not expire");
            assert_eq!(status_with_token(w, "good"), 200);

            std::thread::sleep(Duration::from_millis(50));
        }
    });
}
