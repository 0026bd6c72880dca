//! Determines who may access the paths of an Ingress, and when the paths fail closed (return 503).

use std::sync::Arc;

use anyhow::{Context as _, bail};
use svcnet_model::types::ObjectKey;

use super::Builder;
use crate::desired::problem::Problem;
use crate::routing::backend_tls::BackendTls;
use crate::routing::client_auth::ClientAuth;
use crate::routing::settings::{AuthFormat, ClientCertificates, Settings};
use crate::routing::table::AuthService;
use crate::view::{Ingress, Users};

impl Builder<'_> {
    /// Resolves the users for basic authentication, if it is enabled. An error is the reason why the paths of
    /// the Ingress fail closed.
    pub(super) fn authentication(
        &mut self,
        key: &ObjectKey,
        ingress: &Ingress,
    ) -> anyhow::Result<Option<Arc<Users>>> {
        if let Some(finding) = ingress.annotations.closed_by(self.view.defaults.snippets) {
            bail!("{finding}");
        }
        if let Some(reason) = self.closed_by_config_map(key, ingress) {
            bail!("{reason}");
        }

        let settings = &ingress.annotations.settings;
        let needs_global = !settings.no_global_auth && settings.external_auth.url.is_none();
        if needs_global && let Some(error) = &self.view.defaults.global_auth_error {
            bail!("the ConfigMap's {error}");
        }

        let auth = &settings.basic_auth;
        if !auth.enabled {
            return Ok(None);
        }

        let secret = self
            .view
            .secrets
            .get(&ObjectKey::new(&key.namespace, &auth.secret));
        let users = match (secret, auth.format) {
            (None, _) => Err("it does not exist"),
            (Some(secret), AuthFormat::File) => secret.htpasswd.clone().ok_or("it has no key named auth"),
            (Some(secret), AuthFormat::Map) => Ok(secret.users.clone()),
        };

        match users {
            Ok(users) => Ok(Some(users)),
            Err(reason) => {
                let problem = Problem::Passwords {
                    secret: auth.secret.clone(),
                    reason,
                };
                let message = problem.to_string();
                self.report(key, problem);
                bail!("{message}")
            }
        }
    }

    /// Resolves `proxy-ssl-secret`. If the Secret is unusable, sets `closed`, so that no request goes to an
    /// unverified backend.
    pub(super) fn backend_tls(
        &mut self,
        key: &ObjectKey,
        settings: &Settings,
        closed: &mut Option<String>,
    ) -> Option<BackendTls> {
        let name = &settings.backend_secret;
        if name.is_empty() || name.contains('/') {
            return None;
        }

        let secret = self.view.secrets.get(&ObjectKey::new(&key.namespace, name));
        let tls = secret.context("it does not exist").and_then(|secret| {
            BackendTls::new(
                &format!("{}/{name}", key.namespace),
                secret,
                settings.verify_backend,
            )
        });

        match tls {
            Ok(tls) => Some(tls),
            Err(error) => {
                let problem = Problem::ClosingSecret {
                    secret: name.clone(),
                    reason: error.to_string(),
                };
                closed.get_or_insert(problem.to_string());
                self.report(key, problem);
                None
            }
        }
    }

    pub(super) fn auth_service(&mut self, settings: &Settings) -> Option<Arc<AuthService>> {
        let per_ingress = &settings.external_auth;
        let global = &self.view.defaults.global_auth;
        let effective = if per_ingress.url.is_some() || settings.no_global_auth {
            per_ingress
        } else {
            global
        };

        let url = effective.url.clone()?;
        Some(Arc::new(AuthService {
            backend: self.backends.for_url(url.prefix()),
            url,
            settings: effective.clone(),
        }))
    }

    /// In ingress-nginx, one Ingress sets the client certificates for its whole host; here, only for the
    /// Ingresses of its namespace.
    pub(super) fn add_client_auth(&mut self, ingresses: &[(&ObjectKey, &Ingress)]) {
        for (key, ingress) in ingresses {
            let settings = &ingress.annotations.settings.client_auth;
            let name = &settings.secret;
            if name.is_empty() || name.contains('/') || settings.mode == ClientCertificates::Off {
                continue;
            }

            let secret = self.view.secrets.get(&ObjectKey::new(&key.namespace, name));
            let auth = secret
                .context("it does not exist")
                .and_then(|secret| ClientAuth::new(&format!("{}/{name}", key.namespace), secret, settings))
                .map(Arc::new)
                .map_err(|error| Problem::ClosingSecret {
                    secret: name.clone(),
                    reason: error.to_string(),
                });

            for rule in &ingress.rules {
                let Some(host) = self.hosts.get_mut(&rule.host) else {
                    continue;
                };

                host.asks_for_certificates |= auth.is_ok();

                let routes_in_namespace = host
                    .routes
                    .iter_mut()
                    .filter(|route| route.ingress.namespace == key.namespace);

                for route in routes_in_namespace {
                    // The oldest Ingress takes precedence.
                    match &auth {
                        Ok(auth) => {
                            route.client_auth.get_or_insert_with(|| auth.clone());
                        }
                        Err(problem) => {
                            route.closed.get_or_insert_with(|| problem.to_string());
                        }
                    }
                }
            }

            if let Err(problem) = auth {
                self.report(key, problem);
            }
        }
    }
}
