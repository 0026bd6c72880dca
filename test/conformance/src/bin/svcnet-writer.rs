//! The guest side of `test/vm/power-cut`: reports the objects in the API server after a boot, then writes
//! ConfigMaps of 1 KB to 1 MB until the machine loses power. It prints one line for each object found and
//! each write acknowledged.
//!
//! An object is named `b-BOOT-WRITER-SEQUENCE-SIZE`, and its content derives from the name.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{DeleteParams, ListParams, ObjectMeta, PostParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Config};
use rand::RngExt as _;

const WRITERS: usize = 4;

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let args: Vec<String> = std::env::args().collect();
    let [_, kubeconfig, boot] = &args[..] else {
        eprintln!("usage: svcnet-writer KUBECONFIG BOOT");
        std::process::exit(2);
    };
    let Ok(boot) = boot.parse() else {
        eprintln!("svcnet-writer: BOOT is a number");
        std::process::exit(2);
    };

    let api = connect_and_report(kubeconfig, boot).await;
    println!("all");
    join_all((0..WRITERS).map(|writer| write_objects(api.clone(), boot, writer))).await;
}

/// Waits for the server, prints its objects, and deletes those created two or more boots ago.
async fn connect_and_report(kubeconfig: &str, boot: u64) -> Api<ConfigMap> {
    loop {
        if let Ok(client) = client(kubeconfig).await {
            let api: Api<ConfigMap> = Api::namespaced(client, "default");
            if let Ok(list) = api.list(&ListParams::default()).await {
                let names: Vec<String> = list.items.iter().filter_map(report_object).collect();
                tokio::spawn(delete_old_objects(api.clone(), names, boot));
                return api;
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn client(kubeconfig: &str) -> Result<Client, Box<dyn std::error::Error>> {
    let kubeconfig = Kubeconfig::read_from(kubeconfig)?;
    let config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
    Ok(Client::try_from(config)?)
}

/// Reports an object of the writers. The server creates ConfigMaps of its own.
fn report_object(map: &ConfigMap) -> Option<String> {
    let name = map.metadata.name.clone().filter(|name| name.starts_with("b-"))?;
    let text = map.data.as_ref().and_then(|data| data.get("text"));

    let is_intact = text.is_some_and(|text| *text == content(&name));
    println!("{} {name}", if is_intact { "there" } else { "wrong" });
    Some(name)
}

async fn delete_old_objects(api: Api<ConfigMap>, names: Vec<String>, boot: u64) {
    for name in names {
        let created_in: Option<u64> = name.split('-').nth(1).and_then(|boot| boot.parse().ok());
        let is_old = created_in.is_some_and(|created_in| created_in + 2 <= boot);
        if !is_old {
            continue;
        }

        if api.delete(&name, &DeleteParams::default()).await.is_ok() {
            println!("gone {name}");
        }
    }
}

async fn write_objects(api: Api<ConfigMap>, boot: u64, writer: usize) {
    for sequence in 0..u64::MAX {
        // Log-uniform: as many sizes between 1 and 10 KB as between 100 KB and 1 MB.
        let size = 1000.0 * 10_f64.powf(rand::rng().random_range(0.0..3.0));
        let name = format!("b-{boot}-{writer}-{sequence}-{size:.0}");
        let map = ConfigMap {
            metadata: ObjectMeta {
                name: Some(name.clone()),
                ..ObjectMeta::default()
            },
            data: Some(BTreeMap::from([("text".to_string(), content(&name))])),
            ..ConfigMap::default()
        };

        match api.create(&PostParams::default(), &map).await {
            Ok(_) => println!("made {name}"),
            Err(error) => println!("refused {name}: {error}"),
        }
    }
}

fn content(name: &str) -> String {
    let size = name
        .rsplit('-')
        .next()
        .and_then(|size| size.parse().ok())
        .unwrap_or(0);
    name.chars().cycle().take(size).collect()
}
