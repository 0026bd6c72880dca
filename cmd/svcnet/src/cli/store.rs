//! `svcnet store`: snapshot, restore, check and salvage a server's store.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use clap::Subcommand;
use http_body_util::BodyExt as _;
use kube::client::Body;
use serde::Deserialize;
use svcnet_api::wellknown::{DEFAULT_DATA_DIR, DEFAULT_KUBECONFIG};
use svcnet_apiserver::{
    Contents, Error, Finding, OpenError, Problem, check_datastore, check_store, export_datastore,
    replace_keys, replace_lost_ca, restore_datastore, restore_store, salvage_store, snapshot_store,
};
use svcnet_check::data_dir::{register, require_mounted, require_present};
use svcnet_runtime::connect;
use svcnet_text::{table, terminal};

use super::block_on;
use super::datastore::EtcdFlags;

const PATH: &str = "/svcnet/v1/store";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Snapshot(SnapshotArgs),
    Restore(RestoreArgs),
    Check(CheckArgs),
    Salvage(SalvageArgs),
    NewCa(NewCaArgs),
}

/// Write a consistent snapshot of a server's objects to a file
///
/// A snapshot has neither the keys (DATA-DIR/encryption.key, DATA-DIR/pki), nor /etc/svcnet, nor the volumes:
/// `svcnet backup` saves all of them. Leases are not included.
#[derive(Debug, clap::Args)]
#[command(mut_arg("datastore_endpoint", |arg| arg.requires("data_dir")))]
pub(crate) struct SnapshotArgs {
    /// Snapshot file to create; must not exist
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Data directory of a stopped server [default: query a running server]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Kubeconfig of an administrator
    #[arg(long, value_name = "FILE", env = "KUBECONFIG", default_value = DEFAULT_KUBECONFIG)]
    kubeconfig: PathBuf,
    #[command(flatten)]
    etcd: EtcdFlags,
}

/// Restore a snapshot to a stopped server
///
/// Revisions continue far above those of the snapshot, which forces clients to relist. With
/// --datastore-endpoint or a managed etcd, restores to that etcd cluster, which no running server may use;
/// etcd assigns its own revisions.
#[derive(Debug, clap::Args)]
pub(crate) struct RestoreArgs {
    /// Snapshot file
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Data directory of the server
    #[arg(long, value_name = "DIR", env = "SVCNET_DATA_DIR", default_value = DEFAULT_DATA_DIR)]
    data_dir: PathBuf,
    /// Replace an existing store; the embedded one is renamed, and the contents of etcd are first saved to
    /// DATA-DIR
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    etcd: EtcdFlags,
}

/// Verify the store of a running or stopped server by reading all objects
#[derive(Debug, clap::Args)]
pub(crate) struct CheckArgs {
    /// Data directory of the server
    #[arg(long, value_name = "DIR", env = "SVCNET_DATA_DIR", default_value = DEFAULT_DATA_DIR)]
    data_dir: PathBuf,
    /// Kubeconfig of an administrator, for a running server
    #[arg(long, value_name = "FILE", env = "KUBECONFIG", default_value = DEFAULT_KUBECONFIG)]
    kubeconfig: PathBuf,
    #[command(flatten)]
    etcd: EtcdFlags,
}

/// Save the readable objects of a stopped server's damaged store to a snapshot, and list the losses
///
/// The store is not changed. Review the list, then run `svcnet store restore FILE --force`.
#[derive(Debug, clap::Args)]
pub(crate) struct SalvageArgs {
    /// Snapshot file to create; must not exist
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Data directory of the server
    #[arg(long, value_name = "DIR", env = "SVCNET_DATA_DIR", default_value = DEFAULT_DATA_DIR)]
    data_dir: PathBuf,
}

/// Create a new CA for a stopped cluster whose CA is lost or has leaked
///
/// All nodes must then join again with new tokens, and all kubeconfigs and ServiceAccount tokens become
/// invalid. With etcd, stop all servers but not etcd, and run this on one: the others take the new CA when
/// they start.
#[derive(Debug, clap::Args)]
pub(crate) struct NewCaArgs {
    /// Data directory of the server
    #[arg(long, value_name = "DIR", env = "SVCNET_DATA_DIR", default_value = DEFAULT_DATA_DIR)]
    data_dir: PathBuf,
    /// Replace even an intact CA, or one in etcd, and also the server token and the encryption key
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    etcd: EtcdFlags,
}

