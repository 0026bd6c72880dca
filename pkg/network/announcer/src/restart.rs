//! Runs the engine's thread. During a restart, the thread continues in the keeper process, with its last
//! desired state, until the next engine takes over.

use svcnet_handover::Handover;
use tokio_util::sync::CancellationToken;

use crate::engine::Engine;

pub(crate) struct EngineThread {
    started: CancellationToken,
    exited: CancellationToken,
    failed: CancellationToken,
}

impl EngineThread {
    pub(crate) fn start(engine: Engine) -> std::io::Result<Self> {
        let started = engine.started.clone();
        let exited = CancellationToken::new();
        let running = exited.clone().drop_guard();
        let failed = CancellationToken::new();
        let unfinished = failed.clone().drop_guard();

        engine.handover.clone().spawn("announcer", async move {
            let _running = running;
            engine.run().await;
            unfinished.disarm();
        })?;

        Ok(Self {
            started,
            exited,
            failed,
        })
    }

    async fn exited(&self) {
        self.exited.cancelled().await;
    }

    /// Completes if the engine panics. It returns only after a release or at shutdown, and its thread may
    /// learn of either before the role does.
    pub(crate) async fn failed(&self) {
        self.failed.cancelled().await;
    }

    /// Hands over after shutdown. An engine that has not started offers nothing: the previous process may
    /// still be announcing.
    pub(crate) async fn hand_over(self, handover: &Handover) {
        tokio::select! {
            () = self.exited.cancelled() => return,
            () = self.started.cancelled() => handover.offer(&[]),
        }

        if !handover.has_grace_period() {
            self.exited().await;
        }
    }
}
