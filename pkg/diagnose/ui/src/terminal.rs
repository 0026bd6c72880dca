//! `svcnet status --watch`: a full-screen view, or one line for each problem that appears or is resolved.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _, Read as _, Write as _};
use std::path::PathBuf;
use std::sync::Arc;

use jiff::Timestamp;
use nix::sys::termios::{LocalFlags, SetArg, Termios, tcgetattr, tcsetattr};
use serde_json::json;
use svcnet_status::Finding;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::live::{DisplayKind, LiveView};
use crate::screen::{self, Line, Style};
use crate::view_model::{Table, ViewModel};

/// Switches to the alternate screen, hides the cursor, and turns off wrapping, so that the terminal cuts long
/// lines.
const ENTER_SCREEN: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
const LEAVE_SCREEN: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";
const DEFAULT_SIZE: (usize, usize) = (80, 24);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchFormat {
    /// Full screen on a terminal, and lines otherwise.
    Text,
    /// One JSON object per line.
    Json,
}

/// What a line of the output reports.
#[derive(Clone, Copy)]
enum Event {
    Problem,
    Note,
    /// A problem or a note no longer applies.
    Ended,
    Feature,
    Summary,
}

/// Runs until the user quits or the output is closed.
pub async fn watch(client: kube::Client, format: WatchFormat) -> anyhow::Result<()> {
    watch_on_host(client, format, None).await
}

/// Like [`watch`]. If the API server does not report on etcd, this inspects the member in `data_dir`.
pub async fn watch_on_host(
    client: kube::Client,
    format: WatchFormat,
    data_dir: Option<PathBuf>,
) -> anyhow::Result<()> {
    let live = LiveView::start(client, DisplayKind::Terminal, data_dir);
    let has_screen =
        io::stdout().is_terminal() && std::env::var_os("TERM").is_some_and(|name| name != "dumb");
    let result = match format {
        WatchFormat::Text if has_screen => run_full_screen(live).await,
        _ => print_changes(live, format).await,
    };

    match result {
        Err(error) if is_broken_pipe(&error) => Ok(()),
        result => result,
    }
}

fn is_broken_pipe(error: &anyhow::Error) -> bool {
    error
        .downcast_ref::<io::Error>()
        .is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
}

async fn print_changes(mut live: LiveView, format: WatchFormat) -> anyhow::Result<()> {
    let mut previous: BTreeMap<String, Option<Finding>> = BTreeMap::new();
    let mut previous_summary = String::new();
    let mut previous_features = Table::<String>::default();

    loop {
        let view_model = live.next().await?;
        let findings = view_model
            .problems
            .values()
            .map(|row| (row.finding.text.clone(), Some(row.finding.clone())));
        let warnings = view_model.warnings.values().map(|text| (text.clone(), None));
        let current: BTreeMap<_, _> = findings.chain(warnings).collect();
        let summary = screen::summary(&view_model);

        for (text, finding) in previous.iter().filter(|(text, _)| !current.contains_key(*text)) {
            print_event(format, Event::Ended, text, finding.as_ref())?;
        }
        for (text, finding) in current.iter().filter(|(text, _)| !previous.contains_key(*text)) {
            let event = if finding.as_ref().is_some_and(Finding::is_error) {
                Event::Problem
            } else {
                Event::Note
            };
            print_event(format, event, text, finding.as_ref())?;
        }

        for state in view_model.features.keys() {
            if !previous_features.contains_key(state) {
                print_event(format, Event::Feature, state, None)?;
            }
        }
        if summary != previous_summary {
            print_event(format, Event::Summary, &summary, None)?;
        }

        previous = current;
        previous_summary = summary;
        previous_features = view_model.features.clone();
    }
}

impl Event {
    fn as_str(self) -> &'static str {
        match self {
            Self::Problem => "problem",
            Self::Note => "note",
            Self::Ended => "ended",
            Self::Feature => "feature",
            Self::Summary => "summary",
        }
    }
}

fn print_event(format: WatchFormat, event: Event, text: &str, finding: Option<&Finding>) -> io::Result<()> {
    let event = event.as_str();
    let time = Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
    let line = match format {
        WatchFormat::Text => {
            let id = finding
                .map(|finding| format!(" [{}]", finding.id))
                .unwrap_or_default();
            format!("{time}  {event:7}  {}{id}", Line::new(Style::Plain, text).text)
        }
        WatchFormat::Json => {
            let object = match finding {
                Some(finding) => json!({"time": time, "event": event, "text": text, "finding": finding}),
                None => json!({"time": time, "event": event, "text": text}),
            };
            object.to_string()
        }
    };
    writeln!(svcnet_text::terminal::stdout(), "{line}")
}

