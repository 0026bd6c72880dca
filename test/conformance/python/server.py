"""Runs `svcnet server` (from SVCNET_BIN) on loopback, with its own directories, for third-party clients."""

import os
import shutil
import socket
import subprocess
import tempfile
import time

from kubernetes import client, config

# A server that cannot see process 1 does not record its directories in the host's /var/lib/svcnet, which only root may write.
HIDING_INIT = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs tmpfs /proc/1 && exec "$@"', "sh"] if os.geteuid() == 0 else []

TIMEOUT = 60


def until(what, probe):
    """Polls the probe until it returns a true value."""
    begun = time.monotonic()
    while True:
        found = probe()
        if found:
            return found
        if time.monotonic() - begun > TIMEOUT:
            raise AssertionError(f"timed out after {TIMEOUT} s, waiting until {what}")
        time.sleep(0.05)


def reserved_port():
    """A port that the kernel gives to nobody else for a minute: a connection to it has just been closed, by this end first."""
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()):
        listener.accept()[0].close()
        return listener.getsockname()[1]


class Server:
    """A server process; `end` kills it and deletes its files."""

    def __init__(self):
        self.dir = tempfile.mkdtemp(prefix="svcnet-conformance-")
        self.port = reserved_port()
        self.process = None
        self.begin()

    def path(self, name):
        return os.path.join(self.dir, name)

    def begin(self):
        with open(self.path("log"), "ab") as log:
            self.process = subprocess.Popen(
                [*HIDING_INIT, os.environ["SVCNET_BIN"], "server", "--disable-agent", "--disable", "ingress",
                 "--node-name", "n1", "--node-ip", "127.0.0.1",
                 "--bind-address", "127.0.0.1", "--secure-port", str(self.port),
                 "--metrics-bind-address", "127.0.0.1:0", "--log-level", "warn", "--config", "/dev/null",
                 "--data-dir", self.path("data"), "--run-dir", self.path("run"),
                 "--kubeconfig-out", self.path("kubeconfig.yaml")],
                stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=log)
        until("the server is ready", self.is_ready)

    def is_ready(self):
        if self.process.poll() is not None:
            with open(self.path("log"), encoding="utf-8") as log:
                raise AssertionError("the server has ended: " + log.read())
        try:
            return client.VersionApi(self.client()).get_code().major == "1" and \
                client.CoreV1Api(self.client()).read_namespace("default")
        except Exception:  # Any error means: not ready yet.
            return None

    def kill(self):
        self.process.kill()
        self.process.wait()

    def client(self, **options):
        """A client with administrator rights; `options` are attributes of its configuration."""
        settings = client.Configuration()
        for name, value in options.items():
            setattr(settings, name, value)
        return config.new_client_from_config(self.path("kubeconfig.yaml"), client_configuration=settings)

    def end(self):
        self.kill()
        shutil.rmtree(self.dir)
