//! A headless Chromium, driven through its DevTools protocol over a pair of pipes.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdin, ChildStdout, Stdio};

use serde_json::{Value, json};
use svcnet_e2e::{Lab, until, wait_until};

const FLAGS: &str = "--headless --disable-gpu --disable-quic --no-first-run \
    --disable-background-networking --disable-component-update --disable-sync --no-proxy-server \
    --window-size=1400,1000 --remote-debugging-pipe";

#[derive(Clone, Copy)]
pub(crate) enum Key {
    Enter,
    Tab,
    Escape,
    Character(char),
}

/// A browser that runs in a member of a lab, so it exits with the lab at the latest.
pub(crate) struct Browser {
    process: Child,
    commands: ChildStdin,
    responses: BufReader<ChildStdout>,
    last_id: u64,
    /// The DevTools session of the browser's only tab.
    session: Value,
    /// Uncaught exceptions, and violations of the Content-Security-Policy.
    pub(crate) errors: Vec<String>,
    pub(crate) requested_urls: Vec<String>,
    _profile: tempfile::TempDir,
}

impl Browser {
    pub(crate) fn start(lab: &Lab, member: &str) -> Self {
        let profile = tempfile::tempdir().unwrap();
        // Chromium does not start as root with its sandbox. The protocol is on descriptors 3 and 4.
        let sandbox = if nix::unistd::geteuid().is_root() {
            "--no-sandbox"
        } else {
            ""
        };
        let script = format!(
            "exec chromium {FLAGS} {sandbox} --user-data-dir=\"$0\" 3<&0 4>&1 </dev/null >/dev/null 2>&1"
        );

        let mut command = lab.exec_command(member, &["sh", "-c", &script, &profile.path().to_string_lossy()]);
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();

        let mut browser = Self {
            commands: process.stdin.take().unwrap(),
            responses: BufReader::new(process.stdout.take().unwrap()),
            process,
            last_id: 0,
            session: Value::Null,
            errors: Vec::new(),
            requested_urls: Vec::new(),
            _profile: profile,
        };

        let tab = browser.call("Target.createTarget", json!({"url": "about:blank"}));
        let attached = browser.call(
            "Target.attachToTarget",
            json!({"targetId": tab["targetId"], "flatten": true}),
        );
        browser.session = attached["sessionId"].clone();

        for domain in ["Runtime", "Log", "Network"] {
            browser.call(&format!("{domain}.enable"), json!({}));
        }
        browser
    }

    /// Calls a method of the protocol, and returns its result. The result is null if the browser refuses the
    /// call, as it does while a page loads.
    pub(crate) fn call(&mut self, method: &str, params: Value) -> Value {
        self.last_id += 1;
        let mut command = json!({"id": self.last_id, "method": method, "params": params});
        if !self.session.is_null() {
            command["sessionId"] = self.session.clone();
        }

        self.commands
            .write_all(format!("{command}\0").as_bytes())
            .unwrap();

        loop {
            let mut bytes = Vec::new();
            self.responses.read_until(0, &mut bytes).unwrap();
            assert_eq!(bytes.pop(), Some(0), "chromium has ended, or is not installed");
            let mut message: Value = serde_json::from_slice(&bytes).unwrap();

            let event = &message["params"];
            match message["method"].as_str() {
                Some("Runtime.exceptionThrown") => self.errors.push(event.to_string()),
                Some("Log.entryAdded") if event["entry"]["source"] == "security" => {
                    self.errors.push(event.to_string())
                }
                Some("Network.requestWillBeSent") => {
                    if let Some(url) = event["request"]["url"].as_str() {
                        self.requested_urls.push(url.to_string());
                    }
                }
                None if message["id"] == self.last_id => return message["result"].take(),
                _ => {}
            }
        }
    }

    /// Loads the page again, even if only the fragment differs.
    pub(crate) fn open(&mut self, url: &str) {
        for url in ["about:blank", url] {
            self.call("Page.navigate", json!({ "url": url }));
        }
    }

    pub(crate) fn evaluate(&mut self, script: &str) -> Value {
        let params = json!({"expression": script, "returnByValue": true, "awaitPromise": true});
        self.call("Runtime.evaluate", params)["result"]["value"].take()
    }

