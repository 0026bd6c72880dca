//! `--api-address` on several servers, while clients write and the holder fails or stops.

use std::time::Instant;

use svcnet_e2e::{Machine, until};

use crate::lan::network::{Network, ROUTER};

const ADDRESS: &str = "192.168.1.10";
const START: &str = "svcnet server --disable-agent --api-address 192.168.1.10 --token a-shared-secret \
    --datastore-endpoint http://192.168.1.1:2379 >>/run/server.log 2>&1 & server=$!";
/// Starts a request every 100 ms without waiting for earlier ones, which may hang, until one succeeds.
const UNTIL_SERVED: &str = "round=$((round + 1)); for _ in $(seq 900); do
      (curl -fsk --max-time 10 https://192.168.1.10:6443/readyz && touch served$round) >/dev/null 2>&1 &
      sleep 0.1; [ ! -e served$round ] || break
    done; [ -e served$round ]";
const WRITE: &str = "for i in $(seq 1000); do
      [ ! -e stop ] || break
      kubectl --request-timeout 3s create configmap m$i >/dev/null 2>&1 && echo configmap/m$i >>acknowledged
      sleep 0.2
    done & writer=$!";

const BLOCK_ETCD: &str = "nft 'add table fault;
    add chain fault out { type filter hook output priority 0; };
    add rule fault out tcp dport 2379 drop'";

/// What happens to the holder of the address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Terminate,
    Kill,
    Hang,
    EtcdLoss,
    LinkLoss,
    Partition,
}

impl Fault {
    const ALL: [Self; 6] = [
        Self::Terminate,
        Self::Kill,
        Self::Hang,
        Self::EtcdLoss,
        Self::LinkLoss,
        Self::Partition,
    ];

    fn inject(self, network: &mut Network, name: &str, server: &mut Machine) {
        let script = match self {
            Self::Terminate => "kill $server; sleep 0.1",
            Self::Kill => "kill -KILL $server",
            Self::Hang => "kill -STOP $server",
            Self::EtcdLoss => BLOCK_ETCD,
            Self::LinkLoss => "ip link set eth0 down",
            Self::Partition => {
                network.set_connected(name, false);
                return;
            }
        };
        server.run(script);
    }

    fn revert(self, network: &mut Network, name: &str, server: &mut Machine) {
        let restart = format!("wait $server; {START}");
        let script = match self {
            Self::Terminate | Self::Kill => restart.as_str(),
            Self::Hang => "kill -CONT $server",
            Self::EtcdLoss => "nft delete table fault",
            Self::LinkLoss => "ip link set eth0 up && ip route add default via 192.168.1.1",
            Self::Partition => {
                network.set_connected(name, true);
                return;
            }
        };
        server.run(script);
    }
}

/// Starts etcd, and servers that use it. Returns the host of etcd, and the servers.
fn start<const N: usize>(network: &mut Network) -> (Machine, [Machine; N]) {
    let mut client = network.machine("client", ROUTER);
    client.run(
        "etcd --data-dir /var/lib/etcd --listen-client-urls http://0.0.0.0:2379 \
          --advertise-client-urls http://192.168.1.1:2379 >/run/etcd.log 2>&1 &",
    );
    let mut servers = std::array::from_fn(|index| network.machine(&format!("s{index}"), 11 + index as u8));
    for server in &mut servers {
        server.run(START);
    }
    (client, servers)
}

fn has_address(server: &mut Machine) -> bool {
    !server.run(&format!("ip -o address show to {ADDRESS}")).is_empty()
}

/// Waits until exactly one server has the address, and all of them are ready.
fn holder(servers: &mut [Machine]) -> usize {
    for server in &mut *servers {
        server.until("curl -fsk --max-time 5 https://127.0.0.1:6443/readyz", "ok");
    }
    until("one server has the address", || {
        let holders: Vec<usize> = (0..servers.len())
            .filter(|index| has_address(&mut servers[*index]))
            .collect();
        match holders[..] {
            [only] => Some(only),
            _ => None,
        }
    })
}

