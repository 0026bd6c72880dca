//! Extracts the commands of a Markdown page, and the output that it shows for them.

use std::collections::VecDeque;

/// The members of a lab share the host's files, so a forgotten `lab: end` must not run these.
const HOST_ONLY: [&str; 6] = [
    "install.sh",
    "svcnet install",
    "svcnet uninstall",
    "systemctl",
    "/etc/svcnet",
    "/var/lib/svcnet",
];

/// The shell in which a command runs.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Place {
    Host,
    Member(String),
}

/// A command or a script.
#[derive(Debug)]
pub(super) struct Step {
    pub(super) line: usize,
    pub(super) place: Place,
    pub(super) command: String,
    /// The lines of output on the page, except those that are empty or only `…`.
    pub(super) shown: Vec<String>,
    /// Whether the command is repeated until it passes: changes take a moment to be programmed.
    pub(super) is_polled: bool,
}

#[derive(Default)]
struct Parser<'a> {
    /// The remaining lines, with their numbers.
    lines: VecDeque<(usize, &'a str)>,
    labs: Vec<Vec<Step>>,
    /// The reader's shell. Blocks are not run while there is none.
    place: Option<Place>,
    /// The line and the member of an `on` marker whose block is yet to come.
    on: Option<(usize, Place)>,
    /// Where `exit` returns to. Only a tour may run commands on the host.
    outer_place: Option<Place>,
}

/// Returns the steps of each lab that a marker starts. An error begins with the line number.
pub(super) fn parse(page: &str) -> Result<Vec<Vec<Step>>, String> {
    let parser = Parser {
        lines: (1..).zip(page.lines()).collect(),
        ..Parser::default()
    };
    parser.parse()
}

/// Returns the steps of a section in which the reader starts the lab, and which therefore begins on the host.
pub(super) fn parse_tour(page: &str, heading: &str) -> Result<Vec<Step>, String> {
    let section = (1..)
        .zip(page.lines())
        .skip_while(|(_, text)| *text != heading)
        .skip(1)
        .take_while(|(_, text)| !text.starts_with("## "));
    let parser = Parser {
        lines: section.collect(),
        labs: vec![Vec::new()],
        place: Some(Place::Host),
        on: None,
        outer_place: Some(Place::Host),
    };
    Ok(parser.parse()?.remove(0))
}

impl Step {
    pub(super) fn new(line: usize, place: Place, command: &str) -> Self {
        Self {
            line,
            place,
            command: command.to_string(),
            shown: Vec::new(),
            is_polled: false,
        }
    }
}

impl<'a> Parser<'a> {
    fn parse(mut self) -> Result<Vec<Vec<Step>>, String> {
        while let Some((line, text)) = self.lines.pop_front() {
            let content = text.trim();
            if let Some(language) = content.strip_prefix("```") {
                self.fenced_block(line, indent(text), language)?;
            } else if content.starts_with("$ ") && indent(text) >= 4 {
                self.lines.push_front((line, text));
                self.transcript(indent(text));
            } else if content.contains("<!-") {
                self.marker(line, content)?;
            }
        }
        self.end_lab()?;

        for Step { line, command, .. } in self.labs.iter().flatten() {
            if let Some(word) = HOST_ONLY.iter().find(|word| command.contains(*word)) {
                return Err(format!("{line}: `{word}` affects the host: end the lab first"));
            }
        }
        Ok(self.labs)
    }

    /// Every comment must be a marker, so that a typo cannot disable a test.
    fn marker(&mut self, line: usize, text: &str) -> Result<(), String> {
        let marker = text
            .strip_prefix("<!--")
            .and_then(|rest| rest.strip_suffix("-->")?.split_once(':'))
            .map(|(name, value)| (name.trim(), value.trim()));

        match (marker, self.place.clone()) {
            (Some(("lab", "end")), Some(_)) => self.end_lab()?,
            (Some(("lab", flags)), _) if flags.is_empty() || flags.starts_with('-') => {
                self.end_lab()?;
                let up = Step::new(line, Place::Host, &format!("svcnet lab up {flags}"));
                self.labs.push(vec![up]);
                self.place = Some(Place::Member("n1".to_string()));
                self.outer_place = self.place.clone();
            }
            (Some(("run", command)), Some(place)) if !command.is_empty() => self.push(Step {
                is_polled: true,
                ..Step::new(line, place, command)
            }),
            (Some(("on", member)), Some(_)) if self.on.is_none() => {
                self.on = Some((line, Place::Member(member.to_string())));
            }
            _ => return Err(format!("{line}: unknown or misplaced marker: {text}")),
        }
        Ok(())
    }

    fn end_lab(&mut self) -> Result<(), String> {
        if let Some((line, _)) = self.on {
            return Err(format!("{line}: no commands follow this marker"));
        }
        if let Some([up]) = self.labs.last().map(Vec::as_slice) {
            return Err(format!("{}: no commands follow this marker", up.line));
        }
        self.place = None;
        Ok(())
    }

