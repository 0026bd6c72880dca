//! `svcnet lab image`.

use std::collections::BTreeSet;

use anyhow::{Context as _, bail};
use serde_json::Value;
use svcnet_api::Fields as _;
use svcnet_lab::names::LabName;
use svcnet_lab::state::LabDir;
use svcnet_lab::up;
use svcnet_lab_kubelet::images::own::{OwnImage, OwnImages};
use svcnet_lab_kubelet::images::reference::Reference;
use svcnet_text::table;

use super::args::ImageCommand;

pub(super) fn run(lab: &LabName, command: ImageCommand) -> anyhow::Result<()> {
    let dir = LabDir::of(lab);
    dir.record()?;
    let path = dir.images();
    let mut images = OwnImages::read(&path)?;

    match command {
        ImageCommand::Add { image, command } => {
            let current_dir = std::env::current_dir().context("find the current directory")?;
            let entry = OwnImage::of(&image, &command, &current_dir)?;
            let command_line = entry.command.join(" ");

            images.add(entry);
            images.write(&path)?;
            println!("pods run {command_line} in place of {image}");

            replace_pods(&dir, &image)?;
        }
        ImageCommand::List => print_images(lab, &images),
        ImageCommand::Rm { image } => {
            if !images.remove(&image) {
                bail!(
                    "{image} was not added to lab {lab}: `svcnet lab image list{}` lists the added images",
                    lab.option()
                );
            }

            images.write(&path)?;
            println!("removed {image}");

            replace_pods(&dir, &image)?;
        }
    }

    Ok(())
}

fn print_images(lab: &LabName, images: &OwnImages) {
    let mut rows = vec![["IMAGE", "PROGRAM"].map(str::to_string)];
    for entry in images.iter() {
        rows.push([entry.image.clone(), entry.command.join(" ")]);
    }

    if rows.len() == 1 {
        let option = lab.option();
        println!(
            "no images were added: `svcnet lab image add{option} IMAGE -- PROGRAM [ARGUMENT]...` adds one"
        );
    } else {
        print!("{}", table(&rows));
    }
}

/// Deletes the pods with this image that a controller recreates, and lists the others.
fn replace_pods(dir: &LabDir, image: &str) -> anyhow::Result<()> {
    let reference: Reference = image.parse()?;
    let pods: Value = up::request_on_server(dir, "GET", "/api/v1/pods")?;

    let mut replaced = Vec::new();
    let mut unmanaged = BTreeSet::new();
    for pod in pods.list("items").iter().filter_map(ListedPod::parse) {
        let uses_image = pod
            .images
            .into_iter()
            .any(|image| image_matches(image, &reference));
        if !uses_image || pod.is_terminating {
            continue;
        }

        let ListedPod { namespace, name, .. } = pod;
        if pod.has_owner {
            let path = format!("/api/v1/namespaces/{namespace}/pods/{name}");
            up::request_on_server::<Value>(dir, "DELETE", &path)?;
            replaced.push(name);
        } else {
            unmanaged.insert(format!("{namespace}/{name}"));
        }
    }

    if !replaced.is_empty() {
        println!("replacing the pods that use it: {}", replaced.join(", "));
    }

    for pod in unmanaged {
        println!("recreate pod {pod} to use the new image");
    }
    Ok(())
}

/// The fields of a Pod that decide whether it is replaced. svcnet's `Pod` type omits the images.
struct ListedPod<'a> {
    namespace: &'a str,
    name: &'a str,
    is_terminating: bool,
    has_owner: bool,
    images: Vec<Reference>,
}

impl<'a> ListedPod<'a> {
    fn parse(pod: &'a Value) -> Option<Self> {
        let metadata = pod.get("metadata")?;
        let containers = pod.get("spec")?.list("containers");

        Some(Self {
            namespace: metadata.text("namespace"),
            name: metadata.text("name"),
            is_terminating: metadata.has("deletionTimestamp"),
            has_owner: metadata.has("ownerReferences"),
            images: containers
                .iter()
                .filter_map(|container| container.get("image")?.as_str()?.parse().ok())
                .collect(),
        })
    }
}

/// A reference without a tag matches all tags.
fn image_matches(image: Reference, reference: &Reference) -> bool {
    if image == *reference {
        return true;
    }

    let untagged = Reference {
        tag: None,
        digest: None,
        ..image
    };
    reference.tag.is_none() && untagged == *reference
}
