use super::*;
use crate::host::settings::Settings;
use crate::install::desired::Kubeconfig;

const UNITS: [Unit; 3] = [Unit::Containerd, Unit::Server, Unit::Kubelet];

fn file(path: &str, content: &str) -> DesiredFile {
    DesiredFile::new(path, content, 0o600)
}

fn server_with_kubelet() -> Desired {
    Desired {
        role: Role::Server,
        units: UNITS.to_vec(),
        binary: "/bin/svcnet".into(),
        settings: Settings::default(),
        settings_file: file("/config", "a: b"),
        changed_keys: vec!["a".to_string()],
        proxy: None,
        unit_files: vec![file("/unit", "unit")],
        optional_files: vec![file("/completion", "source")],
        kubeconfig: Some(Kubeconfig {
            file: file("/kubeconfig", "new"),
            replaceable: b"old".to_vec(),
        }),
        runtime: Some("0123456789abcdef".parse().unwrap()),
        download: None,
        kubectl: Some("/bin/kubectl".into()),
        etcd: None,
        replaces_etcd: false,
        start: true,
        enable: true,
    }
}

fn single_server() -> Desired {
    Desired {
        units: vec![Unit::Server],
        optional_files: Vec::new(),
        kubeconfig: None,
        runtime: None,
        kubectl: None,
        ..server_with_kubelet()
    }
}

fn server_with_etcd(goal: Goal) -> Desired {
    Desired {
        units: vec![Unit::Etcd, Unit::Server],
        unit_files: vec![file("/etcd-unit", "etcd"), file("/unit", "unit")],
        runtime: Some("0123456789abcdef".parse().unwrap()),
        etcd: Some(goal),
        ..single_server()
    }
}

fn apply_file_operation(operation: &FileOperation, observed: &mut Observed) {
    match operation {
        FileOperation::InstallBinary(_) => observed.binary = InstalledBinary::Desired,
        FileOperation::WriteSettings { file, .. } | FileOperation::WriteUnit(file) => {
            observed.files.insert(file.path.clone(), file.content.clone());
        }
        FileOperation::ActivateRuntime(set) => observed.runtime = Some(set.clone()),
        FileOperation::LinkKubectl(_) => observed.has_kubectl = true,
        FileOperation::DeactivateRuntime => {
            observed.runtime = None;
            observed.etcd.is_only_program = false;
        }
        FileOperation::RemoveEtcdService => observed.etcd.has_service = false,
        FileOperation::MarkEtcdService => observed.etcd.has_marker = true,
        FileOperation::ReloadUnits => {}
        FileOperation::Enable(unit) => _ = observed.enabled.insert(*unit),
    }
}

fn installed(desired: &Desired) -> Observed {
    let mut observed = Observed::default();
    let plan = plan(desired, &observed);
    for operation in &plan.files {
        apply_file_operation(operation, &mut observed);
    }
    for file in plan.optional_files {
        observed.files.insert(file.path, file.content);
    }
    observed.running = desired.units.iter().copied().collect();
    observed.etcd.has_service = desired.etcd.is_some();
    observed
}

#[test]
fn a_bare_host_gets_its_files_before_any_service_starts() {
    let mut desired = server_with_kubelet();
    desired.download = Some("kubelet".to_string());

    let expected = "\
fetch kubelet
install /bin/svcnet
write /config (a)
use the runtime 0123456789abcdef
write /unit
link /bin/kubectl
reload the service manager
enable svcnet-containerd
enable svcnet-server
enable svcnet-kubelet
write /completion
write /kubeconfig
start svcnet-containerd
start svcnet-server
wait for svcnet-server
start svcnet-kubelet
wait for svcnet-kubelet
run a test pod
";
    assert_eq!(plan(&desired, &Observed::default()).to_string(), expected);
}

#[test]
fn a_second_run_only_tests() {
    let desired = server_with_kubelet();
    let text = plan(&desired, &installed(&desired)).to_string();
    assert_eq!(
        text,
        "wait for svcnet-server\nwait for svcnet-kubelet\nrun a test pod\n"
    );
}

#[test]
fn an_upgrade_that_is_interrupted_anywhere_still_restarts_every_service() {
    let mut desired = server_with_kubelet();
    let mut observed = installed(&desired);
    observed.binary = InstalledBinary::Other;
    desired.settings_file = file("/config", "a: c");
    desired.runtime = Some("fedcba9876543210".parse().unwrap());

    let first = plan(&desired, &observed);
    assert!(first.snapshot);
    observed.was_interrupted = true;
    for operation in &first.files {
        apply_file_operation(operation, &mut observed);
        let next = plan(&desired, &observed);
        assert_eq!(next.services, first.services);
        assert!(next.files.contains(&FileOperation::ReloadUnits));
        assert!(!next.snapshot, "it would replace that of the old version");
    }

    assert!(first.services.contains(&ServiceOperation::Restart(Unit::Kubelet)));
}

