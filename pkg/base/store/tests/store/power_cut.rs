//! Power failures of a whole file system: an image without the data that the kernel had not written yet.
//! `test/vm/power-cut` does the same to a server, on a disk that also loses its cache.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use svcnet_store::{Change, CollectionSpec, Key, Range, Store, Template, Write};

const DIR: &str = "SVCNET_STORE_CUT_DIR";
const WRITES: &str = "SVCNET_STORE_CUT_WRITES";
const CUTS: usize = 5;
/// Sizes below and above sled's limit for its log.
const SIZES: [usize; 7] = [1_000, 300_000, 4_000, 20_000, 1_000_000, 60_000, 150_000];

fn open(dir: &Path) -> Store {
    let spec = CollectionSpec {
        name: "configmaps".to_string(),
        ..CollectionSpec::default()
    };
    Store::open(dir, &[spec]).unwrap()
}

/// Runs on the file system with the power failure, and does nothing by itself.
#[tokio::test]
async fn child_writes_objects_of_all_sizes() {
    let Some(dir) = std::env::var_os(WRITES).map(PathBuf::from) else {
        return;
    };

    let store = open(&dir);
    for (iteration, size) in SIZES.into_iter().cycle().enumerate() {
        let name = format!("c{}", iteration % 17);
        let key = Key::new(store.collection("configmaps").unwrap(), "default", &name);
        let write = Write {
            expect: store.get(&key).map(|entry| entry.revision),
            key,
            change: Change::Put(Template::new(vec![b'x'; size], Vec::new())),
            guards: Vec::new(),
        };

        let committed = store.commit(write).await.unwrap();
        println!("made default/{name} {}", committed.revision);
    }
}

/// The last acknowledged revision of each object.
type Acknowledged = Arc<Mutex<BTreeMap<String, u64>>>;

/// Starts the writer, and collects its acknowledgements.
fn spawn_writer(dir: &Path) -> (Child, Acknowledged) {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args([
            "--exact",
            "power_cut::child_writes_objects_of_all_sizes",
            "--nocapture",
        ])
        .env(WRITES, dir)
        .env_remove(DIR)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();

    let revisions = Acknowledged::default();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let recorded = revisions.clone();
    std::thread::spawn(move || {
        for line in lines.map_while(Result::ok) {
            // The first one follows the test harness's own output.
            if let Some((path, revision)) = line
                .split_once("made ")
                .and_then(|(_, rest)| rest.split_once(' '))
            {
                recorded
                    .lock()
                    .unwrap()
                    .insert(path.to_string(), revision.parse().unwrap());
            }
        }
    });
    (child, revisions)
}

fn last_revision(revisions: &Acknowledged) -> u64 {
    revisions.lock().unwrap().values().max().copied().unwrap_or(0)
}

fn run(command: &str) {
    let status = Command::new("sh").args(["-ec", command]).status().unwrap();
    assert!(status.success(), "{command}");
}

/// Runs in the mount namespace, and does nothing by itself.
#[tokio::test]
async fn child_cuts_the_power() {
    let Some(dir) = std::env::var_os(DIR) else { return };
    std::env::set_current_dir(dir).unwrap();
    run("mkdir live cut; truncate -s 256M image");
    run("PATH=$PATH:/sbin:/usr/sbin mke2fs -q -t ext4 image");
    run("mount -o loop image live");

    let (mut child, revisions) = spawn_writer(Path::new("live/store"));
    for cut in 0..CUTS {
        let objects_min = (cut + 1) * 9;

        let start_revision = last_revision(&revisions);
        while last_revision(&revisions) < start_revision + 9
            || revisions.lock().unwrap().len() < objects_min.min(17)
        {
            assert!(child.try_wait().unwrap().is_none(), "the writer has ended");
            std::thread::sleep(Duration::from_millis(2));
        }

        // Cut at another moment of a write each time. Everything acknowledged by then is on the disk.
        std::thread::sleep(Duration::from_millis(3 * cut as u64));
        run(&format!("kill -STOP {}", child.id()));
        let acknowledged = revisions.lock().unwrap().clone();
        run(&format!(
            "cp --sparse=always image image-cut; kill -CONT {}; mount -o loop image-cut cut",
            child.id()
        ));

        let store = open(Path::new("cut/store"));
        let maps = store.collection("configmaps").unwrap();
        let list = store.list(maps, &Range::default(), None).unwrap().entries;
        let stored: BTreeMap<_, _> = list
            .iter()
            .map(|(path, entry)| (path.to_string(), entry))
            .collect();
        for (path, revision) in &acknowledged {
            let found = stored
                .get(path)
                .unwrap_or_else(|| panic!("cut {cut}: {path} was acknowledged"));
            assert!(
                found.revision >= *revision,
                "cut {cut}: {path} is older than acknowledged"
            );
        }

        store.close().await;
        drop(store);
        run("umount cut");
    }

    child.kill().unwrap();
    child.wait().unwrap();
    run("umount live");
}

#[test]
fn a_power_cut_loses_nothing_acknowledged() {
    let dir = tempfile::tempdir().unwrap();
    let mut child = Command::new("unshare")
        .args([
            "--mount",
            "--propagation",
            "private",
            "--pid",
            "--fork",
            "--kill-child",
            "--mount-proc",
        ])
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", "power_cut::child_cuts_the_power", "--nocapture"])
        .env(DIR, dir.path())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();

    let mut text = String::new();
    child.stdout.take().unwrap().read_to_string(&mut text).unwrap();
    child.stderr.take().unwrap().read_to_string(&mut text).unwrap();
    assert!(
        child.wait().unwrap().success() && text.contains("1 passed"),
        "{text}"
    );
}
