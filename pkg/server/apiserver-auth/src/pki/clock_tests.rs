//! Certificates under a wrong clock, with injected time.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use rcgen::{CertificateParams, CertificateSigningRequestParams, KeyPair};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, UnixTime};

use super::clock::{HostTime, PLAUSIBLE_TIME_MIN};
use super::{Authority, ClientName, KUBELET_CLIENT, Serving};
use crate::from_certificate;
use crate::pki::DEFAULT_CERTIFICATE_LIFETIME;

const DAY: i64 = 24 * 60 * 60;
const YEAR: i64 = 365 * DAY;
/// 2027-01-01, when the certificates of a server without a clock expire.
const NEW_YEAR: i64 = PLAUSIBLE_TIME_MIN + YEAR;
const NODE: ClientName<'_> = ClientName {
    user: "system:node:n2",
    group: "system:nodes",
};
const ADMIN: ClientName<'_> = ClientName {
    user: "svcnet-admin",
    group: "system:masters",
};

struct Host {
    dir: tempfile::TempDir,
    time: Arc<Mutex<HostTime>>,
    authority: Arc<Authority>,
}

impl Host {
    fn boot(now: i64) -> Self {
        Self::open(tempfile::tempdir().unwrap(), now)
    }

    fn reboot(self, now: i64) -> Self {
        Self::open(self.dir, now)
    }

    /// Simulates an upgrade from a release that kept no clock history.
    fn upgrade(self, now: i64) -> Self {
        std::fs::remove_file(self.dir.path().join("clock.json")).unwrap();
        self.reboot(now)
    }

    fn open(dir: tempfile::TempDir, now: i64) -> Self {
        let time = Arc::new(Mutex::new(HostTime {
            now,
            monotonic: Instant::now(),
        }));
        let source = time.clone();
        let source = Box::new(move || *source.lock().unwrap());
        let authority =
            Arc::new(Authority::open_with(dir.path(), DEFAULT_CERTIFICATE_LIFETIME, source).unwrap());
        authority.clock.read();
        Self { dir, time, authority }
    }

    fn set_clock(&self, now: i64) {
        self.time.lock().unwrap().now = now;
        self.authority.clock.read();
    }

    fn run_for(&self, days: i64) {
        for _ in 0..days {
            let mut time = self.time.lock().unwrap();
            time.now += DAY;
            time.monotonic += Duration::from_secs(DAY.unsigned_abs());
            drop(time);
            self.authority.clock.read();
        }
    }

    fn issue(&self, name: ClientName<'_>) -> String {
        let key = KeyPair::generate().unwrap();
        let request = CertificateParams::default().serialize_request(&key).unwrap();
        let parsed = CertificateSigningRequestParams::from_pem(&request.pem().unwrap()).unwrap();
        self.authority.sign_node(&parsed, name, None).unwrap()
    }

    /// Whether the handshake and the authentication accept a certificate.
    fn accepts(&self, pem: &str) -> bool {
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let seconds = self.time.lock().unwrap().now.unsigned_abs();
        let now = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        let verifier = self.authority.client_verifier().unwrap();
        let is_verified = verifier.verify_client_cert(&der, &[], now).is_ok();

        assert_eq!(from_certificate(&der, &self.authority).is_some(), is_verified);
        is_verified
    }

    /// The validity of the certificates that others verify by their own clocks, after a renewal.
    fn peer_validities(&self) -> [std::ops::Range<i64>; 2] {
        Serving::open(self.authority.clone(), ["box".to_string()].into()).unwrap();
        let serving = std::fs::read_to_string(self.dir.path().join("serving.crt")).unwrap();
        let (client, _) = self.authority.client_pair(KUBELET_CLIENT, ADMIN, None).unwrap();
        [validity(&serving), validity(&client)]
    }

    fn admin_certificate(&self) -> String {
        let (certificate, _) = self.authority.client_pair("admin", ADMIN, None).unwrap();
        certificate
    }
}

fn validity(pem: &str) -> std::ops::Range<i64> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
    let (_, certificate) = x509_parser::parse_x509_certificate(&der).unwrap();
    let validity = certificate.validity();
    validity.not_before.timestamp()..validity.not_after.timestamp()
}

