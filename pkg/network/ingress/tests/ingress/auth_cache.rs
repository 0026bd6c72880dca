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

#[test]
fn the_service_is_asked_once_for_each_key() {
    world(|w| {
        let requests = auth_service();
        serve(w, &[]);
        let get = |w: &World, token: &str, extra: &str| {
            let response = w.send("GET /", &format!("Authorization: {token}\r\n{extra}"));
            (response.status, requests.load(Ordering::SeqCst))
        };

        assert_eq!([get(w, "good", ""), get(w, "good", "")], [(200, 1); 2]);
        assert_eq!([get(w, "bad", ""), get(w, "bad", "")], [(401, 2); 2]);
        assert_eq!(get(w, "good", ""), (200, 2));

        let response = w.send("GET /", "Authorization: good\r\nX-User: me\r\n");
        assert!(response.body.contains("\nx-user: 0\n"), "{}", response.body);

        // The response's `Vary` header names a further header.
        assert_eq!(get(w, "good", "Accept-Language: de\r\n"), (200, 3));

        // Another table with the same settings keeps the cached responses; other settings discard them.
        w.apply();
        assert_eq!(get(w, "good", "Accept-Language: de\r\n"), (200, 3));

        serve(w, &[("auth-method", "POST")]);
        assert_eq!(get(w, "good", "Accept-Language: de\r\n"), (200, 4));
    });
}

fn status_with_bad_token(w: &World) -> u16 {
    w.send("GET /", "Authorization: bad\r\n").status
}

#[test]
fn responses_are_kept_as_long_as_the_ingress_says() {
    world(|w| {
        let requests = auth_service();
        serve(w, &[("auth-cache-duration", "200 1s")]);
        assert_eq!([status_with_bad_token(w), status_with_bad_token(w)], [401; 2]);
        assert_eq!(requests.load(Ordering::SeqCst), 2, "the status 401 is not listed");

        let deadline = Instant::now() + Duration::from_secs(60);
        while requests.load(Ordering::SeqCst) < 4 {
            assert!(Instant::now() < deadline, "the response did not expire");
            assert_eq!(w.send("GET /", "Authorization: good\r\n").status, 200);
            std::thread::sleep(Duration::from_millis(50));
        }
    });
}
