"""Stands in for a Kubernetes node: kubelet.py DIRECTORY NAMESPACE

It runs the namespace's pods in Linux namespaces, probes them, and reports their status to the API server. Commands,
environment, mounts, users and probes all come from the pods' objects. Unlike a kubelet, it restarts no container: a
container that ends, or fails its startup or liveness probe, ends its pod. It logs every such event.

DIRECTORY/images/NAME has an image's `rootfs` and `config.json`. DIRECTORY/pods/NAME is a link to a pod's files.
"""

import http.client
import json
import os
import re
import signal
import subprocess
import sys
import time
from datetime import UTC, datetime
from pathlib import Path

import network
import volumes
from api import Api, Object
from volumes import Objects

NODE = Path(sys.argv[1])
POLL_SECONDS = 0.5
KINDS = ("pods", "secrets", "configmaps", "services", "persistentvolumeclaims")


class Pod:
    """Runs the init containers in turn, and then the pod's only container."""

    def __init__(self, pod: Object, objects: Objects) -> None:
        self.pod, self.name, spec = pod, pod["metadata"]["name"], pod["spec"]
        self.directory = NODE / "pods" / pod["metadata"]["uid"]
        self.directory.mkdir(parents=True)
        (self.directory / "hostname").write_text(self.name + "\n")
        self.sandbox = network.Sandbox(pod)
        (self.directory / "address").write_text(self.sandbox.address)
        self.group = spec["securityContext"].get("fsGroup")
        self.volumes = {
            volume["name"]: volumes.prepare(NODE, self.directory, volume, objects, self.group) for volume in spec["volumes"]
        }
        (container,) = spec["containers"]
        self.waiting = [*spec.get("initContainers", []), container]
        self.container: Object = {}
        self.process: subprocess.Popen[bytes] | None = None
        self.phase, self.is_ready, self.has_started, self.last_alive = "Pending", False, False, 0.0
        (self.directory / "link").symlink_to(self.directory)
        (self.directory / "link").rename(NODE / "pods" / self.name)

    def read_variable(self, variable: Object, objects: Objects) -> str:
        match variable:
            case {"value": value}:
                return value
            case {"valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}:
                return self.name
            case {"valueFrom": {"secretKeyRef": {"name": name, "key": key}}}:
                return volumes.read_secret(objects, name)[key].decode()
        raise NotImplementedError(variable)

    def describe_process(self, objects: Objects) -> Object:
        """Returns the specification for container.py."""
        container = self.container
        image = NODE / "images" / container["image"]
        config = json.loads((image / "config.json").read_text())
        root = self.directory / container["name"]
        subprocess.run(["cp", "--archive", "--link", image / "rootfs", root], check=True)
        env = {variable["name"]: self.read_variable(variable, objects) for variable in container.get("env", [])}
        command = container.get("command", config["entrypoint"]) + container.get("args", [])
        security = self.pod["spec"]["securityContext"] | container["securityContext"]
        mounts = [(path, path, True) for path in config.get("host_paths", [])]
        mounts += [(str(NODE / "hosts"), "/etc/hosts", True), (str(self.directory / "hostname"), "/etc/hostname", True)]
        mounts += [(str(self.volumes[m["name"]]), m["mountPath"], m.get("readOnly", False)) for m in container["volumeMounts"]]
        return {
            "root": str(root),
            "read_only": security.get("readOnlyRootFilesystem", False),
            "mounts": mounts,
            "command": [re.sub(r"\$\$|\$\((\w+)\)", lambda m: env[m[1]] if m[1] else "$", word) for word in command],
            "env": dict(pair.split("=", 1) for pair in config["env"]) | env,
            "directory": config["directory"],
            "uid": security["runAsUser"],
            "gid": security["runAsGroup"],
            "groups": [] if self.group is None else [self.group],
        }

    def start_container(self, objects: Objects) -> None:
        self.container = self.waiting.pop(0)
        spec = self.directory / "spec.json"
        spec.write_text(json.dumps(self.describe_process(objects)))
        isolate = ["unshare", "--mount", "--pid", "--fork", sys.executable, Path(__file__).with_name("container.py"), spec]
        with (self.directory / "log").open("a") as log:
            self.process = subprocess.Popen([*self.sandbox.enter, *isolate], stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        (self.directory / "parent").write_text(str(self.process.pid))
        self.phase, self.last_alive = "Pending" if self.waiting else "Running", time.monotonic()

    def passes(self, kind: str) -> bool:
        probe = self.container.get(kind)
        if not probe:
            return True
        ports = {port["name"]: port["containerPort"] for port in self.container["ports"]}
        target = probe["httpGet"]
        connection = http.client.HTTPConnection(self.sandbox.address, ports[target["port"]], timeout=probe["timeoutSeconds"])
        try:
            connection.request("GET", target["path"])
            return 200 <= connection.getresponse().status < 400
        except (OSError, http.client.HTTPException):
            return False
        finally:
            connection.close()

    def probe(self) -> None:
        kind = "livenessProbe" if self.has_started else "startupProbe"
        if self.passes(kind):
            self.has_started, self.last_alive = True, time.monotonic()
        elif time.monotonic() - self.last_alive > self.container[kind]["periodSeconds"] * self.container[kind]["failureThreshold"]:
            print(f"{self.name}: failed its {kind}", flush=True)
            self.send_signal(signal.SIGKILL)
        self.is_ready = self.has_started and self.passes("readinessProbe")

    def advance(self, objects: Objects) -> None:
        if self.phase in ("Succeeded", "Failed"):
            return
        for volume in self.pod["spec"]["volumes"]:
            volumes.project(self.volumes[volume["name"]], volume, objects, self.group)
        code = self.process.poll() if self.process else 0
        if code == 0 and self.waiting:
            self.start_container(objects)
        elif code is not None:
            print(f"{self.name}: exited with {code}", flush=True)
            self.phase, self.is_ready = "Failed" if code else "Succeeded", False
        elif self.phase == "Running":
            self.probe()

    def send_signal(self, number: int) -> None:
        assert self.process
        for child in Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().split():
            os.kill(int(child), number)

    def stop(self) -> None:
        """Fails if the container outlasts its grace period."""
        if self.process and self.process.poll() is None:
            self.send_signal(signal.SIGTERM)
            code = self.process.wait(self.pod["spec"]["terminationGracePeriodSeconds"])
            print(f"{self.name}: stopped with {code}", flush=True)
        self.sandbox.close()

    def report(self, api: Api, current: Object) -> None:
        ready = {"type": "Ready", "status": str(self.is_ready)}
        if current["phase"] != self.phase or not any(ready.items() <= c.items() for c in current.get("conditions", [])):
            ready["lastTransitionTime"] = datetime.now(UTC).strftime("%FT%TZ")
            api.set_status(self.pod, {"phase": self.phase, "conditions": [ready]})


def has_claims(pod: Object, objects: Objects) -> bool:
    claims = {name for name, claim in objects["persistentvolumeclaims"].items() if "deletionTimestamp" not in claim["metadata"]}
    return all(v["persistentVolumeClaim"]["claimName"] in claims for v in pod["spec"]["volumes"] if "persistentVolumeClaim" in v)


def synchronize(api: Api, running: dict[str, Pod]) -> None:
    objects = {kind: api.list(kind) for kind in KINDS}
    wanted = {pod["metadata"]["uid"]: pod for pod in objects["pods"].values()}
    for uid in running.keys() - wanted.keys():
        running.pop(uid).stop()
    for uid, pod in wanted.items():
        if uid not in running and has_claims(pod, objects):
            running[uid] = Pod(pod, objects)
    sandboxes = [pod.sandbox for pod in running.values()]
    policies = list(api.list("networkpolicies", "apis/networking.k8s.io/v1").values())
    for sandbox in sandboxes:
        sandbox.apply_policies(policies, sandboxes)
    network.write_hosts(NODE / "hosts", objects["services"], sandboxes, [p.sandbox for p in running.values() if p.is_ready])
    for uid, started in running.items():
        started.advance(objects)
        started.report(api, wanted[uid]["status"])


def main() -> None:
    api = Api(sys.argv[2])
    running: dict[str, Pod] = {}
    network.create_bridge()
    (NODE / "hosts").touch()
    while True:
        synchronize(api, running)
        time.sleep(POLL_SECONDS)


main()
