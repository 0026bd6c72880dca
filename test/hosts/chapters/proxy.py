"""Hosts that reach the internet only through tinyproxy, with a password and a CA that they do not know."""

import contextlib
import json
import re
import subprocess
from collections.abc import Iterator

import actions
import downloads
import internet
import lan
import pki
import recording
import versions
from host import WAIT_SECONDS, Host
from wait import until
from world import DOWNLOADS, World

PASSWORD = "open-sesame"
PORT = 3128
URL = f"http://me:{PASSWORD}@{lan.ROUTER}:{PORT}"
LOG = lan.STATE / "proxy.log"
SETTINGS = "/etc/svcnet/proxy.env"
CA = f"{DOWNLOADS}/ca.pem"
EXPORT = f"export HTTPS_PROXY={URL} http_proxy={URL} SSL_CERT_FILE={CA}"
CLUSTER = "--service-cluster-ip-range 10.43.0.0/16 --cluster-dns 10.43.0.10 --cluster-domain edge.test"
ACME = f"--acme-email admin@example.com --acme-server {internet.MIRROR}/acme"
# The address of a node in another network.
REMOTE_NODE = "198.51.100.7"
# svcnet and the kubelet are too large for one connection to the server.
RESET = "ct original proto-dst 6443 ct bytes > 25000000 reject with tcp reset"
RESETS = f"""table ip resets {{
    chain input {{ type filter hook input priority 0; tcp flags & rst == 0 {RESET}; }}
    chain output {{ type filter hook output priority 0; tcp flags & rst == 0 {RESET}; }}
}}"""
CONTAINERD_PID = "$(systemctl show --value --property MainPID svcnet-containerd)"
CONTAINERD_ENVIRONMENT = f"tr '\\0' '\\n' </proc/{CONTAINERD_PID}/environ"


def tell(world: World) -> None:
    with tinyproxy():
        box = offline_host(world, "box")
        before = recording.of(box)
        with world.step("a wrong password, and an unknown CA"):
            box.fails(f"{EXPORT.replace('me:', 'you:')}; {actions.INSTALL}", "the password in HTTPS_PROXY")
            box.fails(f"export HTTPS_PROXY={URL}; {actions.INSTALL}", "set SSL_CERT_FILE")
            recording.assert_unchanged(box, before)

        with world.step("install, and pull an image"):
            actions.install(box, f"{EXPORT}; {actions.INSTALL} {CLUSTER} {ACME} 2>&1 | tee said")
            actions.run_web(box)

        with world.step("ACME and webhooks use the proxy"):
            box.run(
                f"kubectl create ingress web --rule '{lan.PUBLIC_NAME}/*=web:80,tls=web'"
                " --annotation kubernetes.io/tls-acme=true"
            )
            until("the CA gets a request", lambda: "/acme" in internet.LOG.read_text(), WAIT_SECONDS)
            call_webhook(box, internet.MIRROR_NAME, "Unsupported method")

        with world.step("the cluster's addresses are exempt"):
            use_cluster_addresses(box)

        with world.step("an upgrade keeps the settings"):
            saved = box.path(SETTINGS).read_text()
            binary = versions.variant(box, world.svcnet, "next")
            actions.install(box, f"HTTPS_PROXY='http://me:a^b@{lan.ROUTER}:9' svcnet upgrade --binary {binary}")
            assert box.path(SETTINGS).read_text() == saved

        with world.step("edits, and a drop-in"):
            edit_settings(box)

        with world.step("the password stays private"):
            assert_private(box)

        with world.step("join a host with OpenRC, over connections that break"):
            two = offline_host(world, "two")
            two.switch_to_openrc()
            two.port.inspect(f"nft '{RESETS}'")
            said = two.run(f"{EXPORT}; {actions.line_to_paste(box)} 2>&1")
            assert actions.SUCCESS in said and "\nretrying in" in said and "resuming kubelet" in said, said
            box.run("kubectl cordon box")
            actions.run_web(box, "second")
            assert destinations() == {*lan.INTERNET_NAMES, lan.INTERNET}, destinations()
            two.cut_power()

        with world.step("uninstall"):
            box.run("svcnet uninstall")
            recording.assert_unchanged(box, before)

        with world.step("a host's own containerd"):
            box.install_package("containerd")
            said = box.run(f"{EXPORT}; {actions.INSTALL} --dry-run 2>&1")
            assert "needs the proxy too" in said and PASSWORD not in said, said


