use std::os::unix::fs::MetadataExt as _;

use bytes::BufMut as _;
use svcnet_files::identity::MARKER_FILE;

use super::*;

/// A snapshot with two Namespaces, and without its checksum.
fn snapshot(cluster: &str, revision: u64) -> Vec<u8> {
    let mut file = format!("svcnet-snapshot 1 {revision} 2\n").into_bytes();
    for (path, uid) in [("/default", "other"), ("/kube-system", cluster)] {
        let value = format!(r#"{{"metadata":{{"uid":"{uid}"}}}}"#);
        file.put_u16(10);
        file.put_u16(path.len().try_into().unwrap());
        file.put_u32(value.len().try_into().unwrap());
        file.put_u64(1);
        file.extend(format!("namespaces{path}{value}").bytes());
    }
    file
}

fn job(host: &Path, cluster: &'static str, revision: u64) -> Job {
    Job {
        schedule: "0 */12 * * *".parse().unwrap(),
        zone: TimeZone::UTC,
        directory: host.join("nas"),
        data_dir: host.join(cluster),
        node: "n1".to_string(),
        cluster: OnceLock::new(),
        retention: NonZeroUsize::new(2).unwrap(),
        source: Box::new(move || {
            Ok(snapshot(cluster, revision)
                .chunks(7)
                .map(Bytes::copy_from_slice)
                .collect())
        }),
    }
}

/// Runs the job as a server that has just started, and returns the time of its newest snapshot.
fn start(job: &Job, now: &str) -> String {
    let mut last = None;
    job.run(&mut last, now.parse().unwrap()).unwrap();
    last.unwrap().to_string()
}

#[track_caller]
fn assert_waits(job: &Job) {
    let error = job.run(&mut None, Timestamp::now()).unwrap_err();
    assert!(error.is::<Absent>(), "{error:#}");
}

fn revisions(host: &Path, cluster: &str) -> Vec<u64> {
    let files = Files {
        directory: &host.join("nas"),
        node: "n1",
        cluster,
    };
    files.list().unwrap().iter().map(|saved| saved.revision).collect()
}

fn file_names(directory: &Path) -> BTreeSet<String> {
    let entries = fs::read_dir(directory).unwrap();
    entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect()
}

#[test]
fn missed_runs_are_made_up_once() {
    let dir = tempfile::tempdir().unwrap();
    let job = job(dir.path(), "a", 1);

    assert_eq!(start(&job, "2026-03-01T09:30:00.5Z"), "2026-03-01T09:30:00Z");
    assert_eq!(start(&job, "2026-03-01T11:59:59Z"), "2026-03-01T09:30:00Z");
    assert_eq!(start(&job, "2026-03-09T08:00:00Z"), "2026-03-09T08:00:00Z");
    assert_eq!(start(&job, "2026-03-09T08:00:05Z"), "2026-03-09T08:00:00Z");

    let file = job.directory.join("scheduled-n1-20260309T080000Z.snapshot");
    assert_eq!(fs::read(&file).unwrap(), snapshot("a", 1));
    assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o600);
    assert_eq!(job.directory.metadata().unwrap().mode() & 0o777, 0o700);
}

#[test]
fn only_own_files_are_deleted_and_only_after_a_success() {
    let dir = tempfile::tempdir().unwrap();
    let old = ["20260101", "20260102", "20260103"].map(|day| format!("scheduled-n1-{day}T000000Z.snapshot"));
    let foreign = [
        "manual.snapshot",
        "scheduled-n1-2-20250101T000000Z.snapshot",
        "scheduled-n1-20250101T000000Z.snapshot.keep",
        "scheduled-n1-20990101T000000Z.snapshot",
    ];
    let nas = dir.path().join("nas");
    fs::create_dir(&nas).unwrap();
    for name in old.iter().map(String::as_str).chain(foreign) {
        fs::write(nas.join(name), snapshot("a", 1)).unwrap();
    }
    fs::write(nas.join("scheduled-n1-20240101T000000Z.snapshot"), "damaged").unwrap();
    let before = file_names(&nas);

    let failing = Job {
        cluster: "a".to_string().into(),
        source: Box::new(|| Err(anyhow!("no key"))),
        ..job(dir.path(), "a", 2)
    };
    let mut last = None;
    let result = failing.run(&mut last, "2026-03-01T00:00:00Z".parse().unwrap());
    assert_eq!(result.unwrap_err().to_string(), "no key");
    assert_eq!(last.unwrap().to_string(), "2026-01-03T00:00:00Z");
    assert_eq!(
        Vec::from_iter(file_names(&nas).symmetric_difference(&before)),
        [MARKER_FILE]
    );

    start(&job(dir.path(), "a", 2), "2026-03-01T00:00:00Z");
    let after = file_names(&nas);
    assert_eq!(Vec::from_iter(before.difference(&after)), [&old[0], &old[1]]);
}

