use std::pin::pin;
use std::sync::mpsc;
use std::time::Duration;

use futures::FutureExt as _;
use tokio::runtime::Runtime;

use super::*;

const MIB: usize = 1 << 20;
const TIMEOUT: Duration = Duration::from_secs(60);

fn allowance(budget: &Budget, name: &str) -> Allowance {
    let user = User::new(name, ["system:nodes".to_string()]);
    budget.allowance(&user, None, CancellationToken::new())
}

#[test]
fn the_service_accounts_of_a_namespace_are_one_client() {
    let budget = Budget::new(Limits::default());
    let reservations = ["a", "b"].map(|name| {
        let allowance = allowance(&budget, &format!("system:serviceaccount:red:{name}"));
        allowance.upload(3 * MIB).unwrap()
    });

    let result = allowance(&budget, "system:serviceaccount:red:c").upload(3 * MIB);
    assert_eq!(result.unwrap_err().reason, Reason::TooManyRequests);
    assert!(
        allowance(&budget, "system:serviceaccount:blue:c")
            .upload(3 * MIB)
            .is_ok()
    );

    drop(reservations);
}

#[tokio::test(start_paused = true)]
async fn nodes_get_through_when_other_clients_have_used_everything() {
    let budget = Budget::new(Limits::default());
    let mut reservations = Vec::new();
    for index in 0..200 {
        let allowance = allowance(&budget, &format!("user-{index}"));
        for bytes in [MIB, MIB / 8, MIB / 64, 1024] {
            let job = allowance.job();
            let mut download = allowance.download();
            job.try_reserve(bytes);
            download.try_reserve(bytes);
            reservations.push((allowance.upload(bytes), job, download));
        }
    }

    let late = allowance(&budget, "late");
    assert!(late.upload(MIB / 2).is_err());

    let error = late.job().reserve(MIB / 2).await.unwrap_err();
    assert_eq!(error.reason, Reason::TooManyRequests);

    let node = allowance(&budget, "system:node:n1");
    assert!(node.upload(3 * MIB).is_ok());
    assert!(node.job().try_reserve(4 * MIB));
    assert!(node.download().try_reserve(4 * MIB));
}

