//! The dashboard in a real browser, `svcnet status --watch`, and how the host reaches a lab.

mod access;
mod browser;
mod large;
mod page;

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};

use svcnet_e2e::until;

/// A process that is killed when this is dropped.
struct Background {
    process: Child,
    output: Arc<Mutex<Vec<String>>>,
}

impl Background {
    fn start(mut command: Command) -> Self {
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let output = Arc::new(Mutex::new(Vec::new()));

        let shared_output = Arc::clone(&output);
        std::thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                shared_output.lock().unwrap().push(line);
            }
        });
        Self { process, output }
    }

    /// Waits for a line of its output that contains the text.
    #[track_caller]
    fn await_line(&self, text: &str) -> String {
        until(&format!("a line contains {text:?}"), || {
            self.output
                .lock()
                .unwrap()
                .iter()
                .find(|line| line.contains(text))
                .cloned()
        })
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- output: {:?}", self.output.lock().unwrap());
        }
        _ = self.process.kill();
        _ = self.process.wait();
    }
}
