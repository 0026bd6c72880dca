"""What an administrator does in several chapters, with the commands of the docs."""

from host import Host
from world import DOWNLOADS

SUCCESS = "this host runs containers"
INSTALLED = "/usr/local/bin/svcnet"
RUNTIME = "/opt/svcnet/runtime/current"
INSTALL = f"cd {DOWNLOADS} && ./install.sh server --with-kubelet"
# How the line that joins a host begins.
LINE_START = "(echo "


def install(host: Host, script: str = INSTALL) -> None:
    """Runs an installation that must report a working pod."""
    done = host.attempt(script)
    assert done.returncode == 0 and SUCCESS in done.stdout, f"{host.name}: `{script}` failed:\n{done.stdout}"


def line_to_paste(server: Host, role: str = "join") -> str:
    return line_in(server.run(f"svcnet token create --role {role} 2>&1 >/dev/null"))


def line_in(said: str) -> str:
    (line,) = (line for line in said.splitlines() if line.startswith(LINE_START))
    return line


def run_web(server: Host, name: str = "web", replicas: int = 1, image: str = "nginx") -> None:
    server.run(f"kubectl create deployment {name} --image={image} --replicas={replicas}")
    server.run(f"kubectl expose deployment {name} --port=80")
    server.run(f"kubectl rollout status deployment/{name} --timeout=10m")
    check_web(server, name)


def check_web(server: Host, name: str = "web") -> None:
    server.until(
        f"curl -fsS --max-time 3 $(kubectl get service {name} --output 'jsonpath={{.spec.clusterIP}}')", "nginx"
    )


def sync_pulled_images(host: Host) -> None:
    """Does what svcnet configures in containerd 2. Version 1.6 has no such setting, and loses recent images."""
    if " 1.6." in host.run(f"{RUNTIME}/containerd --version"):
        host.run("sync --file-system /")


def checksums(host: Host) -> str:
    """Those of the installed binary and of the programs that svcnet manages."""
    return host.run(f"sha1sum {INSTALLED} $(find {RUNTIME}/ -type f -executable | sort)")


def assert_running(host: Host, unit: str, program: str) -> None:
    """The unit's process runs the file that is now at this place."""
    host.run(f"cmp /proc/$(systemctl show --value --property MainPID {unit})/exe {program}")


def configure_containerd(host: Host, *settings: str) -> None:
    """Adds CRI settings to Debian's containerd, with one for sandboxes that lack CAP_SYS_RESOURCE."""
    path = host.path("/etc/containerd/config.toml")
    section = '[plugins."io.containerd.grpc.v1.cri"]'
    # By default, that port changes with each start.
    lines = [section, "restrict_oom_score_adj = true", 'stream_server_port = "10010"', *settings]
    path.write_text(path.read_text().replace(section, "\n".join(lines)))
    host.run("systemctl restart containerd")


def remove_user_files(host: Host, *files: str) -> None:
    """Fails unless the files have survived an uninstallation. Removes them, and svcnet's folders that held them."""
    for file in files:
        path = host.path(file)
        path.unlink()
        for folder in path.parents:
            if "svcnet" in folder.relative_to(host.root).parts and not any(folder.iterdir()):
                folder.rmdir()
            else:
                break
