//! Removes one TXT record of the journal.

use std::sync::Arc;

use crate::clock::{MINUTE, now};
use crate::dns::{self, Location, NameServers, Provider};
use crate::journal::Entry;
use crate::objects::Objects;
use crate::plan::{Cause, Error};

/// A record that the name servers lack after this time is not merely late.
const ABSENCE_AGE_MIN: i64 = 10 * MINUTE;

/// Succeeds if the record is gone. `provider` is `None` if there are no valid settings, or if DNS-01 was
/// disabled and their Secret is not watched.
pub(crate) async fn remove(
    entry: &Entry,
    provider: Option<Arc<Provider>>,
    objects: &Objects,
) -> Result<(), Error> {
    let provider = match provider {
        Some(provider) => Ok(provider),
        None => read_provider(objects).await,
    };

    let (error, name_servers) = match provider {
        Ok(provider) => match provider.remove(&entry.record).await {
            Ok(()) => return Ok(()),
            Err(error) => (error, provider.name_servers.clone()),
        },
        Err(error) => (error, NameServers::Authoritative),
    };

    // The administrator may have deleted the record, or moved the zone to another provider.
    if now().saturating_sub(entry.added_at) >= ABSENCE_AGE_MIN
        && let Ok(location) = Location::of_record(&entry.record.name, &name_servers).await
        && location.lacks(&entry.record.value).await
    {
        return Ok(());
    }
    Err(error)
}

async fn read_provider(objects: &Objects) -> Result<Arc<Provider>, Error> {
    let key = dns::secret_key();
    let Some(secret) = objects.secret(&key).await? else {
        return Err(Error::new(
            Cause::DnsSettings,
            format!("the Secret {key} does not exist"),
        ));
    };

    match Provider::parse(&secret) {
        Ok(provider) => Ok(Arc::new(provider)),
        Err(error) => Err(Error::new(Cause::DnsSettings, format!("Secret {key}: {error:#}"))),
    }
}
