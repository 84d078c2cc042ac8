"""The default storage class of the cluster from packages: storage.py DIRECTORY

Each volume is a directory that all machines see. It can therefore follow its pod, and be mounted by several.
"""

from __future__ import annotations

import shutil
import sys
from functools import partial
from pathlib import Path

from api import Object, control, request

CLASS = "standard"
VOLUMES = "/api/v1/persistentvolumes"
ANY_MACHINE = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}


def volume_for(claim: Object, directory: Path) -> Object:
    owner = claim["metadata"]
    return {
        "metadata": {"name": directory.name},
        "spec": {
            "accessModes": claim["spec"]["accessModes"],
            "capacity": {"storage": claim["spec"]["resources"]["requests"]["storage"]},
            "claimRef": {"namespace": owner["namespace"], "name": owner["name"], "uid": owner["uid"]},
            "local": {"path": str(directory)},  # a hostPath would ignore the pod's fsGroup
            "nodeAffinity": {"required": {"nodeSelectorTerms": [ANY_MACHINE]}},
            "storageClassName": CLASS,
        },
    }


def reconcile(root: Path, claims: list[Object], volumes: list[Object]) -> None:
    """Create a volume for each pending claim, and delete the volumes whose claims are gone."""
    phases = {volume["metadata"]["name"]: volume["status"].get("phase") for volume in volumes}
    for claim in claims:
        directory = root / f"pvc-{claim['metadata']['uid']}"
        pending = claim["spec"].get("storageClassName") == CLASS and "volumeName" not in claim["spec"]
        if pending and directory.name not in phases:
            directory.mkdir(exist_ok=True)
            request("POST", VOLUMES, volume_for(claim, directory)).close()
    for directory in root.iterdir():
        if phases.get(directory.name) == "Released":
            request("DELETE", f"{VOLUMES}/{directory.name}").close()
            shutil.rmtree(directory)


def main(root: Path) -> None:
    root.mkdir()
    metadata = {"name": CLASS, "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}
    storage_class = {"metadata": metadata, "provisioner": "laila-cluster/directory"}
    request("POST", "/apis/storage.k8s.io/v1/storageclasses", storage_class).close()
    control(partial(reconcile, root), "/api/v1/persistentvolumeclaims", VOLUMES)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
