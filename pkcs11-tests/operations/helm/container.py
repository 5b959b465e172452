"""Runs one container's process in an isolated file system: container.py SPEC.json [COMMAND…]

kubelet.py writes the specification, and starts this script in new mount and PID namespaces. With a command, it acts as
`kubectl exec`, and expects to be in the namespaces of the running container.
"""

import ctypes
import json
import os
import stat
import subprocess
import sys
from pathlib import Path
from typing import Any

PR_CAPBSET_DROP = 24
PR_SET_NO_NEW_PRIVS = 38


def mount(*arguments: str | Path) -> None:
    subprocess.run(["mount", *arguments], check=True)


def bind(source: Path, target: Path, read_only: bool) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    if source.is_dir():
        target.mkdir(exist_ok=True)
    else:
        target.touch()
    mount("--bind", "-o", "ro" if read_only else "rw", source, target)


def mount_root(spec: dict[str, Any]) -> None:
    root = Path(spec["root"])
    mount("--bind", root, root)
    for device in ("null", "zero", "random", "urandom"):
        bind(Path("/dev", device), root / "dev" / device, read_only=False)
    (root / "dev/fd").symlink_to("/proc/self/fd")
    (root / "proc").mkdir(exist_ok=True)
    mount("-t", "proc", "proc", root / "proc")
    for source, target, read_only in spec["mounts"]:
        bind(Path(source), root / target.lstrip("/"), read_only)
    if spec["read_only"]:
        mount("-o", "remount,bind,ro", root)


def drop_privileges(spec: dict[str, Any]) -> None:
    """Does what the Pod Security level `restricted` demands, except for seccomp."""
    libc = ctypes.CDLL(None)
    capability = 0
    while libc.prctl(PR_CAPBSET_DROP, capability, 0, 0, 0) == 0:
        capability += 1
    if libc.prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0:
        sys.exit("cannot set no_new_privs")
    os.setgroups(spec["groups"])
    os.setgid(spec["gid"])
    os.setuid(spec["uid"])


def main() -> None:
    spec = json.loads(Path(sys.argv[1]).read_text())
    if len(sys.argv) == 2:
        mount_root(spec)
    # A container runtime gives the standard input's pipe to the container's user, who can then open /dev/fd/0.
    if stat.S_ISFIFO(os.fstat(0).st_mode):
        os.fchown(0, spec["uid"], -1)
    command = sys.argv[2:] or spec["command"]
    # Python cannot import anything after chroot, and execvpe would.
    paths = [Path(directory, command[0]) for directory in spec["env"]["PATH"].split(":")]
    os.chroot(spec["root"])
    os.chdir(spec["directory"])
    drop_privileges(spec)
    os.execve(next(path for path in paths if path.exists()), command, spec["env"])


main()
