//! Names of images: `[REGISTRY/]REPOSITORY[:TAG][@DIGEST]`.

use std::fmt;
use std::str::FromStr;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a valid image name: use [REGISTRY/]NAME[:TAG], as in shop/api:1.2")]
pub struct InvalidReference(String);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reference {
    /// The registry, or `None` for Docker Hub.
    pub registry: Option<String>,
    /// The repository, without the prefix `library/`.
    pub repository: String,
    pub tag: Option<String>,
    pub digest: Option<String>,
}

impl Reference {
    /// The last part of the repository: `nginx` for `docker.io/bitnami/nginx`.
    pub fn name(&self) -> &str {
        self.repository
            .rsplit_once('/')
            .map_or(&self.repository, |(_, name)| name)
    }

    /// The name with its implied registry and tag, as container engines store it. A digest replaces the tag.
    pub fn qualified(&self) -> String {
        let is_official = self.registry.is_none() && !self.repository.contains('/');
        let registry = self.registry.as_deref().unwrap_or("docker.io");
        let library = if is_official { "library/" } else { "" };
        let version = match (&self.digest, &self.tag) {
            (Some(digest), _) => format!("@{digest}"),
            (None, tag) => format!(":{}", tag.as_deref().unwrap_or("latest")),
        };

        format!("{registry}/{library}{}{version}", self.repository)
    }

    /// The part before the name: `bitnami` for `docker.io/bitnami/nginx`.
    pub fn owner(&self) -> &str {
        self.repository.rsplit_once('/').map_or("", |(owner, _)| owner)
    }
}

impl FromStr for Reference {
    type Err = InvalidReference;

    fn from_str(text: &str) -> Result<Self, InvalidReference> {
        let (rest, digest) = match text.split_once('@') {
            Some((rest, digest)) if is_digest(digest) => (rest, Some(digest)),
            Some(_) => return Err(InvalidReference(text.to_string())),
            None => (text, None),
        };

        // A colon before the last slash belongs to the registry's port.
        let (path, tag) = match rest.rsplit_once(':') {
            Some((path, tag)) if !tag.contains('/') => (path, Some(tag)),
            _ => (rest, None),
        };

        let (registry, repository) = match path.split_once('/') {
            Some((first, rest)) if first.contains(['.', ':']) || first == "localhost" => (Some(first), rest),
            _ => (None, path),
        };
        let registry = registry.filter(|registry| *registry != "docker.io" && *registry != "index.docker.io");
        let repository = match registry {
            None => repository.strip_prefix("library/").unwrap_or(repository),
            Some(_) => repository,
        };

        if !repository.split('/').all(is_component) || !tag.is_none_or(is_tag) {
            return Err(InvalidReference(text.to_string()));
        }

        Ok(Self {
            registry: registry.map(str::to_string),
            repository: repository.to_string(),
            tag: tag.map(str::to_string),
            digest: digest.map(str::to_string),
        })
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(registry) = &self.registry {
            write!(f, "{registry}/")?;
        }
        f.write_str(&self.repository)?;

        if let Some(tag) = &self.tag {
            write!(f, ":{tag}")?;
        }
        if let Some(digest) = &self.digest {
            write!(f, "@{digest}")?;
        }

        Ok(())
    }
}

/// Whether `part` consists of lower-case letters and digits, with separators between them
/// (distribution/reference, regexp.go).
fn is_component(part: &str) -> bool {
    part.bytes()
        .all(|b| is_lower_alphanumeric(b) || matches!(b, b'.' | b'_' | b'-'))
        && part.bytes().next().is_some_and(is_lower_alphanumeric)
        && part.bytes().next_back().is_some_and(is_lower_alphanumeric)
}

fn is_lower_alphanumeric(byte: u8) -> bool {
    byte.is_ascii_lowercase() || byte.is_ascii_digit()
}

fn is_tag(tag: &str) -> bool {
    (1..=128).contains(&tag.len())
        && !tag.starts_with(['.', '-'])
        && tag
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'.' | b'-'))
}

fn is_digest(digest: &str) -> bool {
    digest.split_once(':').is_some_and(|(algorithm, hex)| {
        !algorithm.is_empty() && hex.len() >= 32 && hex.bytes().all(|b| b.is_ascii_hexdigit())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_a_registry_a_tag_and_a_digest() {
        let digest = format!("sha256:{}", "ab".repeat(32));
        for (text, owner, name, tag) in [
            ("nginx", "", "nginx", None),
            (
                "docker.io/library/nginx:1.29-alpine",
                "",
                "nginx",
                Some("1.29-alpine"),
            ),
            ("localhost:5000/nginx", "", "nginx", None),
            ("localhost/shop/api:v1", "shop", "api", Some("v1")),
            (
                "gcr.io/google-samples/hello-app:1.0",
                "google-samples",
                "hello-app",
                Some("1.0"),
            ),
            (
                "nginxinc/nginx-unprivileged",
                "nginxinc",
                "nginx-unprivileged",
                None,
            ),
            (&format!("redis:7@{digest}"), "", "redis", Some("7")),
        ] {
            let reference: Reference = text.parse().unwrap();
            assert_eq!(reference.owner(), owner, "{text}");
            assert_eq!(reference.name(), name, "{text}");
            assert_eq!(reference.tag.as_deref(), tag, "{text}");

            let reparsed: Reference = reference.to_string().parse().unwrap();
            assert_eq!(reparsed, reference);
        }

        for bad in [
            "",
            "Nginx",
            "nginx:",
            "nginx: 1",
            "a//b",
            "-a",
            "nginx@sha256:12",
            "nginx:a/b:c d",
        ] {
            assert!(bad.parse::<Reference>().is_err(), "{bad:?}");
        }
    }
}