#[test]
fn nodes_of_a_first_boot_in_1970_get_one_lifetime_after_the_clock_is_set() {
    for set_to in [NEW_YEAR - 6 * DAY, NEW_YEAR + DAY, NEW_YEAR + 5 * YEAR] {
        for is_upgrade in [false, true] {
            let mut host = Host::boot(100);
            let node = host.issue(NODE);
            let admin = host.admin_certificate();
            let hash = host.authority.sha256_hex();

            assert_eq!(validity(&node), 0..NEW_YEAR);
            assert!(host.accepts(&node));
            assert!(host.accepts(&admin));
            assert!(
                host.peer_validities()
                    .iter()
                    .all(|range| range.contains(&100) && range.contains(&set_to))
            );

            if is_upgrade {
                host = host.upgrade(set_to);
            } else {
                host.set_clock(set_to);
                assert!(host.authority.clock.changed().now_or_never().is_some());
            }

            assert!(host.accepts(&node));
            assert!(host.accepts(&host.admin_certificate()));
            assert_eq!(host.peer_validities(), [0..set_to + YEAR, 0..set_to + YEAR]);
            assert_eq!(host.authority.sha256_hex(), hash, "tokens contain it");
            assert!(validity(host.authority.pem()).contains(&set_to));

            host.run_for(200);
            assert!(!host.accepts(&admin), "only nodes get more time");

            // Further boots without a clock do not add time.
            let host = host.reboot(100);
            host.set_clock(set_to + 200 * DAY);
            host.run_for(164);

            assert!(host.accepts(&node));

            host.run_for(2);
            assert!(!host.accepts(&node));
        }
    }
}

#[test]
fn a_clock_in_the_future_locks_nobody_out_and_leaves_no_trace() {
    let correct_time = NEW_YEAR;
    let wrong_time = NEW_YEAR + 13 * YEAR;

    for is_reboot in [false, true] {
        let mut host = Host::boot(correct_time - 400 * DAY);
        host.run_for(40);
        let expired = host.issue(ClientName {
            user: "system:node:gone",
            ..NODE
        });
        host.run_for(380);
        let node = host.issue(NODE);

        if is_reboot {
            host = host.reboot(wrong_time);
        } else {
            host.set_clock(wrong_time);
        }

        assert!(host.accepts(&node));
        assert!(host.accepts(&host.admin_certificate()));
        assert!(is_reboot || !host.accepts(&expired));
        assert!(
            host.peer_validities()
                .iter()
                .all(|range| range.contains(&correct_time) && range.contains(&wrong_time))
        );

        let renewed = host.issue(NODE);

        let correct_time = correct_time + 20 * DAY;
        host.set_clock(correct_time);
        assert!(host.accepts(&node));
        assert!(host.accepts(&renewed));
        assert!(validity(&host.admin_certificate()).contains(&correct_time));

        host.run_for(1);
        assert_eq!(validity(&host.issue(NODE)).end, correct_time + DAY + YEAR);
        assert_eq!(validity(&host.admin_certificate()).end, correct_time + DAY + YEAR);

        host.run_for(400);
        assert!(!host.accepts(&node));
    }
}

#[test]
fn a_first_boot_in_the_future_is_corrected() {
    let host = Host::boot(NEW_YEAR + 30 * YEAR);
    let node = host.issue(NODE);
    host.peer_validities();
    host.set_clock(NEW_YEAR);

    assert!(host.accepts(&node));
    assert!(validity(host.authority.pem()).contains(&NEW_YEAR));

    host.run_for(1);
    assert_eq!(host.peer_validities()[0], 0..NEW_YEAR + DAY + YEAR);
}

#[test]
fn ordinary_expiry_stands_through_restarts_upgrades_and_jumps() {
    let host = Host::boot(NEW_YEAR);
    let node = host.issue(NODE);
    host.run_for(300);
    let host = host.reboot(NEW_YEAR + 320 * DAY);
    host.run_for(44);

    assert!(host.accepts(&node));

    host.run_for(2);
    assert!(!host.accepts(&node));

    let host = host.upgrade(NEW_YEAR + 367 * DAY);
    assert!(!host.accepts(&node));

    host.set_clock(NEW_YEAR + 9 * YEAR);
    assert!(!host.accepts(&node));
}

#[test]
fn certificates_issued_in_1970_last_from_the_latest_known_time() {
    let host = Host::boot(NEW_YEAR + YEAR).reboot(100);
    assert_eq!(validity(&host.issue(NODE)), 0..NEW_YEAR + 2 * YEAR);

    // Without a history, the CA's own certificates provide the time.
    let host = Host::boot(NEW_YEAR + YEAR);
    host.admin_certificate();
    assert_eq!(validity(&host.upgrade(100).issue(NODE)), 0..NEW_YEAR + 2 * YEAR);
}

#[test]
fn a_clock_is_not_settled_after_a_boot_or_a_step() {
    let host = Host::boot(NEW_YEAR);
    assert!(!host.authority.clock.is_settled());

    host.run_for(1);
    assert!(host.authority.clock.is_settled());

    host.set_clock(NEW_YEAR + YEAR);
    assert!(!host.authority.clock.is_settled());
}