/// Prints the time of each move: `--no-capture` shows it.
#[test]
fn the_api_address_moves_after_each_kind_of_failure() {
    let mut network = Network::new();
    let (mut client, mut servers) = start::<3>(&mut network);
    holder(&mut servers);
    let kubeconfig = servers[0].run("cat /etc/svcnet/kubeconfig.yaml");
    assert!(kubeconfig.contains("https://192.168.1.10:6443"));
    client.run(&format!(
        "cat >kubeconfig <<'EOF'\n{kubeconfig}\nEOF\nexport KUBECONFIG=$PWD/kubeconfig"
    ));
    client.run(WRITE);

    for fault in Fault::ALL {
        let failed = holder(&mut servers);
        let name = format!("s{failed}");
        // kubectl verifies that each holder's certificate has the address.
        client.until("kubectl --request-timeout 5s get --raw /readyz", "ok");

        fault.inject(&mut network, &name, &mut servers[failed]);
        let started = Instant::now();
        client.run(UNTIL_SERVED);
        println!(
            "the API is served again {:.1?} after {fault:?}",
            started.elapsed()
        );

        // Its kernel drops the address even if the process cannot. An isolated server keeps it.
        if fault != Fault::Partition {
            servers[failed].until(&format!("! ip -o address show to {ADDRESS} | grep ."), "");
        }

        fault.revert(&mut network, &name, &mut servers[failed]);
        assert_ne!(
            holder(&mut servers),
            failed,
            "the address moved back after {fault:?}"
        );
    }

    client.run("touch stop; wait $writer; [ -s acknowledged ]");
    client.until("kubectl get configmaps -o name >stored", "");
    client.run("! grep -vxFf stored acknowledged");
}

/// Starts kinds of clients from `api_address_clients.py`, and waits until they are connected.
fn start_clients(machine: &mut Machine, token: &str, kinds: &str) {
    let script = std::path::absolute("tests/lan/api_address_clients.py").unwrap();
    machine.run(&format!(
        "rm -f connected stop; python3 {} {ADDRESS} {token} {kinds} >clients.log 2>&1 & clients=$!",
        script.display()
    ));
    machine.until("cat clients.log; ls connected", "connected");
}

fn assert_no_request_failed(machine: &mut Machine) {
    machine.run("touch stop; wait $clients || { cat clients.log; false; }");
}

#[test]
fn slow_the_api_address_stays_with_a_healthy_holder_which_hands_it_over_without_a_failed_request() {
    let mut network = Network::new();
    let (mut client, mut servers) = start::<2>(&mut network);
    let first = holder(&mut servers);
    let second = 1 - first;
    let token = servers[first].run("svcnet token create --role admin --user tester 2>/dev/null");
    let token = token.trim();

    // The standby is suspended for longer than the timeout of the heartbeats.
    servers[second].until("cat /run/server.log", "is a standby");
    servers[second].run("kill -STOP $server; sleep 2.5; kill -CONT $server");
    assert_eq!(holder(&mut servers), first);

    let fast_clients = "reconnecting keep_alive idle watch watch_http2";
    start_clients(&mut client, token, &format!("{fast_clients} slow_write hanging"));
    servers[second].run("! grep 'holds the API address' /run/server.log");
    servers[first].run("kill $server; wait $server");
    assert_no_request_failed(&mut client);

    // Without slow clients, the handover has one phase. The holder's own host has clients too.
    servers[first].run(START);
    assert_eq!(holder(&mut servers), second);
    start_clients(&mut client, token, fast_clients);
    start_clients(&mut servers[second], token, fast_clients);
    servers[second].run("kill $server; wait $server");
    assert_no_request_failed(&mut client);
    assert_no_request_failed(&mut servers[second]);
}

#[test]
fn the_api_address_is_not_taken_from_another_device() {
    let mut network = Network::new();
    let mut printer = network.machine("printer", 10);
    let mut server = network.machine("server", 11);
    server.run("svcnet server --api-address 192.168.1.10 >/run/server.log 2>&1 & server=$!");
    server.until("cat /run/server.log", "another device");
    assert_eq!(server.run(&format!("ip -o address show to {ADDRESS}")), "");

    printer.run("ip address flush dev eth0");
    server.until(
        "svcnet status",
        "server holds the API address 192.168.1.10 on eth0",
    );
    server.until("svcnet check || :", "holds the API address");
    let why = server.until(&format!("svcnet why outside {ADDRESS}:6443"), "verdict: works");
    assert!(why.contains("server holds the API address"), "{why}");

    // No other server could take over, so the address outlasts a stall.
    server.run("kill -STOP $server; sleep 4");
    assert_ne!(server.run(&format!("ip -o address show to {ADDRESS}")), "");
    server.run("kill -CONT $server");

    server.run("kill $server; wait $server; svcnet cleanup");
    assert_eq!(server.run(&format!("ip -o address show to {ADDRESS}")), "");
}