async fn run_full_screen(mut live: LiveView) -> anyhow::Result<()> {
    let mut resized = signal(SignalKind::window_change())?;
    let mut terminated = signal(SignalKind::terminate())?;
    let mut interrupted = signal(SignalKind::interrupt())?;

    let screen = Screen::enter()?;
    let mut keys = screen.keys();

    let mut view_model: Option<Arc<ViewModel>> = None;
    let mut top = 0_usize;
    loop {
        let (width, height) = terminal_size::terminal_size()
            .map_or(DEFAULT_SIZE, |(width, height)| (width.0.into(), height.0.into()));
        let lines = match &view_model {
            Some(view_model) => screen::lines(view_model, width),
            None => vec![Line::new(Style::Dim, "Reading the cluster…")],
        };

        // The last row lists the key bindings.
        let rows = height.saturating_sub(1);
        top = top.min(lines.len().saturating_sub(rows));
        draw(&lines, top, rows, width)?;

        tokio::select! {
            next = live.next() => view_model = Some(next?),
            Some(key) = keys.recv() => match &key[..] {
                b"q" | b"\x03" | b"\x1b" => return Ok(()),
                b"j" | b"\x1b[B" | b"\x1bOB" => top += 1,
                b"k" | b"\x1b[A" | b"\x1bOA" => top = top.saturating_sub(1),
                b" " | b"\x1b[6~" => top += rows,
                b"b" | b"\x1b[5~" => top = top.saturating_sub(rows),
                b"g" => top = 0,
                b"G" => top = lines.len(),
                _ => {}
            },
            _ = resized.recv() => {}
            _ = terminated.recv() => return Ok(()),
            _ = interrupted.recv() => return Ok(()),
        }
    }
}

fn draw(lines: &[Line], top: usize, rows: usize, width: usize) -> io::Result<()> {
    let has_colours = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let help = if lines.len() > rows {
        format!(
            "lines {}-{} of {}   ↑ ↓ space: scroll   q: quit",
            top + 1,
            top + rows,
            lines.len()
        )
    } else {
        "q: quit".to_string()
    };

    let keys = Line::new(Style::Dim, &help);
    let blank = Line::new(Style::Plain, "");
    let visible = lines.iter().skip(top).chain(std::iter::repeat(&blank)).take(rows);

    let mut frame = String::new();
    for (row, line) in visible.chain([&keys]).enumerate() {
        let code = match line.style {
            Style::Bold => 1,
            Style::Dim => 2,
            Style::Fault if has_colours => 31,
            Style::Warning if has_colours => 33,
            Style::Plain | Style::Fault | Style::Warning => 0,
        };
        let text: String = line.text.chars().take(width).collect();
        frame += &format!("\x1b[{};1H\x1b[K\x1b[{code}m{text}\x1b[0m", row + 1);
    }

    let mut out = io::stdout().lock();
    out.write_all(frame.as_bytes())?;
    out.flush()
}

/// Restores the terminal when it is dropped.
struct Screen {
    /// The original settings; `None` if stdin is not a terminal.
    settings: Option<Termios>,
}

impl Screen {
    fn enter() -> io::Result<Self> {
        let settings = tcgetattr(io::stdin()).ok();
        if let Some(mut raw) = settings.clone() {
            // Disable signal keys: Ctrl-Z would leave the shell on the alternate screen.
            raw.local_flags -= LocalFlags::ICANON | LocalFlags::ECHO | LocalFlags::ISIG;
            tcsetattr(io::stdin(), SetArg::TCSANOW, &raw)?;
        }

        let screen = Self { settings };
        io::stdout().write_all(ENTER_SCREEN.as_bytes())?;
        Ok(screen)
    }

    /// A byte, or an escape sequence, for each key.
    fn keys(&self) -> mpsc::Receiver<Vec<u8>> {
        let (sender, receiver) = mpsc::channel(16);
        if self.settings.is_some() {
            // Use a thread, not a task: the runtime would wait for the blocking read at exit.
            std::thread::spawn(move || read_keys(&sender));
        }
        receiver
    }
}

fn read_keys(keys: &mpsc::Sender<Vec<u8>>) {
    let mut buffer = [0; 64];
    while let Ok(length @ 1..) = io::stdin().read(&mut buffer) {
        let mut rest = &buffer[..length];
        while !rest.is_empty() {
            let (key, after) = rest.split_at(key_length(rest));
            _ = keys.blocking_send(key.to_vec());
            rest = after;
        }
    }
}

/// The length of the first key in `input`: a complete escape sequence, or else one byte.
fn key_length(input: &[u8]) -> usize {
    if let [0x1b, _, parameters @ ..] = input
        && let Some(last) = parameters.iter().position(|byte| *byte >= b'@')
    {
        return last + 3;
    }
    1
}

impl Drop for Screen {
    fn drop(&mut self) {
        _ = io::stdout().write_all(LEAVE_SCREEN.as_bytes());
        _ = io::stdout().flush();
        if let Some(settings) = &self.settings {
            _ = tcsetattr(io::stdin(), SetArg::TCSANOW, settings);
        }
    }
}
