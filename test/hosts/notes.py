"""The application: a web server that runs without root, keeps notes in a volume, and comes from the private registry."""

import lan
import pki
import private_registry
from host import WAIT_SECONDS, Host
from wait import until

import images

REGISTRY_FILES = ("/etc/svcnet/registry-ca.crt", "/etc/svcnet/registries.yaml")
IMAGE = f"{private_registry.NAME}/team/notes:1"
NAME = "notes.example.com"
USER_ID = 1000
# Adds the query to the notes. Answers with its user and all notes.
SERVER = r"""
mkdir -p /www/cgi-bin
cat >/www/cgi-bin/notes <<'END'
#!/bin/sh -e
[ -z "$QUERY_STRING" ] || echo "$QUERY_STRING" | dd of=/data/notes oflag=append conv=notrunc,fsync 2>/dev/null
printf 'Content-Type: text/plain\r\n\r\n'
id -u
cat /data/notes 2>/dev/null
END
chmod +x /www/cgi-bin/notes
trap 'exit 0' TERM
httpd -f -p 8080 -h /www & wait $!
"""
MANIFEST = f"""
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: notes}}
spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Mi}}}}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{name: notes}}
spec:
  selector: {{matchLabels: {{app: notes}}}}
  template:
    metadata: {{labels: {{app: notes}}}}
    spec:
      nodeSelector: {{kubernetes.io/hostname: box}}
      securityContext: {{runAsNonRoot: true, runAsUser: {USER_ID}, runAsGroup: {USER_ID}}}
      containers:
      - name: notes
        image: {IMAGE}
        readinessProbe: PROBE
        volumeMounts: [{{name: data, mountPath: /data}}, {{name: www, mountPath: /www}}]
      volumes: [{{name: data, persistentVolumeClaim: {{claimName: notes}}}}, {{name: www, emptyDir: {{}}}}]
"""
PROBE = "{tcpSocket: {port: 8080}, periodSeconds: 1}"
# An older kubelet marks each pod with a readiness probe as not ready when it restarts, until the next probe (see its
# feature gate ChangeContainerStatusOnKubeletRestart). Such a pod would lose requests in any upgrade.
KUBELET_MINOR_FOR_PROBE = 35


def publish() -> None:
    archive = lan.STATE / "notes.tar"
    images.write(archive, {IMAGE: ["/bin/sh", "-ec", SERVER]})
    private_registry.push(archive)


def configure_registry(host: Host) -> None:
    host.copy(pki.PRIVATE.certificate, "/etc/svcnet/registry-ca.crt")
    host.write("/etc/svcnet/registries.yaml", private_registry.registries_yaml("/etc/svcnet/registry-ca.crt"))


class Notes:
    """The deployed application, and what its client on the LAN has written."""

    def __init__(self, server: Host) -> None:
        self.server = server
        self.written: list[str] = []

        publish()
        version = server.run("kubectl get node box --output 'jsonpath={.status.nodeInfo.kubeletVersion}'")
        has_probe = int(version.split(".")[1]) >= KUBELET_MINOR_FOR_PROBE
        manifest = MANIFEST.replace("PROBE", PROBE if has_probe else "null")
        server.run(f"kubectl apply -f - <<'END'{manifest}END")
        server.run("kubectl expose deployment notes --port 80 --target-port 8080")
        server.run(f"kubectl create ingress notes --rule '{NAME}/*=notes:80'")
        self.check()

    def check(self, through: Host | None = None) -> None:
        """Waits for an answer through the Ingress, which must have exactly the notes written so far."""
        answers: list[list[str]] = []

        def has_answered() -> bool:
            answers.append(self._request(through or self.server, ""))
            return True

        until("the application answers", has_answered, WAIT_SECONDS, interval=0.5)
        assert answers == [[str(USER_ID), *self.written]], f"it answers {answers[0]} after {self.written} were written"

    def add(self, note: str) -> None:
        self.check()
        self.written.append(note)
        assert self._request(self.server, note) == [str(USER_ID), *self.written]

    def restart(self) -> None:
        self.server.run("kubectl delete pods --selector app=notes")
        self.check()

    def read(self) -> None:
        """One request, which must succeed."""
        assert self._request(self.server, "") == [str(USER_ID), *self.written]

    def container(self) -> str:
        """The ID of the running container."""
        path = "{.items[*].status.containerStatuses[0].containerID}"
        return self.server.run(f"kubectl get pods --selector app=notes --output 'jsonpath={path}'")

    @staticmethod
    def _request(host: Host, query: str) -> list[str]:
        return lan.LAPTOP.get(f"http://{NAME}/cgi-bin/notes?{query}", "--resolve", f"{NAME}:80:{host.address}").split()
