//! The TXT records that may exist at the DNS provider. A record is listed before it is created, and until
//! it is known to be gone. Pure.

use serde::{Deserialize, Serialize};

use crate::clock::{HOUR, MINUTE};
use crate::dns::Record;
use crate::plan::{Cause, Error};

/// Keeps the ConfigMap within its size.
const RECORDS_MAX: usize = 256;
/// A provider may complete a request whose response never arrived. It is assumed to do so within this time.
const SETTLING_TIME: i64 = MINUTE;
const RETRY_DELAY_MIN: i64 = 5;

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Journal(Vec<Entry>);

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Entry {
    pub(crate) record: Record,
    pub(crate) added_at: i64,
    /// Until this time, a request to create the record may still take effect.
    settled_at: i64,
    /// The time of the next removal.
    #[serde(skip)]
    pub(crate) due_at: i64,
    #[serde(skip)]
    retry_delay: i64,
    /// Why the last removal failed.
    #[serde(skip)]
    pub(crate) error: Option<String>,
}

/// Whether the journal listed a record already. CAs reuse pending challenges, and so do records recur.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Addition {
    New,
    Repeated,
}

impl Journal {
    pub(crate) fn entries(&self) -> &[Entry] {
        &self.0
    }

    /// Lists a record that is about to be created.
    pub(crate) fn add(&mut self, record: &Record, now: i64) -> Result<Addition, Error> {
        let addition = match self.take(record) {
            Some(_) => Addition::Repeated,
            None if self.0.len() < RECORDS_MAX => Addition::New,
            None => {
                let reason = format!("{RECORDS_MAX} TXT records are in use or could not be removed");
                return Err(Error::new(Cause::DnsUnavailable, reason));
            }
        };

        self.0.push(Entry {
            record: record.clone(),
            added_at: now,
            settled_at: now + SETTLING_TIME,
            due_at: 0,
            retry_delay: 0,
            error: None,
        });
        Ok(addition)
    }

    /// Takes note of the provider's response to the creation of a record.
    pub(crate) fn created(
        &mut self,
        record: &Record,
        addition: Addition,
        result: &Result<(), Error>,
        now: i64,
    ) {
        let Some(mut entry) = self.take(record) else {
            return;
        };

        match (result, addition) {
            (Ok(()), Addition::New) => entry.settled_at = 0,
            (Err(error), _) if error.cause == Cause::DnsUnavailable => entry.settled_at = now + SETTLING_TIME,
            // The provider has refused the record, so there is nothing to remove.
            (Err(_), Addition::New) => return,
            (_, Addition::Repeated) => {}
        }
        self.0.push(entry);
    }

    /// Takes note of a removal that began at `started_at`.
    pub(crate) fn removed(&mut self, record: &Record, result: &Result<(), Error>, started_at: i64, now: i64) {
        let Some(mut entry) = self.take(record) else {
            return;
        };

        match result {
            Ok(()) if started_at >= entry.settled_at => return,
            Ok(()) => {
                // The bound matters if the clock was set back.
                entry.settled_at = entry.settled_at.min(now + SETTLING_TIME);
                entry.due_at = entry.settled_at;
                entry.error = None;
            }
            Err(error) => {
                entry.retry_delay = (entry.retry_delay * 2).clamp(RETRY_DELAY_MIN, HOUR);
                entry.due_at = now + entry.retry_delay;
                entry.error = Some(error.reason.clone());
            }
        }
        self.0.push(entry);
    }

    /// Makes all removals due, because the provider's settings have changed.
    pub(crate) fn retry_now(&mut self) {
        for entry in &mut self.0 {
            entry.due_at = 0;
            entry.retry_delay = 0;
        }
    }

    fn take(&mut self, record: &Record) -> Option<Entry> {
        let index = self.0.iter().position(|entry| entry.record == *record)?;
        Some(self.0.remove(index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after_creation(result: &Result<(), Error>) -> Journal {
        let mut journal = Journal::default();
        let addition = journal.add(&Record::example(), 0).unwrap();
        journal.created(&Record::example(), addition, result, 30);
        journal
    }

    #[test]
    fn a_record_is_listed_until_its_removal_succeeds() {
        let record = Record::example();
        let mut journal = after_creation(&Ok(()));

        for _ in 0..100 {
            journal.removed(&record, &Err(Error::new(Cause::DnsRefused, "no")), 40, 40);
        }
        assert_eq!(journal.entries()[0].due_at, 40 + HOUR);

        journal.removed(&record, &Ok(()), 41, 41);
        assert!(journal.entries().is_empty());
    }

    #[test]
    fn a_record_whose_creation_timed_out_is_removed_again_later() {
        let record = Record::example();
        let mut journal = after_creation(&Err(Error::new(Cause::DnsUnavailable, "")));

        journal.removed(&record, &Ok(()), 31, 32);
        assert_eq!(journal.entries()[0].due_at, 90);

        journal.removed(&record, &Ok(()), 90, 91);
        assert!(journal.entries().is_empty());
    }

    #[test]
    fn a_refused_record_is_forgotten_unless_an_earlier_order_created_it() {
        let refused = Err(Error::new(Cause::DnsRefused, ""));
        assert!(after_creation(&refused).entries().is_empty());

        let mut journal = after_creation(&Ok(()));
        let addition = journal.add(&Record::example(), 50).unwrap();
        journal.created(&Record::example(), addition, &refused, 51);
        assert_eq!(journal.entries().len(), 1);
    }
}
