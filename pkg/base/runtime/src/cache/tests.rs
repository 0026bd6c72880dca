use std::fs;
use std::time::Duration;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};

use super::*;
use crate::feature::Feature;

/// A host whose data directory is a small file system, which only this thread and its children see.
pub(crate) struct Host {
    root: tempfile::TempDir,
    pub(crate) health: Health,
}

impl Host {
    pub(crate) fn new() -> Self {
        let none: Option<&str> = None;
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();

        let host = Self {
            root: tempfile::tempdir().unwrap(),
            health: Health::default(),
        };
        fs::create_dir(host.data()).unwrap();
        mount(
            none,
            &host.data(),
            Some("tmpfs"),
            MsFlags::empty(),
            Some("size=256k"),
        )
        .unwrap();
        host
    }

    fn data(&self) -> PathBuf {
        self.root.path().join("data")
    }

    fn run(&self) -> PathBuf {
        self.root.path().join("run")
    }

    fn layout(&self) -> Layout {
        Layout::new(&self.data().join("cache"), &self.run())
    }

    fn open(&self, layout: Layout) -> Cache {
        Cache::open(layout, Owner::new("ca", "n1"), &self.health)
    }

    pub(crate) fn start(&self) -> Cache {
        self.open(self.layout())
    }

    #[expect(clippy::disallowed_methods, reason = "a temporary directory")]
    fn reboot(&self) {
        fs::remove_dir_all(self.run()).unwrap();
    }

    pub(crate) fn set_full(&self, is_full: bool) {
        let filler = self.data().join("filler");
        if is_full {
            fs::write(filler, vec![0; 1 << 20]).unwrap_err();
        } else {
            fs::remove_file(filler).unwrap();
        }
    }

    fn set_read_only(&self, is_read_only: bool) {
        let none: Option<&str> = None;
        let mut flags = MsFlags::MS_REMOUNT;
        flags.set(MsFlags::MS_RDONLY, is_read_only);
        mount(none, &self.data(), none, flags, none).unwrap();
    }

    pub(crate) fn problems(&self) -> String {
        let status = self.health.components();
        let problems = Feature::all(&status).flat_map(|(_, feature)| feature.problems);
        problems.map(|problem| problem.cause).collect()
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        _ = umount2(&self.data(), MntFlags::MNT_DETACH);
    }
}

fn text(file: &CacheFile) -> Option<String> {
    file.read().map(|bytes| String::from_utf8(bytes).unwrap())
}

