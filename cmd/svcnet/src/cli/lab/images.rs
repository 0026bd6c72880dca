//! `svcnet lab image`.

use std::collections::BTreeSet;

use anyhow::{Context as _, bail};
use serde_json::Value;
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
            let here = std::env::current_dir().context("find the current directory")?;
            let own = OwnImage::of(&image, &command, &here)?;
            let shown = own.command.join(" ");
            images.add(own);
            images.write(&path)?;
            println!("pods run {shown} in place of {image}");
            replace_pods(&dir, &image)?;
        }
        ImageCommand::List => print(lab, &images),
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

fn print(lab: &LabName, images: &OwnImages) {
    let rows = images
        .iter()
        .map(|own| [own.image.clone(), own.command.join(" ")]);
    let rows: Vec<_> = [["IMAGE", "PROGRAM"].map(str::to_string)]
        .into_iter()
        .chain(rows)
        .collect();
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
    let wanted: Reference = image.parse()?;
    let matches = |name: &str| {
        let name = name.parse::<Reference>().ok();
        name.is_some_and(|name| {
            name == wanted
                || (wanted.tag.is_none()
                    && Reference {
                        tag: None,
                        digest: None,
                        ..name
                    } == wanted)
        })
    };
    let pods: Value = up::request_on_server(dir, "GET", "/api/v1/pods")?;
    let (mut replaced, mut kept) = (Vec::new(), BTreeSet::new());
    for pod in pods["items"].as_array().into_iter().flatten() {
        let containers = pod["spec"]["containers"].as_array().into_iter().flatten();
        let mut names = containers.filter_map(|container| container["image"].as_str());
        let meta = &pod["metadata"];
        if !names.any(matches) || meta["deletionTimestamp"].is_string() {
            continue;
        }
        let text = |field: &str| meta[field].as_str().unwrap_or_default().to_string();
        let (namespace, name) = (text("namespace"), text("name"));
        if meta["ownerReferences"].is_array() {
            let path = format!("/api/v1/namespaces/{namespace}/pods/{name}");
            up::request_on_server::<Value>(dir, "DELETE", &path)?;
            replaced.push(name);
        } else {
            kept.insert(format!("{namespace}/{name}"));
        }
    }
    if !replaced.is_empty() {
        println!("replacing the pods that use it: {}", replaced.join(", "));
    }
    for pod in kept {
        println!("recreate pod {pod} to use the new image");
    }
    Ok(())
}
