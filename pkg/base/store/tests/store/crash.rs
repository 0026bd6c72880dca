//! A killed process loses nothing that it had acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use svcnet_store::{Change, CollectionSpec, Key, Range, Store, Template, Write};

const DIR: &str = "SVCNET_STORE_CRASH_DIR";
const WRITERS: u64 = 8;
const NAMES: u64 = 40;

fn spec(name: &str, volatile: bool) -> CollectionSpec {
    CollectionSpec {
        name: name.to_string(),
        volatile,
        encrypted: false,
    }
}

fn open(dir: &Path) -> Store {
    Store::open(dir, &[spec("services", false), spec("leases", true)]).unwrap()
}

/// The child process: writes until it is killed, and prints the acknowledged writes.
#[test]
fn child_writes_until_it_is_killed() {
    let Ok(dir) = std::env::var(DIR) else { return };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .build()
        .unwrap();
    runtime.block_on(async {
        let store = open(Path::new(&dir));
        let tasks: Vec<_> = (0..WRITERS)
            .map(|w| tokio::spawn(write(store.clone(), w)))
            .collect();
        for task in tasks {
            task.await.unwrap();
        }
    });
}

/// Writes and deletes in turn, and prints each.
async fn write(store: Store, writer: u64) {
    let collection = store.collection("services").unwrap();
    let leases = store.collection("leases").unwrap();
    for iteration in 0..u64::MAX {
        let name = format!("w{writer}-{}", (iteration * 7) % NAMES);
        let key = Key::new(collection, "default", &name);
        let expect = store.get(&key).map(|e| e.revision);
        let is_delete = expect.is_some() && iteration % 5 == 0;

        let template = Template::new("v".repeat((iteration % 900) as usize).into_bytes(), Vec::new());
        let change = if is_delete {
            Change::Delete(template)
        } else {
            Change::Put(template)
        };
        let write = Write {
            key,
            change,
            expect,
            guards: Vec::new(),
        };

        if is_delete {
            print_line(&format!("deleting {name} 0 .\n"));
        }
        let committed = store.commit(write).await.unwrap();
        let verb = if is_delete { "delete" } else { "put" };
        print_line(&format!("{verb} {name} {} .\n", committed.revision));

        let lease = Key::new(leases, "default", &format!("w{writer}"));
        let expect = store.get(&lease).map(|e| e.revision);
        let change = Change::Put(Template::new(Vec::new(), Vec::new()));
        let heartbeat = Write {
            key: lease,
            change,
            expect,
            guards: Vec::new(),
        };
        store.commit(heartbeat).await.unwrap();
    }
}

/// Uses one write call, so that lines do not mix. A line that the kill has cut is ignored.
fn print_line(line: &str) {
    std::io::stdout().write_all(line.as_bytes()).unwrap();
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

/// An acknowledged change.
struct Acknowledgement {
    is_deletion: bool,
    revision: u64,
}

/// The output of the children for each name.
#[derive(Default)]
struct WriterLog {
    /// The last acknowledged change.
    acknowledged: BTreeMap<String, Acknowledgement>,
    /// Names with an unacknowledged deletion.
    deleting: BTreeSet<String>,
    count: usize,
}

impl WriterLog {
    fn record(&mut self, line: &str) -> Option<()> {
        let words: Vec<&str> = line.split(' ').collect();
        let [verb, name, revision, "."] = words[..] else {
            return None;
        };

        match verb {
            "deleting" => {
                self.deleting.insert(name.to_string());
            }
            "put" | "delete" => {
                let change = Acknowledgement {
                    is_deletion: verb == "delete",
                    revision: revision.parse().ok()?,
                };
                self.deleting.remove(name);
                self.acknowledged.insert(name.to_string(), change);
                self.count += 1;
            }
            _ => {}
        }
        Some(())
    }
}

/// Runs a child and kills it after this many acknowledgements.
fn run(dir: &Path, acknowledgements: usize) -> WriterLog {
    let child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "crash::child_writes_until_it_is_killed", "--nocapture"])
        .env(DIR, dir)
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut guard = KillOnDrop(child);
    let KillOnDrop(child) = &mut guard;
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();

    let mut log = WriterLog::default();
    while let Some(Ok(line)) = lines.next() {
        _ = log.record(&line);
        if log.count == acknowledgements {
            child.kill().unwrap();
        }
    }
    assert!(log.count >= acknowledgements, "the child ended by itself");

    log
}

#[test]
fn acknowledged_writes_survive_kill_9_and_revisions_never_go_back() {
    let dir = tempfile::tempdir().unwrap();
    let mut last_revision = 0;
    for round in 0..8 {
        let log = run(dir.path(), 50 + round * 173 % 700);

        let store = open(dir.path());
        let services = store.collection("services").unwrap();
        let stored = store.list(services, &Range::default(), None).unwrap();
        let stored: BTreeMap<_, _> = stored
            .entries
            .iter()
            .map(|(path, e)| (path.trim_start_matches("default/").to_string(), e.revision))
            .collect();

        for (name, change) in &log.acknowledged {
            assert!(
                change.revision > last_revision,
                "{name} got a revision of an earlier life"
            );

            // A later, unacknowledged change may exist too.
            match stored.get(name) {
                Some(found) if change.is_deletion => assert!(*found > change.revision, "{name}"),
                Some(found) => assert!(*found >= change.revision, "{name}"),
                None => assert!(
                    change.is_deletion || log.deleting.contains(name),
                    "{name} is lost"
                ),
            }
        }

        last_revision = store.revision();
        assert!(stored.values().all(|r| *r < last_revision));

        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(store.close());
    }
}
