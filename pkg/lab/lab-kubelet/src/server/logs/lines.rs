//! Lines of a container's log file: `TIME stdout|stderr F|P TEXT`. `P` marks a part of a line, whose rest
//! follows.

use jiff::Timestamp;

use crate::container::LogOptions;

/// An entry of the file, without the line break.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Entry<'a> {
    time: &'a str,
    is_stderr: bool,
    is_partial: bool,
    text: &'a [u8],
}

impl<'a> Entry<'a> {
    /// `None` if the entry is damaged.
    pub(super) fn parse(entry: &'a [u8]) -> Option<Self> {
        let mut fields = entry.splitn(4, |byte| *byte == b' ');
        let time = fields.next()?;
        let stream = fields.next()?;
        let tags = fields.next()?;
        let text = fields.next()?;

        Some(Self {
            time: str::from_utf8(time).ok()?,
            is_stderr: match stream {
                b"stdout" => false,
                b"stderr" => true,
                _ => return None,
            },
            is_partial: tags.starts_with(b"P"),
            text,
        })
    }

    pub(super) fn line(time: &'a str, text: &'a str) -> Self {
        Self {
            time,
            is_stderr: false,
            is_partial: false,
            text: text.as_bytes(),
        }
    }

    /// Whether a line ends here.
    pub(super) fn ends_line(&self) -> bool {
        !self.is_partial
    }
}

/// Selects and formats the lines that a client requested.
#[derive(Debug)]
pub(super) struct Selection {
    /// The number of lines to skip.
    skip: u64,
    since: Option<Timestamp>,
    timestamps: bool,
    /// The remaining bytes of the client's limit.
    remaining_bytes: Option<u64>,
    /// Whether the last entry of each stream was a partial line, whose rest needs no timestamp.
    is_stdout_continued: bool,
    is_stderr_continued: bool,
}

impl Selection {
    /// `lines` is the length of the log so far.
    pub(super) fn new(options: &LogOptions, lines: u64) -> Self {
        Self {
            skip: options.tail_lines.map_or(0, |tail| lines.saturating_sub(tail)),
            since: options.since,
            timestamps: options.timestamps,
            remaining_bytes: options.limit_bytes,
            is_stdout_continued: false,
            is_stderr_continued: false,
        }
    }

    /// Whether the client's limit is reached.
    pub(super) fn is_complete(&self) -> bool {
        self.remaining_bytes == Some(0)
    }

    /// Appends the selected part of an entry.
    pub(super) fn add(&mut self, entry: &Entry<'_>, output: &mut Vec<u8>) {
        if self.skip > 0 {
            if entry.ends_line() {
                self.skip -= 1;
            }
            return;
        }
        if let Some(since) = self.since
            && entry.time.parse::<Timestamp>().is_ok_and(|time| time < since)
        {
            return;
        }

        let start = output.len();
        let is_continued = if entry.is_stderr {
            &mut self.is_stderr_continued
        } else {
            &mut self.is_stdout_continued
        };
        if self.timestamps && !*is_continued {
            output.extend(entry.time.as_bytes());
            output.push(b' ');
        }
        *is_continued = entry.is_partial;

        output.extend(entry.text);
        if entry.ends_line() {
            output.push(b'\n');
        }

        if let Some(remaining_bytes) = &mut self.remaining_bytes {
            let limit = usize::try_from(*remaining_bytes).unwrap_or(usize::MAX);
            output.truncate(start.saturating_add(limit));
            *remaining_bytes -= (output.len() - start) as u64;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: &str = "2026-01-01T00:00:01.5Z stdout F one\n\
                       2026-01-01T00:00:02Z stdout P tw\n\
                       2026-01-01T00:00:02Z stderr F  oops \n\
                       2026-01-01T00:00:02Z stdout F o\n\
                       damaged\n\
                       2026-01-01T00:00:03Z stdout F \n\
                       2026-01-01T00:00:04Z stdout P $ ";

    fn entries() -> impl Iterator<Item = Entry<'static>> {
        LOG.split('\n').filter_map(|entry| Entry::parse(entry.as_bytes()))
    }

    fn select(options: &LogOptions) -> String {
        let lines = entries().filter(Entry::ends_line).count() as u64;

        let mut selection = Selection::new(options, lines);
        let mut output = Vec::new();
        for entry in entries() {
            if !selection.is_complete() {
                selection.add(&entry, &mut output);
            }
        }
        String::from_utf8(output).unwrap()
    }

    #[test]
    fn partial_lines_are_joined() {
        assert_eq!(select(&LogOptions::default()), "one\ntw oops \no\n\n$ ");
    }

    fn tail(lines: u64) -> LogOptions {
        LogOptions {
            tail_lines: Some(lines),
            ..LogOptions::default()
        }
    }

    #[test]
    fn lines_are_chosen_from_the_end_by_time_and_by_length() {
        assert_eq!(select(&tail(2)), "o\n\n$ ");
        assert_eq!(select(&tail(0)), "$ ");
        assert_eq!(select(&tail(9)), select(&LogOptions::default()));

        let since = LogOptions {
            since: Some("2026-01-01T00:00:03Z".parse().unwrap()),
            timestamps: true,
            ..LogOptions::default()
        };
        assert_eq!(select(&since), "2026-01-01T00:00:03Z \n2026-01-01T00:00:04Z $ ");

        let limit = LogOptions {
            limit_bytes: Some(6),
            ..LogOptions::default()
        };
        assert_eq!(select(&limit), "one\ntw");
    }
}
