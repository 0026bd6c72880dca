"""An operator: it watches the custom resource Greeting, keeps a ConfigMap for each, and reports that in the status."""

import re
import subprocess
from pathlib import Path

import downloads
import lan
from host import Host
from vm.packages import AMD64

import images

# No registry has it.
IMAGE = "operators.example.com/greeter:1"
CONTROLLER = r"""
trap 'exit 0' TERM
fields='{.metadata.name} {.metadata.uid} {.metadata.generation} {.spec.text}{"\n"}'
while :; do
  kubectl get greetings --watch --output "jsonpath=$fields" | while read -r name uid generation text; do
    kubectl apply --server-side --validate=false --filename - <<END || exit
apiVersion: v1
kind: ConfigMap
metadata:
  name: $name
  ownerReferences: [{apiVersion: example.com/v1, kind: Greeting, name: $name, uid: $uid}]
data: {text: $text}
END
    kubectl patch greeting "$name" --subresource status --type merge --patch "{\"status\": {\"done\": $generation}}" || exit
  done
  sleep 1
done &
wait $!
"""
# The first file in alphabetical order needs the definition in the last.
MANIFESTS = {
    "a-greeting.yaml": """
apiVersion: example.com/v1
kind: Greeting
metadata: {name: first, namespace: default}
spec: {text: hello}
""",
    "greeter.yaml": f"""
apiVersion: v1
kind: ServiceAccount
metadata: {{name: greeter, namespace: default}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{name: greeter, namespace: default}}
rules:
- {{apiGroups: [example.com], resources: [greetings, greetings/status], verbs: [get, list, watch, patch]}}
- {{apiGroups: [""], resources: [configmaps], verbs: [get, create, patch]}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{name: greeter, namespace: default}}
roleRef: {{apiGroup: rbac.authorization.k8s.io, kind: Role, name: greeter}}
subjects: [{{kind: ServiceAccount, name: greeter, namespace: default}}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {{name: greeter, namespace: default}}
spec:
  selector: {{matchLabels: {{app: greeter}}}}
  template:
    metadata: {{labels: {{app: greeter}}}}
    spec:
      serviceAccountName: greeter
      nodeSelector: {{kubernetes.io/hostname: two}}
      containers: [{{name: greeter, image: "{IMAGE}", imagePullPolicy: Never}}]
""",
    "z-definition.yaml": """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: greetings.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Greeting, plural: greetings}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec: {type: object, properties: {text: {type: string}}}
          status: {type: object, properties: {done: {type: integer}}}
""",
}


def install(server: Host, node: Host) -> None:
    """Uses only the manifests folder of the server, and the images folder of the node."""
    archive = lan.STATE / "greeter.tar"
    images.write(archive, {IMAGE: ["/bin/sh", "-c", CONTROLLER]}, kubectl_files())
    node.copy(archive, "/var/lib/svcnet/images/greeter.tar")
    archive.unlink()
    for name, text in MANIFESTS.items():
        server.write(f"/var/lib/svcnet/manifests/{name}", text)

    server.until("kubectl get configmap first --output 'jsonpath={.data.text}'", "hello")


def check(server: Host, name: str) -> None:
    """The operator reconciles a new object."""
    greeting = f"apiVersion: example.com/v1\nkind: Greeting\nmetadata: {{name: {name}}}\nspec: {{text: hello-{name}}}"
    server.until(f"kubectl apply -f - <<END\n{greeting}\nEND")
    server.until(f"kubectl get greeting {name} --output 'jsonpath={{.status.done}}'", "1")
    assert server.run(f"kubectl get configmap {name} --output 'jsonpath={{.data.text}}'") == f"hello-{name}"


def kubectl_files() -> dict[str, Path]:
    """kubectl and its shared libraries, by their place in the image."""
    kubectl = downloads.node_programs()["kubectl"]
    listed = subprocess.run(["ldd", kubectl], capture_output=True, text=True, check=False).stdout
    # conda-forge's build needs the loader, although it links no library.
    files = {"bin/kubectl": kubectl, AMD64.loader: Path("/", AMD64.loader)}
    for library in map(Path, re.findall(r"=> (/\S+)", listed)):
        files[f"lib/x86_64-linux-gnu/{library.name}"] = library
    return files