    fn fenced_block(&mut self, line: usize, depth: usize, language: &str) -> Result<(), String> {
        let mut script = Vec::new();
        while let Some((_, text)) = self.next_if(|text| text.trim() != "```") {
            script.push(&text[depth.min(indent(text))..]);
        }
        if self.lines.pop_front().is_none() {
            return Err(format!("{line}: this block is not closed"));
        }

        if language == "sh"
            && let Some(place) = self.take_member().or_else(|| self.place.clone())
        {
            self.push(Step::new(line, place, &script.join("\n")));
        }
        Ok(())
    }

    /// Reads an indented block of commands, each followed by its output.
    fn transcript(&mut self, depth: usize) {
        let is_command = |text: &str| indent(text) == depth && text[depth..].starts_with("$ ");
        let is_output = |text: &str| text.trim().is_empty() || (indent(text) >= depth && !is_command(text));
        let member = self.take_member();

        while let Some((line, text)) = self.next_if(is_command) {
            let mut command = text[depth + "$ ".len()..].to_string();
            while command.ends_with(['\\', '|'])
                && let Some((_, rest)) = self.next_if(is_output)
            {
                command = format!("{command}\n{rest}");
            }

            let mut shown: Vec<String> = std::iter::from_fn(|| self.next_if(is_output))
                .map(|(_, text)| text.trim().to_string())
                .filter(|text| !text.is_empty())
                .collect();
            let is_polled = !shown.is_empty();
            shown.retain(|text| text != "…");

            let Some(place) = member.clone().or_else(|| self.place.clone()) else {
                continue;
            };
            match command.split_whitespace().collect::<Vec<_>>()[..] {
                ["svcnet", "lab", "exec", member] => self.place = Some(Place::Member(member.to_string())),
                ["exit"] => self.place = self.outer_place.clone(),
                _ => self.push(Step {
                    line,
                    place,
                    command,
                    shown,
                    is_polled,
                }),
            }
        }
    }

    fn next_if(&mut self, accepts: impl Fn(&str) -> bool) -> Option<(usize, &'a str)> {
        self.lines.pop_front_if(|(_, text)| accepts(text))
    }

    fn take_member(&mut self) -> Option<Place> {
        self.on.take().map(|(_, member)| member)
    }

    fn push(&mut self, step: Step) {
        self.labs.last_mut().unwrap().push(step);
    }
}

fn indent(text: &str) -> usize {
    text.len() - text.trim_start_matches(' ').len()
}

mod tests {
    use super::*;

    fn outline(steps: &[Step]) -> Vec<String> {
        let describe = |step: &Step| match &step.place {
            Place::Host => format!("{} host: {}", step.line, step.command),
            Place::Member(member) => format!("{} {member}: {}", step.line, step.command),
        };
        steps.iter().map(describe).collect()
    }

    #[test]
    fn markers_select_the_blocks_and_their_members() {
        let page = "
    $ before
<!-- lab: --nodes=1 -->
<!-- on: client -->
    $ a
    $ b
Text.
    $ c
<!-- lab: end -->
    $ between
<!-- lab: --bgp -->
<!-- run: d -->";
        let labs = parse(page).unwrap();
        assert_eq!(
            outline(&labs[0]),
            [
                "3 host: svcnet lab up --nodes=1",
                "5 client: a",
                "6 client: b",
                "8 n1: c"
            ]
        );
        assert_eq!(outline(&labs[1]), ["11 host: svcnet lab up --bgp", "12 n1: d"]);
    }

    #[test]
    fn only_transcripts_and_scripts_run_including_those_in_lists() {
        let page = r"<!-- lab: -->
1. Text.

       $ a \
         b
       one

       …
       two

   ```sh
   c
     d
   ```

       no prompt

```yaml
    $ data
```";
        let steps = &parse(page).unwrap()[0][1..];
        assert_eq!(outline(steps), ["4 n1: a \\\n         b", "11 n1: c\n  d"]);
        assert_eq!(steps[0].shown, ["one", "two"]);
        assert!(steps[0].is_polled && !steps[1].is_polled);
    }

    #[test]
    fn a_tour_follows_the_reader_into_a_shell_and_back() {
        let page = "## Tour
    $ a
    $ svcnet lab exec n2
    $ b
    $ exit
    $ c
## Next
    $ d";
        let steps = parse_tour(page, "## Tour").unwrap();
        assert_eq!(outline(&steps), ["2 host: a", "4 n2: b", "6 host: c"]);
    }

    #[test]
    fn a_mistake_is_reported_with_its_line() {
        for (page, start) in [
            ("<!-- labs: --nodes=1 -->", "1: unknown"),
            ("<!-- lab --nodes=1 -->", "1: unknown"),
            ("<!- lab: --nodes=1 -->", "1: unknown"),
            ("Text. <!-- lab: -->", "1: unknown"),
            ("<!-- run: a -->", "1: unknown"),
            ("<!-- lab: -->\n    $ a\n<!-- lab: ned -->", "3: unknown"),
            ("<!-- lab: -->\n    $ a\n<!-- on: n2 -->", "3: no commands"),
            ("<!-- lab: -->\n    a", "1: no commands"),
            ("<!-- lab: -->\n    $ systemctl", "2: `systemctl` affects"),
            ("\n```sh\na", "2: this block"),
        ] {
            let error = parse(page).unwrap_err();
            assert!(error.starts_with(start), "{page}: {error}");
        }
    }
}