fn password(cache: &Cache) -> CacheFile {
    cache.secret_file(SecretKind::BgpPassword, "ns", "router")
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_leaves_no_outdated_file() {
    assert_missed_change_is_not_read_and_is_written_again(Host::set_full).await;
}

#[tokio::test(start_paused = true)]
async fn a_read_only_disk_leaves_no_outdated_file() {
    assert_missed_change_is_not_read_and_is_written_again(Host::set_read_only).await;
}

async fn assert_missed_change_is_not_read_and_is_written_again(set_broken: fn(&Host, bool)) {
    let host = Host::new();
    let file = host.start().file("a");
    file.store("old".into());

    set_broken(&host, true);
    file.store("new".into());
    assert!(host.problems().contains("cannot write"), "{}", host.problems());
    assert_eq!(text(&file), None);
    assert_eq!(text(&host.start().file("a")), None);

    set_broken(&host, false);
    assert_eq!(text(&host.start().file("a")), None);

    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(text(&host.start().file("a")).unwrap(), "new");
    assert_eq!(host.problems(), "");
}

#[tokio::test]
async fn a_read_only_cache_is_used_until_a_reboot() {
    let host = Host::new();
    host.start().file("a").store("old".into());
    host.set_read_only(true);
    assert_eq!(text(&host.start().file("a")).unwrap(), "old");

    host.reboot();
    for _ in 0..2 {
        assert_eq!(text(&host.start().file("a")), None);
    }
}

#[tokio::test]
async fn files_of_another_cluster_are_discarded() {
    let host = Host::new();
    let cache = host.start();
    cache.file("a").store("old".into());
    password(&cache).store("old".into());

    let cache = Cache::open(host.layout(), Owner::new("other", "n1"), &host.health);
    assert_eq!(text(&cache.file("a")), None);
    assert_eq!(text(&password(&cache)), None);

    cache.file("a").store("new".into());
    assert_eq!(text(&host.start().file("a")), None);
}

#[tokio::test]
async fn unused_files_are_discarded_once_the_server_responds() {
    let host = Host::new();
    let long = "x".repeat(300);
    let cache = host.start();
    cache.file(&long).store("used".into());
    cache.file("unused").store("old".into());
    password(&cache).store("old".into());
    fs::write(host.run().join("ports.json"), "unrelated").unwrap();
    assert_eq!(text(&host.start().file("unused")).unwrap(), "old");

    let cache = host.start();
    let used = cache.file(&long);
    cache.sweep();
    assert_eq!(text(&used).unwrap(), "used");
    assert_eq!(text(&cache.file("unused")), None);
    assert_eq!(text(&password(&cache)), None);
    assert!(host.run().join("ports.json").exists());
}

#[tokio::test]
async fn secrets_survive_a_reboot_only_on_request() {
    let host = Host::new();
    for persists in [false, true] {
        let layout = host.layout().persisting_secrets(persists);
        password(&host.open(layout.clone())).store("secret".into());
        host.reboot();
        assert_eq!(password(&host.open(layout)).read().is_some(), persists);
    }

    host.start().sweep();
    assert_eq!(host.layout().files(), [] as [PathBuf; 0]);
}

#[tokio::test]
async fn a_role_that_runs_alone_has_its_own_files_and_inherits_those_of_earlier_releases() {
    let host = Host::new();
    let dns = Layout::of_role(&host.data().join("cache"), &host.run(), "dns");
    fs::create_dir(host.data().join("cache")).unwrap();
    fs::write(host.data().join("cache/a"), "earlier").unwrap();
    assert_eq!(text(&host.open(dns.clone()).file("a")).unwrap(), "earlier");

    host.start().sweep();
    assert_eq!(text(&host.open(dns).file("a")).unwrap(), "earlier");
}

#[tokio::test]
async fn files_of_earlier_releases_are_removed_unless_an_agent_owns_them() {
    let host = Host::new();
    let dns = Layout::of_role(&host.data().join("cache"), &host.run(), "dns");
    host.layout().create_directories();
    fs::write(host.data().join("cache/a"), "earlier").unwrap();
    fs::write(host.run().join("ingress-secret_ns_a.json"), "earlier").unwrap();

    let cache = host.open(dns.clone());
    let inherited = cache.file("a");
    cache.sweep();
    assert_eq!(text(&inherited).unwrap(), "earlier");
    assert_eq!(host.layout().files(), [] as [PathBuf; 0]);

    host.start().file("a").store("agent".into());
    host.open(dns).sweep();
    assert_eq!(text(&host.start().file("a")).unwrap(), "agent");
}

#[tokio::test]
async fn secrets_stay_until_their_role_is_ready_and_the_server_responds() {
    for is_server_first in [true, false] {
        let host = Host::new();
        let cache = host.start();
        password(&cache).store("needed".into());
        cache
            .secret_file(SecretKind::BgpPassword, "ns", "unused")
            .store("old".into());

        let cache = host.start();
        cache.keep_secrets(SecretKind::BgpPassword);
        if is_server_first {
            cache.sweep();
            assert_eq!(host.layout().files().len(), 2);
        }

        let needed = password(&cache);
        cache.sweep_secrets(SecretKind::BgpPassword);
        if !is_server_first {
            assert_eq!(host.layout().files().len(), 2);
            cache.sweep();
        }
        assert_eq!(text(&needed).unwrap(), "needed");
        assert_eq!(host.layout().files().len(), 1);
    }
}

#[tokio::test]
async fn journals_that_missed_a_rollback_are_discarded() {
    let host = Host::new();
    host.start().file("new.journal").store("#0\n".into());
    assert!(host.start().is_exhaustive());

    fs::write(host.data().join("cache/old.journal"), "+a 1\n").unwrap();
    let cache = host.start();
    assert!(!cache.is_exhaustive());
    assert_eq!(text(&cache.file("new.journal")), None);
    assert_eq!(text(&cache.file("old.journal")).unwrap(), "+a 1\n");
}

#[tokio::test]
async fn a_role_that_runs_alone_discards_its_files_after_a_rollback() {
    let host = Host::new();
    let dns = Layout::of_role(&host.data().join("cache"), &host.run(), "dns");
    host.open(dns.clone()).file("a.journal").store("#0\n".into());

    fs::write(host.data().join("cache/a.journal"), "+a 1\n").unwrap();
    assert_eq!(text(&host.open(dns).file("a.journal")), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn other_tasks_run_during_disk_work() {
    let task = tokio::spawn(async {
        let (sender, receiver) = std::sync::mpsc::channel();
        tokio::spawn(async move { sender.send(()) });
        block_in_place(|| receiver.recv_timeout(Duration::from_secs(60)).unwrap());
    });
    task.await.unwrap();
}