    /// The visible texts of the elements that a selector matches, each on one line.
    pub(crate) fn texts(&mut self, selector: &str) -> Vec<String> {
        let script = format!(
            "[...document.querySelectorAll({})].map((e) => e.innerText.replace(/\\s+/g, ' ').trim())",
            json!(selector)
        );
        serde_json::from_value(self.evaluate(&script)).unwrap_or_default()
    }

    /// Waits until an element that the selector matches contains the text.
    #[track_caller]
    pub(crate) fn await_text(&mut self, selector: &str, text: &str) {
        wait_until(&format!("{selector} shows {text:?}"), || {
            self.texts(selector).iter().any(|shown| shown.contains(text))
        });
    }

    #[track_caller]
    pub(crate) fn await_no_text(&mut self, selector: &str, text: &str) {
        wait_until(&format!("no {selector} shows {text:?}"), || {
            self.texts(selector).iter().all(|shown| !shown.contains(text))
        });
    }

    /// Moves the mouse to the first such element with the text, and clicks. Repeats that if the element has
    /// moved meanwhile.
    #[track_caller]
    pub(crate) fn click(&mut self, selector: &str, text: &str) {
        let selector = json!(selector);
        let text = json!(text);
        let script = format!(
            "{{
                const target = [...document.querySelectorAll({selector})]
                    .find((e) => e.innerText.includes({text}));
                window.wasClicked = false;
                addEventListener('click', (event) => {{
                    window.wasClicked = target?.contains(event.target);
                    if (!window.wasClicked) event.preventDefault();
                }}, {{ once: true, capture: true }});
                target?.scrollIntoView({{ block: 'center' }});
                const box = target?.getBoundingClientRect();
                box && [box.x + box.width / 2, box.y + box.height / 2];
            }}"
        );

        until(&format!("{selector} with {text} is clicked"), || {
            let [x, y]: [f64; 2] = serde_json::from_value(self.evaluate(&script)).ok()?;
            for kind in ["mousePressed", "mouseReleased"] {
                let event = json!({
                    "type": kind,
                    "x": x,
                    "y": y,
                    "button": "left",
                    "clickCount": 1,
                });
                self.call("Input.dispatchMouseEvent", event);
            }

            (self.evaluate("window.wasClicked") == true).then_some(())
        });
    }

    pub(crate) fn press(&mut self, key: Key) {
        let mut event = match key {
            Key::Enter => key_event("Enter", "\r", 13),
            Key::Tab => key_event("Tab", "", 9),
            Key::Escape => key_event("Escape", "", 27),
            Key::Character(character) => {
                let text = character.to_string();
                key_event(&text, &text, 0)
            }
        };

        for kind in ["keyDown", "keyUp"] {
            event["type"] = json!(kind);
            self.call("Input.dispatchKeyEvent", event.clone());
        }
    }

    pub(crate) fn type_text(&mut self, text: &str) {
        for character in text.chars() {
            self.press(Key::Character(character));
        }
    }

    /// Presses Tab until the focus is on such an element with the text.
    #[track_caller]
    pub(crate) fn tab_to(&mut self, selector: &str, text: &str) {
        wait_until(&format!("the focus is on {selector} with {text:?}"), || {
            self.press(Key::Tab);
            let focused = self.texts(&format!("{selector}:focus"));
            focused.iter().any(|shown| shown.contains(text))
        });
    }
}

/// The parameters of `Input.dispatchKeyEvent`, without the type.
fn key_event(name: &str, text: &str, code: u8) -> Value {
    json!({"key": name, "text": text, "windowsVirtualKeyCode": code})
}

impl Drop for Browser {
    fn drop(&mut self) {
        let has_exited = !matches!(self.process.try_wait(), Ok(None));
        if std::thread::panicking() && !has_exited {
            eprintln!("--- the page:\n{:?}\n{:?}", self.texts("body"), self.errors);
        }

        // Unlike a signal, this command also stops the browser's child processes before their profile is
        // removed.
        _ = self
            .commands
            .write_all(b"{\"id\": 0, \"method\": \"Browser.close\"}\0");
        _ = std::io::copy(&mut self.responses, &mut std::io::sink());
        _ = self.process.wait();
    }
}
