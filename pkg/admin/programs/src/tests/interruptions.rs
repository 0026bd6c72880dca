//! Downloads over a network that fails.

use std::fs;
use std::os::unix::fs::symlink;
use std::sync::Arc;

use http_body_util::BodyExt as _;

use super::mock::{Mock, Reply, head, ok, redirect};
use super::servers::{client, publisher, request, serve};
use super::{Host, list_tree, program};
use crate::Component::{Kubelet, Runc};
use crate::staging::StagingDir;
use crate::transfer::DOWNLOADS;

fn content() -> Vec<u8> {
    program("runc", "1.2.3")
}

/// The start of a response that announces the whole file.
fn first_bytes(bytes: &[u8]) -> Vec<u8> {
    let head = format!(
        "HTTP/1.1 200 X\r\netag: \"a\"\r\ncontent-length: {}\r\n\r\n",
        content().len()
    );
    [head.as_bytes(), bytes].concat()
}

fn cut() -> Reply {
    Reply::Close(first_bytes(b"#!/bin"))
}

fn range(start: usize, end: usize) -> Reply {
    let head = format!(
        "HTTP/1.1 206 X\r\ncontent-range: bytes {start}-{}/{}\r\n\r\n",
        end - 1,
        content().len()
    );
    Reply::Close([head.as_bytes(), &content()[start..end]].concat())
}

fn rest(start: usize) -> Reply {
    range(start, content().len())
}

fn status(code: u16) -> Reply {
    Reply::Close(head(code, 0))
}

/// The first byte that each request has asked for.
fn offsets(mock: &Mock, url: &str) -> Vec<usize> {
    let offset = |request: &String| {
        request
            .split_once("range: bytes=")?
            .1
            .split_once('-')?
            .0
            .parse()
            .ok()
    };
    mock.requests(url)
        .iter()
        .map(|request| offset(request).unwrap_or(0))
        .collect()
}

#[tokio::test]
async fn a_download_continues_where_it_can_and_restarts_otherwise() {
    let mut bytewise = vec![cut()];
    bytewise.extend((6..16).map(|start| range(start, start + 1)));

    for (replies, expected) in [
        (
            vec![status(503), status(429), Reply::Close(Vec::new())],
            vec![0; 4],
        ),
        (vec![Reply::Hang(Vec::new())], vec![0, 0]),
        (vec![cut(), status(502), rest(6)], vec![0, 6, 6]),
        (vec![Reply::Hang(first_bytes(b"#!/bin")), rest(6)], vec![0, 6]),
        // Progress renews the attempts.
        (bytewise, [0].into_iter().chain(6..=16).collect()),
        // The peer ignores the range, refuses it, or sends another one.
        (vec![cut()], vec![0, 6]),
        (vec![cut(), status(416)], vec![0, 6, 0]),
        (vec![cut(), rest(3)], vec![0, 6, 0]),
        // Only the checksum shows these failures.
        (vec![Reply::Close(first_bytes(b"<html>")), rest(6)], vec![0, 6, 0]),
        (
            vec![Reply::Close(b"HTTP/1.1 200 X\r\n\r\n#!".to_vec())],
            vec![0, 0],
        ),
    ] {
        let mirror = Mock::mirror("1.2.3").await;
        let location = mirror.locate(Runc);
        mirror.prepend(&location.checksum_url, vec![status(503), cut()]);
        mirror.set(&location.url, redirect("/signed"));
        mirror.set("/signed", ok(&content()));
        mirror.prepend("/signed", replies);

        let host = Host::new();
        let set = host.install(&mirror.sources(), &[Runc]).await.unwrap();
        assert_eq!(fs::read(set.path().join("runc")).unwrap(), content());
        assert_eq!(offsets(&mirror, "/signed"), expected);
    }
}

