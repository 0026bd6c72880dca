//! Images that users add: programs of this machine under the name of an image.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use svcnet_files::READABLE;
use svcnet_files::search_path;

use super::reference::{InvalidReference, Reference};
use super::{ImageProgram, ImageRequest, PATH};
use crate::container::{ImageFile, Mount, User};

/// The images of a lab, in a file that `svcnet lab image` writes and the agents read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct CustomImages {
    images: Vec<CustomImage>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CustomImage {
    /// The image name. Without a tag, it matches all tags.
    pub image: String,
    /// Program and arguments. The program is an absolute path, or a name on the PATH.
    pub command: Vec<String>,
    /// The directory in which the image was added, so that relative arguments keep working.
    pub working_dir: PathBuf,
    /// The paths that are mounted into containers.
    #[deprecated = "only for this crate; `CustomImage::of` computes it"]
    #[serde(default)]
    pub visible: Vec<PathBuf>,
}

#[derive(Debug, thiserror::Error)]
pub enum CustomImageError {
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

impl CustomImageError {
    fn io(path: &Path, source: io::Error) -> Self {
        Self::Io {
            path: path.to_path_buf(),
            source,
        }
    }
}

impl CustomImages {
    /// The images in a file; none if it does not exist.
    pub fn read(path: &Path) -> Result<Self, CustomImageError> {
        match std::fs::read(path) {
            Ok(text) => serde_json::from_slice(&text).map_err(|source| CustomImageError::Damaged {
                path: path.to_path_buf(),
                source,
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(CustomImageError::io(path, error)),
        }
    }

    pub fn write(&self, path: &Path) -> Result<(), CustomImageError> {
        let text =
            serde_json::to_vec_pretty(self).map_err(|error| CustomImageError::io(path, error.into()))?;
        svcnet_files::replace(path, &text, READABLE).map_err(|error| CustomImageError::io(path, error))
    }

    /// Adds an image, or replaces the one of that name.
    pub fn add(&mut self, image: CustomImage) {
        self.remove(&image.image);
        self.images.push(image);
    }

    /// Returns false if there is no image of that name.
    pub fn remove(&mut self, image: &str) -> bool {
        let count = self.images.len();
        self.images.retain(|custom| !is_same_image(&custom.image, image));
        self.images.len() < count
    }

    /// Finds the image with this tag, falling back to the untagged one.
    pub fn find(&self, reference: &Reference) -> Option<&CustomImage> {
        let untagged = Reference {
            tag: None,
            digest: None,
            ..reference.clone()
        };

        self.find_exact(reference).or_else(|| self.find_exact(&untagged))
    }

    fn find_exact(&self, reference: &Reference) -> Option<&CustomImage> {
        self.images.iter().find(|custom| {
            custom
                .image
                .parse::<Reference>()
                .is_ok_and(|name| name == *reference)
        })
    }

    pub fn iter(&self) -> impl Iterator<Item = &CustomImage> {
        self.images.iter()
    }
}

fn is_same_image(left: &str, right: &str) -> bool {
    match (left.parse::<Reference>(), right.parse::<Reference>()) {
        (Ok(left), Ok(right)) => left == right,
        _ => left == right,
    }
}

impl CustomImage {
    /// Validates the program and finds the files that it needs. `current_dir` is the current directory.
    pub fn of(image: &str, command: &[String], current_dir: &Path) -> Result<Self, CustomImageError> {
        image.parse::<Reference>()?;
        let mut command = command.to_vec();
        let Some(program) = command.first_mut() else {
            return Err(CustomImageError::NoProgram(String::new()));
        };

        let mut files: Vec<PathBuf> = Vec::new();
        if program.contains('/') {
            let path = current_dir.join(&program).canonicalize().unwrap_or_default();
            if !path.is_file() {
                return Err(CustomImageError::NoProgram(program.clone()));
            }
            let mode = std::fs::metadata(&path).map_or(0, |meta| meta.permissions().mode());
            if mode & 0o111 == 0 {
                return Err(CustomImageError::NotExecutable(path));
            }
            *program = path.display().to_string();
            files.push(path);
        } else if !search_path::candidates(program).iter().any(|file| file.is_file()) {
            return Err(CustomImageError::NoProgram(program.clone()));
        }

        // Arguments may be files too, such as the script of an interpreter.
        files.extend(
            command[1..]
                .iter()
                .map(|word| current_dir.join(word))
                .filter(|path| path.is_file()),
        );

        let mut mounted_paths: Vec<PathBuf> = files.into_iter().filter_map(path_to_mount).collect();
        mounted_paths.sort();
        mounted_paths.dedup();

        Ok(Self::new(
            image.to_string(),
            command,
            current_dir.to_path_buf(),
            mounted_paths,
        ))
    }

    pub(super) fn program(&self, request: &ImageRequest, files: Vec<ImageFile>) -> ImageProgram {
        // The command may be empty in a file that a user has edited.
        let (program, arguments) = self.command.split_at(self.command.len().min(1));
        let command = request.command_line(program.to_vec(), arguments.to_vec());
        let mounts = self.mounted_paths().iter().map(|path| Mount {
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
            image_id: format!("svcnet://machine{}", program.concat()),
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

    fn find_program<'a>(images: &'a CustomImages, image: &str) -> Option<&'a str> {
        let custom = images.find(&image.parse().unwrap())?;
        Some(&custom.command[0])
    }

    fn custom_image(line: &str, current_dir: &Path) -> Result<CustomImage, CustomImageError> {
        CustomImage::of("shop/api:1.2", &words(line), current_dir)
    }

    #[test]
    fn an_image_is_found_by_its_tag_or_without_one() {
        let mut images = CustomImages::default();
        for (image, command) in [
            ("shop/api:1.2", "one"),
            ("shop/api", "any"),
            ("docker.io/shop/api:1.2", "two"),
        ] {
            images.add(CustomImage::new(
                image.to_string(),
                words(command),
                "/".into(),
                Vec::new(),
            ));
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
            custom_image("bin/api", &current_dir),
            Err(CustomImageError::NotExecutable(_))
        ));
        assert!(matches!(
            custom_image("./nothing", &current_dir),
            Err(CustomImageError::NoProgram(_))
        ));
        assert!(matches!(
            custom_image("no-such-program", &current_dir),
            Err(CustomImageError::NoProgram(_))
        ));

        std::fs::set_permissions(current_dir.join("bin/api"), PermissionsExt::from_mode(0o755)).unwrap();
        let custom = custom_image("./bin/api --config app.yaml --port 8080", &current_dir).unwrap();
        assert_eq!(
            custom.command[0],
            current_dir.join("bin/api").display().to_string()
        );
        assert_eq!(
            custom.mounted_paths(),
            [current_dir.clone(), current_dir.join("bin")]
        );
        assert_eq!(custom.working_dir, current_dir);
        assert!(
            custom_image("sh -c exit", &current_dir)
                .unwrap()
                .mounted_paths()
                .is_empty()
        );

        let path = current_dir.join("images.json");
        let mut images = CustomImages::read(&path).unwrap();
        images.add(custom);
        images.write(&path).unwrap();
        assert_eq!(CustomImages::read(&path).unwrap(), images);
    }

    #[test]
    fn an_image_without_a_command_runs_that_of_the_container() {
        let text = r#"{"image": "shop/api", "command": [], "workingDir": "/"}"#;
        let image: CustomImage = serde_json::from_str(text).unwrap();
        let request = ImageRequest {
            command: words("sleep 1"),
            ..ImageRequest::default()
        };

        let program = image.program(&request, Vec::new());
        assert_eq!(program.command, ["sleep", "1"]);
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
