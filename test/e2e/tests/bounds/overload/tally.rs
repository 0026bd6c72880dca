//! What the load has sent, and how the server has responded.

use std::cell::RefCell;
use std::collections::BTreeMap;

use anyhow::Result;

use crate::bounds::client::Reply;

#[derive(Debug, Default)]
pub(super) struct Statistics {
    rows: RefCell<BTreeMap<String, Row>>,
}

#[derive(Debug, Default)]
struct Row {
    in_flight: usize,
    /// Counts by status. 0 stands for a request without a complete response.
    statuses: BTreeMap<u16, usize>,
    accepted_bytes_max: Option<usize>,
    last_refusal: Option<String>,
    first_failure: Option<String>,
}

impl Statistics {
    fn update(&self, name: &str, change: impl FnOnce(&mut Row)) {
        change(self.rows.borrow_mut().entry(name.to_string()).or_default());
    }

    /// Counts an exchange. One without a complete response is a failure.
    pub(super) async fn count(
        &self,
        name: &str,
        exchange: impl Future<Output = Result<Reply>>,
    ) -> Option<Reply> {
        self.update(name, |row| row.in_flight += 1);
        let result = exchange.await;
        self.update(name, |row| {
            row.in_flight -= 1;
            let status = result.as_ref().map_or(0, |reply| reply.status);
            *row.statuses.entry(status).or_default() += 1;
        });

        match result {
            Ok(reply) => {
                if !reply.is_success() {
                    self.update(name, |row| row.last_refusal = Some(reply.summary()));
                }
                Some(reply)
            }
            Err(error) => {
                self.fail(name, format!("{error:#}"));
                None
            }
        }
    }

    pub(super) fn accept(&self, name: &str, bytes: usize) {
        self.update(name, |row| {
            row.accepted_bytes_max = row.accepted_bytes_max.max(Some(bytes))
        });
    }

    pub(super) fn fail(&self, name: &str, failure: String) {
        self.update(name, |row| {
            row.first_failure.get_or_insert(failure);
        });
    }

    pub(super) fn is_accepted(&self, name: &str) -> bool {
        let rows = self.rows.borrow();
        rows.get(name).is_some_and(|row| row.accepted_bytes_max.is_some())
    }

    /// The first failure of each row. After a complete run, each row must have been accepted too.
    pub(super) fn failures(&self, is_complete: bool) -> Vec<String> {
        let mut failures = Vec::new();
        for (name, row) in self.rows.borrow().iter() {
            if let Some(failure) = &row.first_failure {
                failures.push(format!("{name}: {failure}"));
            } else if is_complete && row.accepted_bytes_max.is_none() {
                let refusal = row.last_refusal.as_deref().unwrap_or_default();
                failures.push(format!("{name}: never accepted: {refusal}"));
            }
        }
        failures
    }

    pub(super) fn print(&self) {
        eprintln!("{:<70} {:>9}  status×count", "request", "accepted");
        for (name, row) in self.rows.borrow().iter() {
            let accepted = row
                .accepted_bytes_max
                .map_or("-".to_string(), |bytes| bytes.to_string());

            let mut counts = String::new();
            for (status, count) in &row.statuses {
                counts += &format!(" {status}×{count}");
            }
            if row.in_flight > 0 {
                counts += &format!(" ({} in flight)", row.in_flight);
            }

            eprintln!("{name:<70} {accepted:>9} {counts}");
        }
    }
}
