//! A home network for the tests of certificates: one box, a router with split-horizon DNS, a CA, and the
//! company that hosts the public zone `example.com`.

use svcnet_e2e::Machine;

use crate::lan::certificates::Pebble;
use crate::lan::network::{Network, ROUTER};

/// The secondary name server. The CA queries it, so it sees a record only after the zone transfer.
pub(crate) const SECONDARY: &str = "192.168.1.62";
pub(crate) const PRIMARY: &str = "192.168.1.61";

pub(crate) struct Home {
    /// The machine with svcnet.
    pub(crate) node: Machine,
    /// It also runs the CA.
    pub(crate) router: Machine,
    pub(crate) hosting: Machine,
    pub(crate) pebble: Pebble,
    _network: Network,
}

/// Starts `test/e2e/dns-hosting` on a new machine. Its API's certificate is the CA's file `api.crt`.
pub(crate) fn start_dns_hosting(network: &mut Network, pebble: &Pebble) -> Machine {
    let identity = rcgen::generate_simple_self_signed(["api.cloudflare.com".to_string()]).unwrap();
    let certificate = pebble.path("api.crt");
    let key = pebble.path("api.key");
    std::fs::write(&certificate, identity.cert.pem()).unwrap();
    std::fs::write(&key, identity.signing_key.serialize_pem()).unwrap();

    let program = std::path::absolute("dns-hosting").unwrap();
    let mut machine = network.machine("hosting", 60);
    machine.run(&format!(
        "{} /run/dns {certificate} {key} >/run/dns.log 2>&1 &",
        program.display()
    ));
    machine.until("cat /run/dns.log; ls /run/dns/ready", "");
    machine
}

/// Starts the router's resolver. It has its own `example.com`, in which every name is the box, and forwards
/// the rest of `com`.
pub(crate) fn start_resolver(router: &mut Machine, options: &str) {
    router.run(&format!(
        "dnsmasq -C /dev/null --no-resolv --no-hosts --local=/local/test/example.com/ \
          --address=/example.com/good.test/192.168.1.11 --server=/com/192.168.1.60 \
          --host-record=api.cloudflare.com,{PRIMARY} {options}"
    ));
}

impl Home {
    pub(crate) fn new() -> Self {
        let pebble = Pebble::new("192.168.1.1");
        let mut network = Network::new();
        let mut router = network.machine("router", ROUTER);
        let hosting = start_dns_hosting(&mut network, &pebble);
        start_resolver(
            &mut router,
            "--address=/wrong.test/192.168.1.1 --address=/silent.test/192.168.1.60",
        );

        let mut node = network.machine("box", 11);
        node.run(&format!(
            "export KUBECONFIG=/etc/svcnet/kubeconfig.yaml SSL_CERT_FILE={} SVCNET_ACME_SERVER={} \
              SVCNET_ACME_CA_FILE={}",
            pebble.path("api.crt"),
            pebble.url(),
            pebble.path("server.crt")
        ));

        Self {
            node,
            router,
            hosting,
            pebble,
            _network: network,
        }
    }

    /// Starts the CA, with the name server that it queries.
    pub(crate) fn start_ca(&mut self, resolver: &str) {
        let root = self
            .pebble
            .start(&mut self.router, &format!("{resolver}:53"), 86_400);
        self.node.run(&format!("export CURL_CA_BUNDLE={root}"));
    }

    pub(crate) fn start_server(&mut self, flags: &str) {
        self.node.run(&format!(
            "svcnet server {flags} >>/run/server.log 2>&1 & server=$!"
        ));
        self.node.until(
            "kubectl get ingressclass nginx || ! tail -5 /run/server.log",
            "nginx",
        );
    }

    pub(crate) fn kill_server(&mut self) {
        self.node.run("kill -9 $server; wait $server; :");
    }

    /// Creates or replaces a Secret in `kube-system`, from entries `KEY=VALUE` that are separated by spaces.
    pub(crate) fn set_secret(&mut self, name: &str, entries: &str) {
        let literals: Vec<String> = entries
            .split(' ')
            .map(|entry| format!("--from-literal={entry}"))
            .collect();
        self.node.run(&format!(
            "kubectl -n kube-system create secret generic {name} {} --dry-run=client -o json |
            kubectl apply -f -",
            literals.join(" ")
        ));
    }

    /// Creates an Ingress that requests certificates. `tls` are the entries of `spec.tls`, in flow style.
    pub(crate) fn request(&mut self, namespace: &str, name: &str, tls: &str) {
        let ingress = format!(
            r#"{{apiVersion: networking.k8s.io/v1, kind: Ingress,
              metadata: {{name: {name}, annotations: {{kubernetes.io/tls-acme: "true"}}}},
              spec: {{rules: [{{host: {name}.{namespace}.invalid}}], tls: [{tls}]}}}}"#
        );
        self.node.run(&format!(
            "printf '%s\\n' --- '{ingress}' | kubectl -n {namespace} apply -f -"
        ));
    }

    /// Waits until a Secret exists, and returns its certificate.
    #[track_caller]
    pub(crate) fn await_certificate(&mut self, namespace: &str, secret: &str) -> String {
        let command = format!(
            r"kubectl -n {namespace} get secret {secret} -o jsonpath='{{.data.tls\.crt}}' ||
              ! tail -3 /run/server.log"
        );
        self.node.until(&command, "")
    }

    /// Waits until `svcnet status` shows the text, and returns all that it shows, on one line.
    #[track_caller]
    pub(crate) fn await_status(&mut self, text: &str) -> String {
        self.node.until(r"svcnet status | tr -s ' \n' ' '", text)
    }

    /// The values of a TXT record on the primary name server, sorted.
    pub(crate) fn txt(&mut self, name: &str) -> Vec<String> {
        let values = self
            .hosting
            .run(&format!("dig +short @{PRIMARY} TXT {name} | sort"));
        values
            .lines()
            .map(|line| line.trim_matches('"').to_string())
            .collect()
    }

    /// The number of lines with the text in a file on the router.
    pub(crate) fn count(&mut self, file: &str, text: &str) -> usize {
        let count = self.router.run(&format!("grep -c '{text}' {file}; :"));
        count.parse().unwrap()
    }
}