/// A server's report about its store.
#[derive(Debug, Deserialize)]
struct Report {
    datastore: String,
    revision: u64,
    failure: Option<String>,
    collections: Vec<Collection>,
}

#[derive(Debug, Deserialize)]
struct Collection {
    name: String,
    objects: u64,
    bytes: u64,
}

pub(crate) fn run(command: Command) -> anyhow::Result<()> {
    match &command {
        Command::Restore(RestoreArgs { data_dir, .. })
        | Command::Check(CheckArgs { data_dir, .. })
        | Command::Salvage(SalvageArgs { data_dir, .. }) => require_mounted(data_dir)?,
        Command::NewCa(args) => require_present(&args.data_dir)?,
        Command::Snapshot(_) => {}
    }

    match command {
        Command::Snapshot(args) => block_on(snapshot(&args)),
        Command::Restore(args) => block_on(restore(&args)).and_then(|()| accept_restored(&args.data_dir)),
        Command::Check(args) => block_on(check(&args)),
        Command::Salvage(args) => salvage(&args),
        Command::NewCa(args) => block_on(new_ca(&args)),
    }
}

async fn snapshot(args: &SnapshotArgs) -> anyhow::Result<()> {
    if args.file.exists() {
        bail!("{} already exists", args.file.display());
    }
    svcnet_backup::require_destination(&args.file, args.data_dir.as_deref())?;

    if let Some(data_dir) = &args.data_dir {
        let bytes = read_objects(data_dir, &args.etcd).await?;
        save_snapshot(&args.file, &bytes)?;
        println!("{} bytes in {}", bytes.len(), args.file.display());
        return Ok(());
    }

    let client = connect::client(&args.kubeconfig).await?;
    let request = http::Request::get(format!("{PATH}/snapshot")).body(Body::empty())?;
    let response = client.send(request).await.context("query the API server")?;
    let (head, mut body) = response.into_parts();

    if !head.status.is_success() {
        let text = body.collect().await?.to_bytes();
        bail!("the server refused: {}", String::from_utf8_lossy(&text).trim());
    }

    // Rename the file when it is complete, so that a partial snapshot never has the final name.
    let temp_path = svcnet_files::temporary_path(&args.file);
    let downloaded = download_snapshot(&mut body, &temp_path).await;
    let written = downloaded.and_then(|bytes| {
        svcnet_files::rename(&temp_path, &args.file)?;
        Ok(bytes)
    });
    if written.is_err() {
        _ = fs::remove_file(&temp_path);
    }

    let bytes = written.with_context(|| format!("write {}", args.file.display()))?;
    println!("{bytes} bytes in {}", args.file.display());
    Ok(())
}

/// Takes a snapshot without the API.
async fn read_objects(data_dir: &Path, etcd: &EtcdFlags) -> anyhow::Result<Vec<u8>> {
    require_mounted(data_dir)?;
    if let Some(etcd) = etcd.datastore(data_dir).await? {
        return export_datastore(&etcd, data_dir).await;
    }

    match snapshot_store(data_dir) {
        Err(OpenError::Locked { .. }) => bail!(
            "a server is using {}: omit --data-dir to query it",
            data_dir.display()
        ),
        chunks => Ok(chunks?.concat()),
    }
}

async fn download_snapshot(body: &mut Body, path: &Path) -> anyhow::Result<u64> {
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)?;

    let mut bytes = 0;
    while let Some(frame) = body.frame().await {
        if let Ok(data) = frame?.into_data() {
            file.write_all(&data)?;
            bytes += data.len() as u64;
        }
    }

    file.sync_all()?;
    drop(file);

    // A broken connection looks like the end of the response; only the checksum reveals it.
    let contents = fs::read(path)?;
    ensure!(
        svcnet_apiserver::is_snapshot(&contents),
        "the connection to the server was interrupted"
    );
    Ok(bytes)
}

