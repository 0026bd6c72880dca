"""Kubelets pull the images of the given archives, whichever registry their references name."""

from cluster import Cluster

from images import ECHO_COMMANDS


def check(cluster: Cluster) -> None:
    references = {f"image-{number}": reference for number, reference in enumerate(ECHO_COMMANDS)}
    containers = [{"name": name, "image": image, "imagePullPolicy": "Always"} for name, image in references.items()]
    spec = {"containers": containers, "restartPolicy": "Never"}
    cluster.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "registries"}, "spec": spec})
    cluster.kubectl("wait", "--for=jsonpath={.status.phase}=Succeeded", "pod/registries", "--timeout=120s")

    for name, reference in references.items():
        printed = cluster.kubectl("logs", "registries", "--container", name).strip()
        assert printed == reference, f"the container of {reference} runs the image {printed}"
    cluster.kubectl("delete", "pod/registries")
