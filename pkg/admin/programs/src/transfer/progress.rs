//! Reports a download on standard error: in one changing line on a terminal, else in occasional lines.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

const MEGABYTE: u64 = 1_000_000;
const LINE_WIDTH: usize = 32;
const TERMINAL_INTERVAL: Duration = Duration::from_millis(250);
const LOG_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Progress {
    size: Option<u64>,
    /// The bytes from earlier attempts.
    offset: u64,
    started: Instant,
    reported: Instant,
    is_terminal: bool,
}

impl Progress {
    pub(super) fn start(name: &str, offset: u64, size: Option<u64>) -> Self {
        let verb = if offset == 0 { "downloading" } else { "resuming" };
        let title = match size {
            Some(size) => format!("{verb} {name} ({} MB)", size.div_ceil(MEGABYTE)),
            None => format!("{verb} {name}"),
        };

        // The title has its own line, because a line that wraps cannot be overwritten.
        _ = writeln!(io::stderr(), "{title}");
        Self {
            size,
            offset,
            started: Instant::now(),
            reported: Instant::now(),
            is_terminal: io::stderr().is_terminal(),
        }
    }

    pub(super) fn update(&mut self, received: u64) {
        let interval = if self.is_terminal {
            TERMINAL_INTERVAL
        } else {
            LOG_INTERVAL
        };
        if self.reported.elapsed() < interval {
            return;
        }
        self.reported = Instant::now();

        let text = self.describe(received, self.started.elapsed());
        if self.is_terminal {
            _ = write!(io::stderr(), "{text:<LINE_WIDTH$}\r");
        } else {
            _ = writeln!(io::stderr(), "{text}");
        }
    }

    fn describe(&self, received: u64, elapsed: Duration) -> String {
        let rate = u128::from(received - self.offset) / elapsed.as_millis().max(1);
        let amount = format!("{} MB, {rate} kB/s", received / MEGABYTE);
        match self.size.and_then(|size| (received * 100).checked_div(size)) {
            Some(percent) => format!("  {percent}%, {amount}"),
            None => format!("  {amount}"),
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_terminal {
            _ = write!(io::stderr(), "{:LINE_WIDTH$}\r", "");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_omits_earlier_attempts() {
        for (size, expected) in [
            (Some(80 * MEGABYTE), "  50%, 40 MB, 500 kB/s"),
            (None, "  40 MB, 500 kB/s"),
        ] {
            let progress = Progress::start("kubelet", 30 * MEGABYTE, size);
            assert_eq!(
                progress.describe(40 * MEGABYTE, Duration::from_secs(20)),
                expected
            );
        }
    }
}
