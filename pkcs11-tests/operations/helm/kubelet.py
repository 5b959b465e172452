"""Stands in for the kubelets of all nodes. options.py has its arguments.

It runs the namespace's pods in Linux namespaces, probes them, and reports their status to the API server. Commands,
environment, mounts, users and probes all come from the pods' objects. Unlike a kubelet, it restarts no container: a
container that ends, or fails its startup or liveness probe, ends its pod. It logs every such event.
A node with the taint `unreachable` is dead: its pods are killed, and nobody confirms their deletion.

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

import logs
import network
import volumes
from api import Api, Object
from options import OPTIONS
from volumes import Objects

NODE = OPTIONS.directory
POLL_SECONDS = 0.5
KINDS = ("pods", "nodes", "secrets", "configmaps", "services", "persistentvolumeclaims")


class Pod:
    """Runs the init containers in turn, and then the pod's only container."""

    def __init__(self, pod: Object, objects: Objects) -> None:
        self.pod, self.name, spec = pod, pod["metadata"]["name"], pod["spec"]
        self.directory = NODE / "pods" / pod["metadata"]["uid"]
        self.directory.mkdir(parents=True)
        (self.directory / "hostname").write_text(self.name + "\n")
        self.sandbox = network.Sandbox(pod)
        (self.directory / "address").write_text(f"[{self.sandbox.address}]" if OPTIONS.ipv6 else self.sandbox.address)
        assigned = {"runAsUser": OPTIONS.assigned_id, "runAsGroup": 0, "fsGroup": OPTIONS.assigned_id}
        self.security = (assigned if OPTIONS.assigned_id else {}) | spec["securityContext"]
        self.group = self.security.get("fsGroup")
        spec.setdefault("volumes", [])
        self.volumes = {
            volume["name"]: volumes.prepare(NODE, self.directory, volume, objects, self.group) for volume in spec["volumes"]
        }
        (container,) = spec["containers"]
        self.waiting = [*spec.get("initContainers", []), container]
        self.container: Object = {}
        self.process: subprocess.Popen[bytes] | None = None
        self.phase, self.is_ready, self.has_started, self.last_alive = "Pending", False, False, 0.0
        self.last_ready, self.passed_last_probe = 0.0, False
        self.stop_deadline: float | None = None
        self.is_host = "subdomain" in spec
        print(f"{self.name}: created", flush=True)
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
            case {"valueFrom": {"configMapKeyRef": {"name": name, "key": key}}}:
                return objects["configmaps"][name]["data"][key]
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
        security = self.security | container["securityContext"]
        mounts = [(path, path, True) for path in config.get("host_paths", [])]
        mounts += [(str(NODE / "hosts"), "/etc/hosts", True), (str(self.directory / "hostname"), "/etc/hostname", True)]
        for mount in container.get("volumeMounts", []):
            mounts.append((str(self.volumes[mount["name"]]), mount["mountPath"], mount.get("readOnly", False)))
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
        elif self.has_failed(kind, self.last_alive):
            print(f"{self.name}: failed its {kind}", flush=True)
            self.send_signal(signal.SIGKILL)
        self.passed_last_probe = self.has_started and self.passes("readinessProbe")
        if self.passed_last_probe:
            self.is_ready, self.last_ready = True, time.monotonic()
        elif self.is_ready and self.has_failed("readinessProbe", self.last_ready):
            self.is_ready = False

    def has_failed(self, kind: str, last_success: float) -> bool:
        return time.monotonic() - last_success > self.container[kind]["periodSeconds"] * self.container[kind]["failureThreshold"]

    def advance(self, objects: Objects) -> None:
        if self.phase in ("Succeeded", "Failed"):
            return
        for volume in self.pod["spec"]["volumes"]:
            volumes.project(self.volumes[volume["name"]], volume, objects, self.group)
        code = self.process.poll() if self.process else 0
        if code == 0 and self.waiting:
            # An image that cannot be pulled leaves the pod pending.
            if (NODE / "images" / self.waiting[0]["image"]).exists():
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

    def stop(self) -> bool:
        """Returns whether the container has ended. Fails if it outlasts its grace period."""
        self.is_ready = False
        if self.process and self.process.poll() is None:
            if self.stop_deadline is None:
                self.stop_deadline = time.monotonic() + self.pod["spec"]["terminationGracePeriodSeconds"]
                self.send_signal(signal.SIGTERM)
            assert time.monotonic() < self.stop_deadline, f"{self.name} has outlasted its grace period"
            return False
        if self.process and self.stop_deadline:
            print(f"{self.name}: stopped with {self.process.returncode}", flush=True)
        self.sandbox.close()
        return True

    def lose_power(self) -> None:
        self.is_ready = False
        if self.process and self.process.poll() is None:
            subprocess.run([*self.sandbox.enter, "ip", "link", "set", "eth0", "down"], check=True)
            self.send_signal(signal.SIGKILL)
            self.process.wait()

    def report(self, api: Api, current: Object) -> None:
        ready = {"type": "Ready", "status": str(self.is_ready)}
        if current["phase"] != self.phase or not any(ready.items() <= c.items() for c in current.get("conditions", [])):
            ready["lastTransitionTime"] = datetime.now(UTC).strftime("%FT%TZ")
            api.set_status(self.pod, {"phase": self.phase, "conditions": [ready]})


