//! `svcnet lab logs`.

use std::io::{self, Read, Seek, SeekFrom, Write};
use std::time::Duration;

use anyhow::{Context as _, bail};
use svcnet_lab::cluster_pods;
use svcnet_lab::names::LabName;
use svcnet_lab::state::LabDir;

use super::args::LogsArgs;

pub(super) fn print(lab: &LabName, args: &LogsArgs) -> anyhow::Result<()> {
    let dir = LabDir::of(lab);
    dir.record()?;
    let Some(path) = dir.log(&args.member) else {
        bail!("{} has no log: only nodes and pods run processes", args.member);
    };

    if let Some(pod) = cluster_pods::find(lab, &args.member.to_string())
        && !path.exists()
    {
        let option = lab.option();
        let namespace = pod.of.namespace;
        let name = pod.of.pod;
        bail!(
            "{name} runs containers: `svcnet lab exec{option} n1 kubectl logs -n {namespace} {name}` shows \
             their logs"
        );
    }

    let mut file = std::fs::File::open(&path).with_context(|| format!("lab {lab} has no {}", args.member))?;
    let mut out = io::stdout().lock();
    let mut offset = match args.tail {
        Some(lines) => tail_offset(&std::fs::read(&path)?, lines),
        None => 0,
    };

    loop {
        let mut text = Vec::new();
        file.seek(SeekFrom::Start(offset))?;
        let length = file.read_to_end(&mut text)?;
        offset += u64::try_from(length)?;

        // The reader may have closed the pipe: `svcnet lab logs n1 | head`.
        if out.write_all(&text).and_then(|()| out.flush()).is_err() || !args.follow {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// The offset of the last lines.
fn tail_offset(text: &[u8], lines: usize) -> u64 {
    let body = text.strip_suffix(b"\n").unwrap_or(text);
    let start = match lines.checked_sub(1) {
        None => text.len(),
        Some(before) => body
            .iter()
            .enumerate()
            .rev()
            .filter(|(_, byte)| **byte == b'\n')
            .nth(before)
            .map_or(0, |(newline, _)| newline + 1),
    };
    u64::try_from(start).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_lines_of_a_log() {
        for (text, lines, expected) in [
            ("1\n2\n3\n", 2, "2\n3\n"),
            ("1\n2\n3", 1, "3"),
            ("1\n2\n", 9, "1\n2\n"),
            ("1\n2\n", 0, ""),
            ("", 3, ""),
        ] {
            let start = usize::try_from(tail_offset(text.as_bytes(), lines)).unwrap();
            assert_eq!(&text[start..], expected, "{lines} of {text:?}");
        }
    }
}