#[tokio::test]
async fn a_permanent_failure_is_not_repeated() {
    for reply in [status(403), status(404), status(407), ok(b"another file")] {
        let mirror = Mock::mirror("1.2.3").await;
        let url = mirror.locate(Runc).url;
        mirror.set(&url, reply);

        Host::new().assert_install_fails(&mirror.sources(), &[&url]).await;
        assert_eq!(mirror.requests(&url).len(), 1);
    }
}

#[tokio::test]
async fn the_next_command_keeps_what_has_arrived() {
    for (reply, reason) in [
        (cut(), "cut off after 6 bytes"),
        (Reply::Hang(first_bytes(b"#!/bin")), "has stalled"),
    ] {
        let host = Host::new();
        let mirror = Mock::mirror("1.2.3").await;
        let url = mirror.locate(Runc).url;
        mirror.set(&url, reply);

        let error = host
            .install(&mirror.sources(), &[Kubelet, Runc])
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains(reason) && error.contains("try again"), "{error}");
        assert_eq!(host.directory.current().unwrap(), None);

        mirror.set(&url, rest(6));
        let set = host.install(&mirror.sources(), &[Kubelet, Runc]).await.unwrap();
        assert_eq!(mirror.requests(&mirror.locate(Kubelet).url).len(), 1);
        assert_eq!(list_tree(set.path()).len(), 3);
        assert_eq!(list_tree(host.directory.path()).len(), 5);
    }
}

#[test]
fn a_link_in_place_of_the_staging_directory_is_not_followed() {
    let host = Host::new();
    fs::create_dir_all(host.path("other/kept")).unwrap();
    symlink(
        host.path("other"),
        svcnet_files::temporary_path(&host.path("bundle")),
    )
    .unwrap();

    let staging = StagingDir::next_to(&host.path("bundle")).unwrap();
    assert!(!staging.path().is_symlink());
    assert!(host.path("other/kept").exists());
}

#[tokio::test]
async fn a_file_without_a_checksum_is_resumed_by_its_entity_tag() {
    let host = Host::new();
    let mock = Mock::start().await;
    let url = "/svcnet/v1/install/file";
    mock.set(url, rest(6));
    mock.prepend(url, vec![status(503), cut()]);

    let server = client(&mock.url).await;
    server
        .download("file", "file", None, &host.path("file"))
        .await
        .unwrap();
    assert_eq!(fs::read(host.path("file")).unwrap(), content());
    assert!(mock.requests(url)[2].contains("if-range: \"a\""));
}

#[tokio::test]
async fn a_server_sends_only_the_missing_part_of_its_binary() {
    let host = Host::new();
    fs::write(host.path("svcnet"), "0123456789").unwrap();
    let server = serve(&host, false).await;
    let offer = server.binary(false).await.unwrap();

    // A command was killed. Its bytes are the only correct ones.
    let staging = std::mem::ManuallyDrop::new(StagingDir::next_to(&host.path("copy")).unwrap());
    let downloads = staging.path().join(DOWNLOADS);
    fs::create_dir(&downloads).unwrap();
    fs::write(downloads.join(offer.sha256()), "0123").unwrap();
    fs::write(host.path("svcnet"), "....456789").unwrap();
    server.download_binary(&offer, &host.path("copy")).await.unwrap();
    assert_eq!(fs::read(host.path("copy")).unwrap(), b"0123456789");

    let publisher = Arc::new(publisher(&host, false));
    let mut request = request(&format!("binaries/{}/content", offer.name));
    let whole = publisher.clone().respond(request.clone()).await.unwrap();
    for (range, etag, expected) in [
        ("bytes=8-", whole.headers()["etag"].to_str().ok(), "89"),
        ("bytes=8-", Some("\"old\""), "....456789"),
        ("bytes=10-", None, "....456789"),
        ("bytes=1-2,4-", None, "....456789"),
    ] {
        request.range = Some(range.to_string());
        request.if_range = etag.map(str::to_string);
        let body = publisher
            .clone()
            .respond(request.clone())
            .await
            .unwrap()
            .into_body();
        assert_eq!(body.collect().await.unwrap().to_bytes(), expected);
    }
}