#[test]
fn a_new_cluster_neither_replaces_nor_prunes_the_snapshots_of_another() {
    let dir = tempfile::tempdir().unwrap();
    start(&job(dir.path(), "lost", 1), "2026-03-01T00:00:00Z");
    for day in 1..=4 {
        start(&job(dir.path(), "new", day), &format!("2026-03-0{day}T00:00:00Z"));
    }

    assert_eq!(revisions(dir.path(), "lost"), [1]);
    assert_eq!(revisions(dir.path(), "new"), [3, 4]);
}

#[test]
fn neither_a_wrong_clock_nor_a_rollback_prunes_the_newest() {
    let dir = tempfile::tempdir().unwrap();
    for (revision, year) in [(10, 2025), (20, 2026), (30, 1971), (40, 2027)] {
        start(
            &job(dir.path(), "a", revision),
            &format!("{year}-03-01T00:00:00Z"),
        );
    }
    assert_eq!(revisions(dir.path(), "a"), [30, 20, 40]);

    start(&job(dir.path(), "a", 5), "2028-03-01T00:00:00Z");
    assert_eq!(revisions(dir.path(), "a"), [30, 40, 5]);
}

#[test]
fn snapshots_wait_for_their_directory() {
    for is_upgrade in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let job = job(dir.path(), "a", 1);
        start(&job, "2026-03-01T00:00:00Z");
        if is_upgrade {
            fs::remove_file(job.directory.join(MARKER_FILE)).unwrap();
            crate::disks::registry(&job.data_dir)
                .forget(&job.directory)
                .unwrap();
            svcnet_files::replace(&job.data_dir.join(crate::contents::NODE_KUBECONFIG), b"", 0o600).unwrap();
            let schedule = Schedule(Some(job.schedule.clone()));
            schedule.expect_directory(&job.directory, &job.data_dir).unwrap();
        }

        let away = dir.path().join("away");
        fs::rename(&job.directory, &away).unwrap();
        assert_waits(&job);
        fs::create_dir(&job.directory).unwrap();
        assert_waits(&job);

        fs::rename(&away, &job.directory).unwrap();
        start(&job, "2026-03-02T00:00:00Z");
        assert_eq!(revisions(dir.path(), "a"), [1, 1]);
        assert!(job.directory.join(MARKER_FILE).exists());
    }
}

#[test]
fn a_deleted_folder_of_the_data_directory_is_created_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut job = job(dir.path(), "a", 1);
    job.directory = job.data_dir.join("snapshots");
    start(&job, "2026-03-01T00:00:00Z");

    fs::rename(&job.directory, dir.path().join("away")).unwrap();
    assert_eq!(start(&job, "2026-03-01T01:00:00Z"), "2026-03-01T01:00:00Z");
}

#[test]
fn a_folder_of_the_data_directory_is_recorded_only_if_it_leads_elsewhere() {
    for is_link in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut job = job(dir.path(), "a", 1);
        job.directory = job.data_dir.join("snapshots");
        if is_link {
            fs::create_dir(&job.data_dir).unwrap();
            std::os::unix::fs::symlink(dir.path(), &job.directory).unwrap();
        }
        start(&job, "2026-03-01T00:00:00Z");

        let recorded = crate::disks::registry(&job.data_dir).entries().unwrap();
        assert_eq!(recorded.contains_key(&job.directory), is_link);
        assert!(job.directory.join(MARKER_FILE).exists());
    }
}

fn parse_error(text: &str) -> String {
    text.parse::<Schedule>().unwrap_err()
}

#[test]
fn schedules_that_never_fire_are_refused() {
    assert_eq!("off".parse(), Ok(Schedule(None)));
    assert!("0 0 29 2 *".parse::<Schedule>().is_ok());

    assert!(parse_error("0 0 30 2 *").contains("matches no date"));
    assert!(parse_error("daily").contains("expected exactly 5 fields"));
}
