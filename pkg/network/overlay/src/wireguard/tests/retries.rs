//! When an unresponsive channel tries another endpoint, and when it restarts.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use svcnet_netlink::wireguard::Peer;

use super::{lose_probes, parse, set_clock_back};
use crate::wireguard::peer_state::{HandshakeAttempt, PeerState};

/// Loses one probe per second, and returns the attempts that have an endpoint.
fn attempts(state: &mut PeerState, seconds: u32) -> Vec<HandshakeAttempt> {
    let mut attempts = Vec::new();
    for _ in 0..seconds {
        lose_probes(&mut state.direct, 1);
        if let Some(attempt) = state.direct.next_attempt()
            && attempt.endpoint.is_some()
        {
            attempts.push(attempt);
        }
    }
    attempts
}

fn restart(endpoint: SocketAddr) -> HandshakeAttempt {
    HandshakeAttempt {
        endpoint: Some(endpoint),
        restarts: true,
    }
}

fn retry(endpoint: SocketAddr) -> HandshakeAttempt {
    HandshakeAttempt {
        endpoint: Some(endpoint),
        restarts: false,
    }
}

#[test]
fn a_silent_channel_tries_each_endpoint_and_forgets_the_clock_of_a_restarted_peer() {
    let first: SocketAddr = parse("192.0.2.1:1");
    let second: SocketAddr = parse("192.0.2.2:2");
    let mut state = PeerState::default();
    state.direct.set_candidates(vec![first, second]);

    assert_eq!(
        attempts(&mut state, 18),
        [
            restart(first),
            restart(second),
            restart(first),
            retry(second),
            retry(first)
        ]
    );

    set_clock_back(&mut state);
    assert_eq!(attempts(&mut state, 6), [restart(first), retry(second)]);
}

/// Loses one probe per second, and counts the restarts.
fn restarts(state: &mut PeerState, seconds: u32) -> usize {
    let attempts = attempts(state, seconds);
    attempts.iter().filter(|attempt| attempt.restarts).count()
}

/// Completes a handshake at this time of the local clock, and answers probes for a while.
fn use_session(state: &mut PeerState, time: u64, seconds: u32) {
    state.direct.observe(&Peer {
        endpoint: Some(parse("192.0.2.1:1")),
        last_handshake: Some(SystemTime::UNIX_EPOCH + Duration::from_secs(time)),
        ..Peer::default()
    });
    for _ in 0..seconds {
        state.direct.record_sent();
        state.direct.record_reply(Duration::ZERO);
        state.direct.expire_probe();
    }
}

#[test]
fn the_session_of_a_restarted_peer_outlasts_a_short_outage() {
    let mut state = PeerState::default();
    use_session(&mut state, 5000, 1);
    set_clock_back(&mut state);
    assert_eq!(restarts(&mut state, 3), 1, "the peer may have no session");

    state.set_time(2000);
    for time in [6000, 1000] {
        use_session(&mut state, time, 100);
        assert_eq!(restarts(&mut state, 59), 0);
    }
    assert_eq!(restarts(&mut state, 1), 1, "the peer may have lost the session");

    use_session(&mut state, 2000, 1);
    assert_eq!(restarts(&mut state, 178), 0, "the peer's clock is forgotten");
}

/// If the clocks of both nodes were set back, each rejects the other's handshakes.
#[test]
fn a_session_that_cannot_be_renewed_after_a_clock_step_restarts_when_it_expires() {
    let mut state = PeerState::default();
    use_session(&mut state, 5000, 100);
    set_clock_back(&mut state);
    use_session(&mut state, 5000, 80);

    assert_eq!(restarts(&mut state, 2), 0);
    assert_eq!(restarts(&mut state, 1), 1);
    assert_eq!(restarts(&mut state, 179), 0);
}

/// A peer behind a strict NAT must start the handshake. If its timestamps have fallen, only a restart accepts it.
#[test]
fn a_silent_channel_restarts_once_in_each_lifetime_of_a_session() {
    let mut state = PeerState::default();
    use_session(&mut state, 5000, 100);
    assert_eq!(restarts(&mut state, 79), 0, "the session has not expired");

    for _ in 0..3 {
        assert_eq!(restarts(&mut state, 1), 1);
        assert_eq!(restarts(&mut state, 179), 0);
    }
}

#[test]
fn a_channel_that_drops_probes_but_renews_its_session_does_not_restart() {
    let mut state = PeerState::default();
    use_session(&mut state, 5000, 1);
    for time in [5120, 5240, 5360] {
        assert_eq!(restarts(&mut state, 120), 0);
        use_session(&mut state, time, 0);
    }
}

/// The relayed channel is not probed while the direct one responds.
#[test]
fn an_idle_channel_does_not_restart_during_its_first_handshakes() {
    let mut state = PeerState::default();
    use_session(&mut state, 5000, 1);
    for _ in 0..1000 {
        state.direct.expire_probe();
        state.direct.clear_results();
    }
    state.direct.observe(&Peer {
        endpoint: Some(parse("192.0.2.1:1")),
        received_bytes: 1000,
        ..Peer::default()
    });

    assert_eq!(restarts(&mut state, 59), 0);
    assert_eq!(restarts(&mut state, 1), 1);
}