fn save_snapshot(path: &Path, snapshot: &[u8]) -> anyhow::Result<()> {
    let written = svcnet_files::replace(path, snapshot, svcnet_files::PRIVATE);
    if written.is_err() {
        _ = fs::remove_file(svcnet_files::temporary_path(path));
    }
    written.with_context(|| format!("write {}", path.display()))
}

async fn restore(args: &RestoreArgs) -> anyhow::Result<()> {
    let etcd = args.etcd.datastore(&args.data_dir).await?;

    if let Some(etcd) = etcd {
        let restored = restore_datastore(&args.file, &etcd, &args.data_dir, args.force).await?;
        if let Some(moved_to) = &restored.aside {
            println!(
                "the replaced objects are now in the snapshot {}",
                moved_to.display()
            );
        }

        println!(
            "{} objects restored to etcd, at revision {}",
            restored.contents.objects(),
            restored.revision
        );
        return Ok(());
    }

    let restored = restore_store(&args.file, &args.data_dir, args.force)?;
    if let Some(moved_to) = &restored.aside {
        println!("the replaced store is now in {}", moved_to.display());
    }

    println!(
        "{} objects restored to {}; revisions continue after {}",
        restored.contents.objects(),
        args.data_dir.join("store").display(),
        restored.revision
    );

    if !args.data_dir.join("pki").exists() {
        println!(
            "{} contains no CA: before you start the server, copy pki and encryption.key from the backup. \
             With a new CA, all nodes must join again",
            args.data_dir.display()
        );
    }
    Ok(())
}

/// Lets the server use a lost data directory again. Without a CA it must keep waiting, or it would create one.
fn accept_restored(data_dir: &Path) -> anyhow::Result<()> {
    if require_present(data_dir).is_ok() {
        return Ok(());
    }
    if data_dir.join("pki").try_exists()? {
        return register(data_dir);
    }

    println!(
        "the server waits until you run `svcnet start-empty {}`, which keeps these files",
        data_dir.display()
    );
    Ok(())
}

fn salvage(args: &SalvageArgs) -> anyhow::Result<()> {
    let file = args.file.display();
    if args.file.exists() {
        bail!("{file} already exists");
    }

    ensure!(
        !svcnet_etcd::Directory::new(&args.data_dir).is_member(),
        "this server keeps its objects in etcd. To replace a damaged member, run `svcnet etcd remove` on \
         another server and `svcnet etcd rejoin` here; without one, run `svcnet etcd reset --snapshot FILE`"
    );

    let salvaged = salvage_store(&args.data_dir)?;
    let objects = salvaged.contents.objects();
    if objects == 0 {
        bail!(
            "no object is readable in {}: restore a snapshot or a backup",
            args.data_dir.join("store").display()
        );
    }

    save_snapshot(&args.file, &salvaged.snapshot.concat())?;

    let mut out = terminal::stdout();
    if salvaged.findings.is_empty() {
        writeln!(out, "nothing was lost")?;
    } else {
        let mut rows = vec![["STATE", "COLLECTION", "OBJECT", "DETAIL"].map(str::to_string)];
        rows.extend(salvaged.findings.iter().map(finding_row));
        write!(out, "{}", table(&rows))?;
    }

    match salvaged.expected_and_found {
        None => writeln!(
            out,
            "the end of the log is lost or cannot be verified: the latest writes may be missing"
        )?,
        Some((expected, found)) if expected != found => {
            writeln!(out, "the store had {expected} objects, and {found} were found")?
        }
        Some(_) => {}
    }

    writeln!(
        out,
        "{objects} objects saved to {file}; to use them: svcnet store restore {file} --force"
    )?;
    Ok(())
}

/// Removes the leading slash that the empty namespace of a cluster-scoped object leaves in its path.
fn object_name(path: &str) -> String {
    path.trim_start_matches('/').to_string()
}

