//! The termination message of a container.

use futures::TryStreamExt as _;

use super::executor::Executor;
use super::files::read_tail;
use super::view::{Container, TerminationMessagePolicy};
use crate::container::LogOptions;
use crate::server::logs;

/// Maximum length of a termination message, in bytes.
const MESSAGE_MAX: usize = 4096;
/// How much log output may substitute for a message (kubelet, `MaxContainerTerminationMessageLogLength`).
const LOG_MAX: usize = 2048;
const LOG_LINES: u64 = 80;
/// The exit code of a shell for "command not found".
const CODE_NO_PROGRAM: i32 = 127;

impl Executor {
    pub(crate) async fn termination_message(&self, name: &str, code: i32) -> String {
        let Some((_, container)) = self.view.spec.container(name) else {
            return String::new();
        };

        let mut message = read_tail(&self.files.message(name), MESSAGE_MAX).unwrap_or_default();
        let falls_back_to_logs =
            container.termination_message_policy == TerminationMessagePolicy::FallbackToLogsOnError;
        if message.is_empty() && code != 0 && falls_back_to_logs {
            message = self.last_output(container).await;
        }
        if message.is_empty() && code == CODE_NO_PROGRAM {
            return self.missing_program(container).unwrap_or_default();
        }

        String::from_utf8_lossy(&message).into_owned()
    }

    async fn last_output(&self, container: &Container) -> Vec<u8> {
        let Some(attempt) = self.files.attempts(&container.name).first().copied() else {
            return Vec::new();
        };

        let options = LogOptions {
            tail_lines: Some(LOG_LINES),
            ..LogOptions::default()
        };
        let log = self.files.log(&container.name, attempt);
        let mut chunks = logs::read(log, options, Box::pin(std::future::ready(())));

        // Limit the bytes too, because a single line may be as long as the whole log.
        let mut tail = Vec::new();
        while let Ok(Some(chunk)) = chunks.try_next().await {
            tail.extend_from_slice(&chunk);
            tail.drain(..tail.len().saturating_sub(LOG_MAX));
        }
        tail
    }
}