#[test]
fn a_kubeconfig_that_the_user_has_written_or_changed_stays() {
    let desired = server_with_kubelet();
    for (existing, is_written) in [("old", true), ("the user's", false)] {
        let mut observed = installed(&desired);
        observed.files.insert("/kubeconfig".into(), existing.into());
        assert_eq!(!plan(&desired, &observed).optional_files.is_empty(), is_written);
    }
}

#[test]
fn an_image_is_prepared_without_starting_or_enabling_anything() {
    let mut desired = server_with_kubelet();
    desired.start = false;
    desired.enable = false;

    let plan = plan(&desired, &Observed::default());
    assert_eq!(plan.services, []);
    assert!(
        !plan
            .files
            .iter()
            .any(|operation| matches!(operation, FileOperation::Enable(_)))
    );
}

#[test]
fn a_conversion_starts_etcd_before_it_restarts_the_server() {
    let mut desired = server_with_etcd(Goal::Found);
    desired.settings_file = file("/config", "cluster-init: true");
    desired.replaces_etcd = true;

    let expected = "\
write /config (a)
use the runtime 0123456789abcdef
write /etcd-unit
reload the service manager
enable svcnet-etcd
let svcnet-etcd run etcd
start svcnet-etcd
restart svcnet-server
wait until this server is a member of etcd
wait for svcnet-server
wait for svcnet-etcd
";
    assert_eq!(plan(&desired, &installed(&single_server())).to_string(), expected);
}

#[test]
fn etcd_restarts_only_for_another_program() {
    let restart = ServiceOperation::Restart(Unit::Etcd);
    let mut desired = server_with_etcd(Goal::Run);
    let mut observed = installed(&desired);
    assert_eq!(
        plan(&desired, &observed).to_string(),
        "wait for svcnet-server\nwait for svcnet-etcd\n"
    );

    observed.binary = InstalledBinary::Other;
    observed.was_interrupted = true;
    desired.settings_file = file("/config", "a: c");
    desired.unit_files[0] = file("/etcd-unit", "changed");
    desired.runtime = Some("fedcba9876543210".parse().unwrap());
    let services = plan(&desired, &observed).services;
    assert!(services.contains(&ServiceOperation::Restart(Unit::Server)));
    assert!(!services.contains(&restart));

    desired.replaces_etcd = true;
    assert_eq!(plan(&desired, &observed).services[0], restart);

    // After an interruption, the new program is in place already.
    desired.replaces_etcd = false;
    observed.etcd.needs_restart = true;
    assert_eq!(plan(&desired, &observed).services[0], restart);
}

#[test]
fn a_snapshot_precedes_an_upgrade_of_etcd_alone() {
    let mut desired = server_with_etcd(Goal::Run);
    let mut observed = installed(&desired);
    observed.etcd.is_member = true;
    assert!(!plan(&desired, &observed).snapshot);

    desired.replaces_etcd = true;
    assert!(plan(&desired, &observed).snapshot);
}

#[test]
fn an_excluded_server_is_stopped_before_it_rejoins() {
    let desired = server_with_etcd(Goal::Rejoin);
    let expected = "\
stop svcnet-server
move the data of the excluded etcd member aside
start svcnet-server
wait until this server is a member of etcd
wait for svcnet-server
wait for svcnet-etcd
";
    assert_eq!(plan(&desired, &installed(&desired)).to_string(), expected);
}

#[test]
fn the_service_takes_over_an_etcd_that_the_server_has_started() {
    // As in `svcnet upgrade`.
    let mut desired = server_with_etcd(Goal::Run);
    desired.enable = false;
    desired.runtime = None;
    let mut observed = installed(&single_server());
    observed.etcd.is_detached = true;

    let expected = "\
write /etcd-unit
reload the service manager
enable svcnet-etcd
let svcnet-etcd run etcd
stop svcnet-server
stop the etcd that the server has started
start svcnet-etcd
start svcnet-server
wait for svcnet-server
wait for svcnet-etcd
";
    assert_eq!(plan(&desired, &observed).to_string(), expected);
}

#[test]
fn a_server_that_stays_single_loses_its_etcd() {
    let desired = single_server();
    let mut observed = installed(&server_with_etcd(Goal::Found));
    observed.etcd.is_only_program = true;

    let files = plan(&desired, &observed).files;
    assert_eq!(
        files[..2],
        [FileOperation::DeactivateRuntime, FileOperation::RemoveEtcdService]
    );
    for operation in &files {
        apply_file_operation(operation, &mut observed);
    }
    assert_eq!(plan(&desired, &observed).files, []);
}