#[tokio::test(start_paused = true)]
async fn jobs_that_do_not_fit_run_one_at_a_time() {
    let budget = Budget::new(Limits::default());
    let first = allowance(&budget, "a").job();
    first.reserve(100 * MIB).await.unwrap();
    assert!(first.try_reserve(200 * MIB), "the holder never waits");

    let second = allowance(&budget, "system:node:n1").job();
    let mut waiting = pin!(second.reserve(100 * MIB));
    assert!(waiting.as_mut().now_or_never().is_none());
    assert!(allowance(&budget, "b").job().try_reserve(MIB));

    drop(first);
    waiting.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_stalled_download_is_disconnected_only_when_it_is_in_the_way() {
    let limits = Limits::default();
    let budget = Budget::new(limits);
    let slow = allowance(&budget, "slow");
    let mut download = slow.download();
    download.reserve(100 * MIB).await.unwrap();
    let unread = Arc::new(download).attach("events".into());

    let mut other = allowance(&budget, "other").download();
    assert!(other.reserve(100 * MIB).await.is_err());

    tokio::time::sleep(limits.request_max).await;
    other.reserve(MIB).await.unwrap();
    assert!(!slow.abort.is_cancelled());

    let disconnect = async {
        slow.abort.cancelled().await;
        drop(unread);
    };
    let (reserved, ()) = tokio::join!(other.reserve(100 * MIB), disconnect);
    reserved.unwrap();
}

#[test]
fn heartbeats_and_committed_writes_pass_a_full_allowance() {
    let budget = Budget::new(Limits::default());
    let operator = allowance(&budget, "operator");
    let jobs: Vec<Job> = (0..400).map(|_| operator.job()).collect();
    let admitted = jobs.iter().filter(|job| job.try_reserve(64 << 10)).count();

    assert!(admitted < jobs.len());

    assert!(operator.clone().for_heartbeats().job().try_reserve(64 << 10));

    let committed = operator.job();
    assert!(!committed.try_reserve(64 << 10));

    committed.record_commit();
    assert!(committed.try_reserve(64 << 10));
}

#[tokio::test(start_paused = true)]
async fn uploads_are_refused_only_by_a_full_queue_or_after_waiting() {
    check_upload_queue(256, 96).await;
    check_upload_queue(1024, 448).await;
}

async fn check_upload_queue(memory_mib: u64, length: usize) {
    let budget = Budget::new(Limits::default());
    budget.set_memory(memory_mib << 20);
    let helm = allowance(&budget, "helm");
    let bytes = 200_000;
    let mut admitted: Vec<_> = std::iter::from_fn(|| helm.upload(bytes).ok()).collect();

    let mut queue = Vec::new();
    let refusal = loop {
        let mut upload = Box::pin(helm.reserve_upload(bytes));
        match upload.as_mut().now_or_never() {
            Some(result) => break result.unwrap_err(),
            None => queue.push(upload),
        }
    };
    assert_eq!(refusal.reason, Reason::TooManyRequests);
    assert_eq!(queue.len(), length);
    assert!(queue.len() < (budget.connection_window_bytes() / STREAM_WINDOW_BYTES) as usize);

    assert!(helm.request(1000).is_ok());
    assert!(allowance(&budget, "other").upload(bytes).is_ok());

    admitted.pop();
    let _first = queue.remove(0).await.unwrap();
    assert_eq!(queue.remove(0).await.unwrap_err().reason, Reason::TooManyRequests);
}

#[tokio::test(start_paused = true)]
async fn the_waits_of_a_write_share_one_deadline() {
    let budget = Budget::new(Limits::default());
    let mut helm = allowance(&budget, "helm");
    let running = helm.job();
    assert!(running.try_reserve(6 * MIB));

    helm.start_deadline();
    tokio::time::sleep(memory::WAIT_MAX * 2).await;
    assert!(helm.job().reserve(MIB).now_or_never().unwrap().is_err());
}

fn is_overflow_slot_free(budget: &Budget) -> bool {
    allowance(budget, "other").job().try_reserve(usize::MAX)
}

#[tokio::test(start_paused = true)]
async fn a_backlog_neither_takes_the_overflow_slot_nor_stops_its_running_jobs() {
    let budget = Budget::new(Limits::default());
    let [first, second, third] = [(); 3].map(|()| allowance(&budget, "helm").job());
    assert!(first.try_reserve(3 * MIB));
    assert!(second.try_reserve(3 * MIB));

    let mut waiting = pin!(third.reserve(3 * MIB));
    assert!(waiting.as_mut().now_or_never().is_none());
    assert!(first.try_reserve(4 * MIB));
    assert!(is_overflow_slot_free(&budget));

    drop(first);
    waiting.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_job_keeps_only_its_objects_while_it_waits_for_a_webhook() {
    for parser_bytes in [5 * MIB, 64 * MIB] {
        let budget = Budget::new(Limits::default());
        let helm = allowance(&budget, "helm");
        let job = helm.job();
        job.reserve_for_parser(parser_bytes).await.unwrap();
        job.reserve(MIB).await.unwrap();

        job.prepare_wait();
        assert!(is_overflow_slot_free(&budget));
        assert!(helm.job().try_reserve(5 * MIB));
        assert!(!helm.job().try_reserve(5 * MIB + 1));
    }
}

#[test]
fn the_heaviest_write_needs_the_overflow_slot_only_on_a_small_server() {
    for (memory_mib, is_free) in [(256, false), (768, true)] {
        let budget = Budget::new(Limits::default());
        budget.set_memory(memory_mib << 20);
        let job = allowance(&budget, "helm").job();
        assert!(job.try_reserve(OBJECT_MEMORY_MAX * WRITE_COPIES));

        job.prepare_wait();
        assert_eq!(is_overflow_slot_free(&budget), is_free);
    }
}

/// Spawns an offloaded job that sends its client's name to `started`, and then blocks its thread until the
/// returned sender is dropped.
fn spawn_blocked_job(
    runtime: &Runtime,
    budget: &Budget,
    name: &'static str,
    started: &mpsc::Sender<&'static str>,
) -> mpsc::Sender<()> {
    let job = allowance(budget, name).job();
    let started = started.clone();
    let (release, released) = mpsc::channel::<()>();

    runtime.spawn(async move {
        let inner = job.clone();
        job.run(pin!(async move {
            inner.offload().await;
            started.send(name).unwrap();
            _ = released.recv();
        }))
        .await;
    });
    release
}

/// The runtime has one worker, and there are more blocked jobs than CPU permits.
#[test]
fn offloaded_jobs_block_neither_the_runtime_nor_nodes() {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(1).enable_time().build().unwrap();
    let budget = Budget::new(Limits::default());
    let (sender, started) = mpsc::channel();

    let mut running = Vec::new();
    for _ in 0..CPU_PERMITS {
        running.push(spawn_blocked_job(&runtime, &budget, "busy", &sender));
        assert_eq!(started.recv_timeout(TIMEOUT), Ok("busy"));
    }

    let _queued = spawn_blocked_job(&runtime, &budget, "queued", &sender);
    let _node = spawn_blocked_job(&runtime, &budget, "system:node:n1", &sender);
    assert_eq!(started.recv_timeout(TIMEOUT), Ok("system:node:n1"));
    assert!(started.try_recv().is_err());

    running.pop();
    assert_eq!(started.recv_timeout(TIMEOUT), Ok("queued"));
}
