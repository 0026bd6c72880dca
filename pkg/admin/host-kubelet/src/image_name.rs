//! Image names in the form that the kubelet looks for.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

const NAME_BYTES_MAX: usize = 512;

/// A complete image name, with a registry and either a tag or a digest: `nginx` is
/// `docker.io/library/nginx:latest`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct ImageName(String);

impl ImageName {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub(crate) fn has_digest(&self) -> bool {
        self.0.contains('@')
    }
}

impl FromStr for ImageName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match normalize(text) {
            Some(name) if text.len() <= NAME_BYTES_MAX => Ok(Self(name)),
            _ => Err(format!(
                "{text:?} is not an image name such as registry.example.com/app:1.0"
            )),
        }
    }
}

impl TryFrom<String> for ImageName {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl fmt::Display for ImageName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Applies the rules of `ParseDockerRef` in github.com/distribution/reference.
fn normalize(text: &str) -> Option<String> {
    let (name, digest) = match text.split_once('@') {
        Some((name, digest)) => (name, Some(digest)),
        None => (text, None),
    };
    let (registry, rest) = match name.split_once('/') {
        Some(("index.docker.io", rest)) => ("docker.io", rest),
        Some((first, rest)) if first.contains(['.', ':']) || first == "localhost" => (first, rest),
        _ => ("docker.io", name),
    };
    let (path, tag) = rest.split_once(':').unwrap_or((rest, "latest"));

    let is_valid = consists_of(registry, "-.:[]")
        && !registry.starts_with(['-', '.'])
        && path.split('/').all(is_path_component)
        && consists_of(tag, "-._")
        && digest.is_none_or(|digest| digest.contains(':') && consists_of(digest, ":"));
    if !is_valid {
        return None;
    }

    let library = if registry == "docker.io" && !path.contains('/') {
        "library/"
    } else {
        ""
    };
    Some(match digest {
        Some(digest) => format!("{registry}/{library}{path}@{digest}"),
        None => format!("{registry}/{library}{path}:{tag}"),
    })
}

fn is_path_component(text: &str) -> bool {
    consists_of(text, "-._")
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && !text.contains(|character: char| character.is_ascii_uppercase())
}

/// Whether the text is not empty, and has only letters, digits and these characters.
fn consists_of(text: &str, others: &str) -> bool {
    !text.is_empty()
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || others.contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_completed_as_the_kubelet_does() {
        for (text, expected) in [
            ("nginx", "docker.io/library/nginx:latest"),
            ("index.docker.io/team/app:V1", "docker.io/team/app:V1"),
            ("localhost/app", "localhost/app:latest"),
            ("r:5000/a/b:1@sha256:ab", "r:5000/a/b@sha256:ab"),
            (crate::sandbox_image::NAME, crate::sandbox_image::NAME),
        ] {
            assert_eq!(text.parse::<ImageName>().unwrap().as_str(), expected);
        }

        for text in [
            "",
            "My App",
            "App",
            "--all",
            "-r.io/a",
            "a:",
            "a//b",
            "https://r.io/a",
            "a@b",
            "a\n",
        ] {
            assert!(text.parse::<ImageName>().is_err(), "{text:?}");
        }
    }
}