def has_claims(pod: Object, objects: Objects) -> bool:
    claims = {name for name, claim in objects["persistentvolumeclaims"].items() if "deletionTimestamp" not in claim["metadata"]}
    used = [volume["persistentVolumeClaim"] for volume in pod["spec"].get("volumes", []) if "persistentVolumeClaim" in volume]
    return all(claim["claimName"] in claims for claim in used)


def has_live_node(pod: Object, objects: Objects) -> bool:
    node = objects["nodes"].get(pod["spec"].get("nodeName"))
    return node is not None and all(taint["key"] != "node.kubernetes.io/unreachable" for taint in node["spec"].get("taints", []))


def synchronize(api: Api, running: dict[str, Pod], names: network.NameCache) -> None:
    objects = {kind: api.list(kind) for kind in KINDS}
    listed = {pod["metadata"]["uid"]: pod for pod in objects["pods"].values()}
    live = {uid: pod for uid, pod in listed.items() if has_live_node(pod, objects)}
    wanted = {uid for uid, pod in live.items() if "deletionTimestamp" not in pod["metadata"]}
    for uid in running.keys() - wanted:
        if uid in listed and uid not in live:
            running[uid].lose_power()
            continue
        if running[uid].is_ready and running[uid].is_host:
            for other in (pod for pod in running.values() if pod.is_host and not (pod.is_ready and pod.passed_last_probe)):
                print(f"{running[uid].name}: stopping while {other.name} is not ready", flush=True)
        if running[uid].stop():
            del running[uid]
    for uid in live.keys() - running.keys():
        if uid not in wanted:
            api.confirm_deletion(live[uid])
        elif has_claims(live[uid], objects):
            running[uid] = Pod(live[uid], objects)
    sandboxes = [pod.sandbox for pod in running.values()]
    policies = list(api.list("networkpolicies", "apis/networking.k8s.io/v1").values())
    for sandbox in sandboxes:
        sandbox.apply_policies(policies, sandboxes)
    names.update(network.find_records(objects["services"], sandboxes, [p.sandbox for p in running.values() if p.is_ready]))
    for uid in running.keys() & listed.keys():
        pod, was_ready = running[uid], running[uid].is_ready
        if uid in wanted:
            pod.advance(objects)
        if pod.is_ready and not was_ready and names.is_outdated(pod.sandbox.address):
            print(f"{pod.name}: ready before its name resolves", flush=True)
        pod.report(api, listed[uid]["status"])


def main() -> None:
    api, names = Api(OPTIONS.namespace), network.NameCache()
    running: dict[str, Pod] = {}
    network.create_bridge()
    logs.serve()
    while True:
        synchronize(api, running, names)
        time.sleep(POLL_SECONDS)


main()
