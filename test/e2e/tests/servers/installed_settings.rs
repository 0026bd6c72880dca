//! Commands find a server that has none of the default locations.

use crate::servers::lone_host::{boot, start_server};

const CONFIG: &str = "--config /etc/other.yaml";
/// What `svcnet install --config` records.
const RECORD: &str = r#"{"role": "server", "paths": {"bin_dir": "/run/bin", "config": "/etc/other.yaml"}}"#;

#[test]
fn commands_act_on_the_installed_server_without_flags() {
    let mut host = boot();
    host.run(&format!(
        "mkdir /var/lib/svcnet-install && echo '{RECORD}' >/var/lib/svcnet-install/record.json &&
        svcnet config set server --data-dir /var/lib/other --run-dir /run/other --node-ip 192.0.2.11 \
          --kubeconfig-out /run/admin.yaml --secure-port 7443 --metrics-bind-address 0.0.0.0:20249 \
          --restart-grace-period 0s --disable overlay,policy,cni,dns,announcer,ingress"
    ));
    start_server(&mut host, CONFIG);

    host.run("svcnet vpn list && svcnet proxy services && svcnet store check && svcnet backup all.backup");
    host.until("svcnet status || true", "box");
    let (_, findings) = host.try_run("svcnet check");
    for location in ["/var/lib/other", "/run/other", "TCP port 7443"] {
        assert!(findings.contains(location), "{findings}");
    }

    host.run("svcnet token create --role admin --user saved && svcnet store snapshot snapshot");
    host.run("svcnet token create --role admin --user later && kill $! && wait $!");
    host.run("svcnet store restore snapshot --force && test ! -e /var/lib/svcnet/store");
    start_server(&mut host, CONFIG);

    let tokens = host.run("svcnet token list");
    assert!(tokens.contains("saved") && !tokens.contains("later"), "{tokens}");
}
