"""Prepares a pod's volumes with the owners, modes and symbolic links that the kubelet gives them."""

import base64
import os
import stat
import tempfile
from pathlib import Path

from api import Object
from options import OPTIONS

Objects = dict[str, dict[str, Object]]


def read_secret(objects: Objects, name: str) -> dict[str, bytes]:
    return {key: base64.b64decode(value) for key, value in objects["secrets"][name].get("data", {}).items()}


def project(directory: Path, volume: Object, objects: Objects, group: int | None) -> None:
    """Creates or updates the volume of a Secret or a ConfigMap. It leaves other kinds, and a deleted ConfigMap, alone."""
    if source := volume.get("secret"):
        is_absent = source.get("optional") and source["secretName"] not in objects["secrets"]
        files = {} if is_absent else read_secret(objects, source["secretName"])
    elif (source := volume.get("configMap")) and source["name"] in objects["configmaps"]:
        files = {key: value.encode() for key, value in objects["configmaps"][source["name"]]["data"].items()}
    else:
        return
    old = {path.name: path.read_bytes() for path in directory.glob("..data/*")}
    if files == old:
        return
    version = Path(tempfile.mkdtemp(prefix="..", dir=directory))
    version.chmod(0o755)
    for key, content in files.items():
        (version / key).write_bytes(content)
        (version / key).chmod(source["defaultMode"] | (0 if group is None else 0o440))
        os.chown(version / key, 0, group or 0)
    (directory / "..new").symlink_to(version.name)
    (directory / "..new").rename(directory / "..data")
    for key in files.keys() - old.keys():
        (directory / key).symlink_to(f"..data/{key}")
    for key in old.keys() - files.keys():
        (directory / key).unlink()


def apply_fs_group(directory: Path, group: int) -> None:
    for path in (directory, *directory.rglob("*")):
        if not path.is_symlink():
            os.chown(path, -1, group)
            path.chmod(path.stat().st_mode | (stat.S_ISGID | 0o770 if path.is_dir() else 0o660))


def prepare(node: Path, pod: Path, volume: Object, objects: Objects, group: int | None) -> Path:
    """Returns the volume's directory. That of a claim outlives the pod."""
    directory = pod / "volumes" / volume["name"]
    if claim := volume.get("persistentVolumeClaim"):
        directory = node / "claims" / objects["persistentvolumeclaims"][claim["claimName"]]["metadata"]["uid"]
    directory.mkdir(parents=True, exist_ok=True)
    if "emptyDir" in volume:
        directory.chmod(0o777)
    if claim and OPTIONS.open_volumes:
        directory.chmod(directory.stat().st_mode | 0o777)
        # The provisioner of k3s and kind makes volumes of type local or hostPath. The kubelet leaves the latter alone.
        if claim["claimName"].endswith("-0"):
            return directory
    if group is not None and (claim or "emptyDir" in volume):
        apply_fs_group(directory, group)
    project(directory, volume, objects, group)
    return directory