@contextlib.contextmanager
def tinyproxy() -> Iterator[None]:
    config = lan.STATE / "proxy.conf"
    config.write_text(
        f'Listen {lan.ROUTER}\nPort {PORT}\nTimeout 600\nBasicAuth me {PASSWORD}\nLogFile "{LOG}"\nLogLevel Connect\n'
    )
    hosts = lan.STATE / "proxy.hosts"
    hosts.write_text(f"{lan.INTERNET} {' '.join(lan.INTERNET_NAMES)}\n")

    program = downloads.unpacked("tinyproxy-bin") / "usr/bin/tinyproxy"
    script = f'mount --bind {hosts} /etc/hosts && exec "$0" -d -c {config}'
    with subprocess.Popen(["unshare", "--mount", "sh", "-c", script, program]) as process:
        try:
            yield
        finally:
            process.kill()


def destinations() -> set[str]:
    return set(re.findall(r"Request \(.*?\): \w+ (?:http://)?([^:/ ]+)", LOG.read_text()))


def offline_host(world: World, name: str) -> Host:
    host = world.fresh_host(name)
    world.download(host)
    host.copy(pki.PUBLIC.certificate, CA)
    host.run("rm -r /etc/ssl/certs/*")
    return host


def apply(box: Host, manifest: dict[str, object]) -> None:
    box.run(f"echo '{json.dumps(manifest)}' | kubectl apply --filename -")


def call_webhook(box: Host, authority: str, expected: str) -> None:
    """The call must fail with the expected text."""
    name = authority.replace(":", ".")
    webhook = {
        "name": name,
        "clientConfig": {"url": f"https://{authority}/"},
        "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["namespaces"]}],
        "admissionReviewVersions": ["v1"],
        "sideEffects": "None",
    }
    kind = "ValidatingWebhookConfiguration"
    version = "admissionregistration.k8s.io/v1"
    apply(box, {"apiVersion": version, "kind": kind, "metadata": {"name": "probe"}, "webhooks": [webhook]})
    box.until(f"(! kubectl create namespace probe --dry-run=server) 2>&1 | grep -F {name}", expected)
    box.run(f"kubectl delete {kind} probe")


def use_cluster_addresses(box: Host) -> None:
    status = {"addresses": [{"type": "InternalIP", "address": REMOTE_NODE}]}
    apply(box, {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "remote"}, "status": status})
    box.until(CONTAINERD_ENVIRONMENT, REMOTE_NODE)

    for number, host in enumerate(("10.43.0.1", "10.244.0.1", "web.default.svc.edge.test", box.address, REMOTE_NODE)):
        box.run(f"kubectl run pull-{number} --labels app=pull --image {host}:9/image")
        call_webhook(box, f"{host}:9", "dial tcp")
    box.until("kubectl get pods --selector app=pull | grep -c ImagePull", "5")

    box.run("kubectl delete pods --selector app=pull && kubectl delete node remote")
    assert destinations() == {*lan.INTERNET_NAMES, lan.INTERNET}, destinations()


def edit_settings(box: Host) -> None:
    box.run(f"echo NO_PROXY=nas.example.org >>{SETTINGS}")
    box.until(CONTAINERD_ENVIRONMENT, "nas.example.org")
    box.until("grep -q nas.example.org /var/lib/svcnet/agent/proxy.env")

    valid = box.path(SETTINGS).read_text()
    drop_in = "/run/systemd/system/svcnet-containerd.service.d"
    box.run(f"mkdir {drop_in}; printf '[Service]\\nEnvironment=http_proxy={lan.ROUTER}:9\\n' >{drop_in}/proxy.conf")
    box.write(SETTINGS, f"HTTPS_PROXY: {URL}\n")
    box.run("systemctl daemon-reload && systemctl restart svcnet-containerd svcnet-server && svcnet wait")
    box.until(CONTAINERD_ENVIRONMENT, f"HTTPS_PROXY={URL}")
    box.until(CONTAINERD_ENVIRONMENT, f"HTTP_PROXY=http://{lan.ROUTER}:9")
    call_webhook(box, internet.MIRROR_NAME, "Unsupported method")
    box.until(f"(! svcnet status) | tee -a {DOWNLOADS}/said", f"{SETTINGS}: line 1")
    box.fails(actions.INSTALL, f"{SETTINGS}: line 1")

    box.write(SETTINGS, valid)
    box.run(f"rm -r {drop_in} && systemctl daemon-reload")


def assert_private(box: Host) -> None:
    for script in (
        f"cat {DOWNLOADS}/said",
        "journalctl --no-pager",
        "systemctl show 'svcnet-*'",
        "cat /proc/[0-9]*/cmdline || :",
        "svcnet status --output json || :",
        "svcnet config check server 2>&1; cat /etc/svcnet/config.yaml",
        "kubectl get events,nodes,pods --all-namespaces --output yaml",
    ):
        said = box.run(script)
        assert said and PASSWORD not in said, script

    search = f"find /etc /run /var -xdev -type f -size -2M -exec grep -l {PASSWORD} {{}} +"
    files = box.run(f"({search} || :) | xargs stat --format '%a %n'").splitlines()
    assert files and all(line.startswith("600 ") for line in files), files
