//! The state that all endpoints share.

use std::sync::{Arc, OnceLock};

use svcnet_api::Kind;
use svcnet_store::Store;
use tokio_util::sync::CancellationToken;

use crate::aggregation::Aggregator;
use crate::auth::{SigningKey, Tokens};
use crate::config::{Config, Page};
use crate::http::{Audit, InFlight};
use crate::pki::{Authority, Serving};
use crate::registry::Registry;
use crate::standby::Standbys;

#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) config: Arc<Config>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) aggregator: Arc<Aggregator>,
    pub(crate) authority: Arc<Authority>,
    pub(crate) serving: Arc<Serving>,
    pub(crate) tokens: Arc<Tokens>,
    /// Signs the tokens of ServiceAccounts.
    pub(crate) signing_key: SigningKey,
    pub(crate) in_flight: InFlight,
    pub(crate) standbys: Standbys,
    pub(crate) audit: Option<Audit>,
    /// Serves `/ui/`.
    pub(crate) page: OnceLock<Box<dyn Page>>,
    /// Returns a warning for writes of a kind that no controller of this process handles.
    pub(crate) kind_warning: OnceLock<fn(&Kind) -> Option<String>>,
    /// Cancelled when the server stops.
    pub(crate) shutdown: CancellationToken,
}

impl Server {
    pub(crate) fn new(
        config: Config,
        store: Store,
        authority: Arc<Authority>,
        serving: Serving,
        tokens: Tokens,
        signing_key: SigningKey,
    ) -> anyhow::Result<Self> {
        let config = Arc::new(config);
        Ok(Self {
            audit: config.audit.clone().map(Audit::open).transpose()?,
            in_flight: InFlight::new(config.limits),
            standbys: Standbys::default(),
            registry: Arc::new(Registry::new(config.clone(), store)),
            aggregator: Arc::new(Aggregator::new(&authority)?),
            config,
            authority,
            serving: Arc::new(serving),
            tokens: Arc::new(tokens),
            signing_key,
            page: OnceLock::new(),
            kind_warning: OnceLock::new(),
            shutdown: CancellationToken::new(),
        })
    }
}
