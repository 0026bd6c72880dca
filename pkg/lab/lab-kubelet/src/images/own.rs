//! Images that users add: programs of this machine under the name of an image.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use svcnet_files::READABLE;
use svcnet_files::search_path;
use svcnet_sort::CompactSort as _;

use super::reference::{InvalidReference, Reference};
use super::{ImageProgram, ImageRequest, PATH};
use crate::container::{ImageFile, Mount, User};

/// The images of a lab, in a file that `svcnet lab image` writes and the agents read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct OwnImages {
    images: Vec<OwnImage>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OwnImage {
    /// The image name. Without a tag, it matches all tags.
    pub image: String,
    /// Program and arguments. The program is an absolute path, or a name on the PATH.
    pub command: Vec<String>,
    /// The directory in which the image was added, so that relative arguments keep working.
    pub working_dir: PathBuf,
    /// Files and directories that are mounted read-only into containers, at the same paths.
    #[serde(default)]
    pub visible: Vec<PathBuf>,
}

#[derive(Debug, thiserror::Error)]
pub enum OwnImageError {
    #[error(transparent)]
    Name(#[from] InvalidReference),
    #[error("{0}: no such program")]
    NoProgram(String),
    #[error("{} cannot be executed: try chmod +x", .0.display())]
    NotExecutable(PathBuf),
    #[error("{path}")]
    Io { path: PathBuf, source: io::Error },
    #[error("{path} is damaged")]
    Damaged {
        path: PathBuf,
        source: serde_json::Error,
    },
}

impl OwnImageError {
    fn io(path: &Path, source: io::Error) -> Self {
        Self::Io {
            path: path.to_path_buf(),
            source,
        }
    }
}

impl OwnImages {
    /// The images in a file; none if it does not exist.
    pub fn read(path: &Path) -> Result<Self, OwnImageError> {
        match std::fs::read(path) {
            Ok(text) => serde_json::from_slice(&text).map_err(|source| OwnImageError::Damaged {
                path: path.to_path_buf(),
                source,
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(OwnImageError::io(path, error)),
        }
    }

    pub fn write(&self, path: &Path) -> Result<(), OwnImageError> {
        let text = serde_json::to_vec_pretty(self).map_err(|error| OwnImageError::io(path, error.into()))?;
        svcnet_files::replace(path, &text, READABLE).map_err(|error| OwnImageError::io(path, error))
    }

    /// Adds an image, or replaces the one of that name.
    pub fn add(&mut self, image: OwnImage) {
        self.remove(&image.image);
        self.images.push(image);
    }

    /// Returns false if there is no image of that name.
    pub fn remove(&mut self, image: &str) -> bool {
        let count = self.images.len();
        self.images.retain(|own| !is_same_image(&own.image, image));
        self.images.len() < count
    }

    /// Finds the image with this tag, falling back to the untagged one.
    pub fn find(&self, reference: &Reference) -> Option<&OwnImage> {
        let untagged = Reference {
            tag: None,
            digest: None,
            ..reference.clone()
        };

        self.find_exact(reference).or_else(|| self.find_exact(&untagged))
    }

    fn find_exact(&self, reference: &Reference) -> Option<&OwnImage> {
        self.images.iter().find(|own| {
            own.image
                .parse::<Reference>()
                .is_ok_and(|name| name == *reference)
        })
    }

    pub fn iter(&self) -> impl Iterator<Item = &OwnImage> {
        self.images.iter()
    }
}

fn is_same_image(left: &str, right: &str) -> bool {
    match (left.parse::<Reference>(), right.parse::<Reference>()) {
        (Ok(left), Ok(right)) => left == right,
        _ => left == right,
    }
}

impl OwnImage {
    /// Validates the program and finds the files that it needs. `current_dir` is the current directory.
    pub fn of(image: &str, command: &[String], current_dir: &Path) -> Result<Self, OwnImageError> {
        image.parse::<Reference>()?;
        let mut command = command.to_vec();
        let Some(program) = command.first_mut() else {
            return Err(OwnImageError::NoProgram(String::new()));
        };

        let mut files: Vec<PathBuf> = Vec::new();
        if program.contains('/') {
            let path = current_dir.join(&program).canonicalize().unwrap_or_default();
            if !path.is_file() {
                return Err(OwnImageError::NoProgram(program.clone()));
            }
            let mode = std::fs::metadata(&path).map_or(0, |meta| meta.permissions().mode());
            if mode & 0o111 == 0 {
                return Err(OwnImageError::NotExecutable(path));
            }
            *program = path.display().to_string();
            files.push(path);
        } else if !search_path::candidates(program).iter().any(|file| file.is_file()) {
            return Err(OwnImageError::NoProgram(program.clone()));
        }

        // Arguments may be files too, such as the script of an interpreter.
        files.extend(
            command[1..]
                .iter()
                .map(|word| current_dir.join(word))
                .filter(|path| path.is_file()),
        );

        let mut visible: Vec<PathBuf> = files.into_iter().filter_map(path_to_mount).collect();
        visible.compact_sort();
        visible.dedup();

        Ok(Self {
            image: image.to_string(),
            command,
            working_dir: current_dir.to_path_buf(),
            visible,
        })
    }

    pub(super) fn program(&self, request: &ImageRequest, files: Vec<ImageFile>) -> ImageProgram {
        let (program, arguments) = self.command.split_at(self.command.len().min(1));
        let command = request.command_line(program.to_vec(), arguments.to_vec());
        let mounts = self.visible.iter().map(|path| Mount {
            from: path.clone(),
            to: path.clone(),
            read_only: true,
        });

        ImageProgram {
            env: vec![("PATH".to_string(), PATH.to_string())],
            working_dir: self.working_dir.clone(),
            user: User::default(),
            root: None,
            files,
            mounts: mounts.collect(),
            ports: Vec::new(),
            image_id: format!("svcnet://machine{}", self.command[0]),
            note: format!(
                "{} is a program of this machine: {}",
                self.image,
                command.join(" ")
            ),
            command,
        }
    }
}

/// The path to mount for a file: its directory, or only the file if that directory contains much more than a
/// program. `None` if containers already see it.
fn path_to_mount(file: PathBuf) -> Option<PathBuf> {
    const PROGRAMS: [&str; 5] = ["/usr", "/bin", "/sbin", "/lib", "/lib64"];
    if PROGRAMS.iter().any(|dir| file.starts_with(dir)) {
        return None;
    }

    let dir = file.parent()?;
    // Never mount the root directory, a top-level directory or a user's home.
    let depth = dir.components().count();
    let is_broad = depth <= 2 || (depth == 3 && dir.starts_with("/home"));
    Some(if is_broad { file } else { dir.to_path_buf() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split_whitespace().map(str::to_string).collect()
    }

    fn find_program<'a>(images: &'a OwnImages, image: &str) -> Option<&'a str> {
        let own = images.find(&image.parse().unwrap())?;
        Some(&own.command[0])
    }

    fn own_image(line: &str, current_dir: &Path) -> Result<OwnImage, OwnImageError> {
        OwnImage::of("shop/api:1.2", &words(line), current_dir)
    }

    #[test]
    fn an_image_is_found_by_its_tag_or_without_one() {
        let mut images = OwnImages::default();
        for (image, command) in [
            ("shop/api:1.2", "one"),
            ("shop/api", "any"),
            ("docker.io/shop/api:1.2", "two"),
        ] {
            images.add(OwnImage {
                image: image.to_string(),
                command: words(command),
                working_dir: "/".into(),
                visible: Vec::new(),
            });
        }

        assert_eq!(
            find_program(&images, "shop/api:1.2"),
            Some("two"),
            "the last one of that name"
        );
        assert_eq!(find_program(&images, "shop/api:2"), Some("any"));
        assert_eq!(find_program(&images, "shop/web"), None);

        assert!(images.remove("shop/api:1.2"));
        assert!(!images.remove("shop/api:1.2"));
    }

    #[test]
    fn containers_see_the_directory_of_a_program_and_of_its_files() {
        let dir = tempfile::tempdir().unwrap();
        let current_dir = dir.path().canonicalize().unwrap();
        std::fs::create_dir(current_dir.join("bin")).unwrap();
        std::fs::write(current_dir.join("bin/api"), "").unwrap();
        std::fs::write(current_dir.join("app.yaml"), "").unwrap();

        assert!(matches!(
            own_image("bin/api", &current_dir),
            Err(OwnImageError::NotExecutable(_))
        ));
        assert!(matches!(
            own_image("./nothing", &current_dir),
            Err(OwnImageError::NoProgram(_))
        ));
        assert!(matches!(
            own_image("no-such-program", &current_dir),
            Err(OwnImageError::NoProgram(_))
        ));

        std::fs::set_permissions(current_dir.join("bin/api"), PermissionsExt::from_mode(0o755)).unwrap();
        let own = own_image("./bin/api --config app.yaml --port 8080", &current_dir).unwrap();
        assert_eq!(own.command[0], current_dir.join("bin/api").display().to_string());
        assert_eq!(own.visible, [current_dir.clone(), current_dir.join("bin")]);
        assert_eq!(own.working_dir, current_dir);
        assert!(own_image("sh -c exit", &current_dir).unwrap().visible.is_empty());

        let path = current_dir.join("images.json");
        let mut images = OwnImages::read(&path).unwrap();
        images.add(own);
        images.write(&path).unwrap();
        assert_eq!(OwnImages::read(&path).unwrap(), images);
    }

    #[test]
    fn a_home_stays_hidden() {
        for (file, expected) in [
            ("/root/api", Some("/root/api")),
            ("/home/me/api", Some("/home/me/api")),
            ("/home/me/shop/api", Some("/home/me/shop")),
            ("/srv/shop/api", Some("/srv/shop")),
            ("/usr/bin/python3", None),
        ] {
            assert_eq!(path_to_mount(file.into()), expected.map(PathBuf::from), "{file}");
        }
    }
}