fn finding_row(finding: &Finding) -> [String; 4] {
    let (state, object, detail) = match &finding.problem {
        Problem::Unusable { path, why } => ("lost", object_name(path), why.clone()),
        Problem::Incomplete { from, to } => {
            let range = if from.is_none() && to.is_none() {
                "*".to_string()
            } else {
                let from = object_name(from.as_deref().unwrap_or_default());
                let to = object_name(to.as_deref().unwrap_or_default());
                format!("{from}..{to}")
            };
            (
                "incomplete",
                range,
                "objects in this range may be missing".to_string(),
            )
        }
        Problem::Unconfirmed { path, revision } => (
            "unconfirmed",
            object_name(path),
            format!("may have been changed or deleted after revision {revision}"),
        ),
        Problem::Corrected { path } => (
            "corrected",
            object_name(path),
            "a flipped bit in its page was corrected".to_string(),
        ),
    };
    [state.to_string(), finding.collection.clone(), object, detail]
}

async fn new_ca(args: &NewCaArgs) -> anyhow::Result<()> {
    let has_etcd = args.etcd.is_external() || svcnet_etcd::Directory::new(&args.data_dir).is_member();
    let aside = if args.force {
        let etcd = args.etcd.datastore(&args.data_dir).await?;
        replace_keys(etcd.as_ref(), &args.data_dir).await?
    } else {
        ensure!(
            !has_etcd,
            "this server's etcd has the CA: move DATA-DIR/pki away and start the server, which fetches it \
             with the servers' token. --force replaces the CA of the whole cluster"
        );
        replace_lost_ca(&args.data_dir)?
    };

    if let Some(moved_to) = aside {
        println!("the remains of the previous CA are now in {}", moved_to.display());
    }

    println!(
        "created a new CA in {}. Start each server, then give each node a new token (svcnet token create \
         --role join --node NAME)",
        args.data_dir.join("pki").display()
    );
    println!(
        "a kubelet reads the CA only at its start: then run `systemctl try-restart svcnet-kubelet` on each host"
    );
    if has_etcd {
        println!(
            "once all servers have started, run `svcnet token revoke server`: until then, the previous CA \
             still decrypts the keys in etcd"
        );
    }
    Ok(())
}

async fn check(args: &CheckArgs) -> anyhow::Result<()> {
    if let Some(etcd) = args.etcd.datastore(&args.data_dir).await? {
        let contents = check_datastore(&etcd, &args.data_dir).await?;
        print_contents(&contents)?;
        let hint = if svcnet_etcd::Directory::new(&args.data_dir).is_member() {
            ". `svcnet etcd members` shows its health"
        } else {
            ""
        };
        println!(
            "all objects are readable; the datastore is etcd, at revision {}{hint}",
            contents.revision
        );
        return Ok(());
    }

    match check_store(&args.data_dir) {
        Ok(contents) => {
            print_contents(&contents)?;
            println!(
                "the store in {} is intact; revisions up to {}",
                args.data_dir.join("store").display(),
                contents.revision
            );
            Ok(())
        }
        // A running server or an etcd has the data.
        Err(local_error @ Error::Store(OpenError::Locked { .. } | OpenError::Missing { .. }))
            if args.kubeconfig.exists() =>
        {
            let client = connect::client(&args.kubeconfig).await?;
            let request = http::Request::get(PATH).body(Vec::new())?;
            let report: Report = client
                .request(request)
                .await
                .with_context(|| format!("{local_error}; query the API server"))?;
            print_collections(&report.collections)?;

            if let Some(reason) = report.failure {
                bail!("the server refuses writes: {reason}");
            }

            println!(
                "the server accepts writes; its datastore is {}, at revision {}",
                report.datastore, report.revision
            );
            Ok(())
        }
        Err(error) => Err(error.into()),
    }
}

fn print_contents(contents: &Contents) -> anyhow::Result<()> {
    let collections: Vec<_> = contents
        .collections
        .iter()
        .cloned()
        .map(|(name, objects, bytes)| Collection { name, objects, bytes })
        .collect();
    print_collections(&collections)
}

fn print_collections(collections: &[Collection]) -> anyhow::Result<()> {
    let mut rows = vec![["COLLECTION", "OBJECTS", "BYTES"].map(str::to_string)];
    for Collection { name, objects, bytes } in collections {
        rows.push([name.clone(), objects.to_string(), bytes.to_string()]);
    }

    write!(terminal::stdout(), "{}", table(&rows))?;
    Ok(())
}
