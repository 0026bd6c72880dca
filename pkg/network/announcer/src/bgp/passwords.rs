//! Removes the cached passwords that no peer uses any more. The sessions read and write the files.

use std::collections::{BTreeMap, BTreeSet};

use svcnet_model::wellknown::NAMESPACE_METALLB;
use svcnet_runtime::cache::{Cache, CacheFile, SecretKind};

/// The files by the name of their Secret, which peers may share.
#[derive(Default)]
pub(super) struct CachedPasswords(BTreeMap<String, CacheFile>);

impl CachedPasswords {
    /// Removes the passwords of all other Secrets.
    pub(super) fn retain(&mut self, cache: &Cache, secrets: &BTreeSet<String>) {
        for (name, file) in &self.0 {
            if !secrets.contains(name) {
                file.remove();
            }
        }
        self.0.retain(|name, _| secrets.contains(name));

        for name in secrets {
            self.0.entry(name.clone()).or_insert_with(|| file(cache, name));
        }
        cache.sweep_secrets(SecretKind::BgpPassword);
    }
}

pub(super) fn file(cache: &Cache, secret: &str) -> CacheFile {
    cache.secret_file(SecretKind::BgpPassword, NAMESPACE_METALLB, secret)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_removed_with_its_last_peer() {
        let directory = tempfile::tempdir().unwrap();
        let cache = Cache::unmanaged(directory.path().into(), directory.path().into());
        let mut passwords = CachedPasswords::default();

        passwords.retain(&cache, &["a".to_string(), "b".to_string()].into());
        file(&cache, "a").store("first".into());
        file(&cache, "b").store("second".into());

        passwords.retain(&cache, &["a".to_string()].into());
        assert_eq!(file(&cache, "a").read().unwrap(), b"first");
        assert_eq!(file(&cache, "b").read(), None);
    }
}
