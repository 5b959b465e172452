"""The pods' network: a bridge, the names of headless Services, and network policies with pod selectors."""

import subprocess
import time

from api import Object
from options import OPTIONS

if OPTIONS.ipv6:
    FAMILY, PREFIX, SUFFIX, LOOPBACK, ANYWHERE = "ip6", "fd00:10:244::", "/64 nodad", "::1", "::/0"
else:
    FAMILY, PREFIX, SUFFIX, LOOPBACK, ANYWHERE = "ip", "10.244.0.", "/24", "127.0.0.1", "0.0.0.0/0"
NODE_ADDRESS = PREFIX + "1"


def create_bridge() -> None:
    # A fixed MAC address, because a bridge otherwise takes that of a pod, and changes it when the pod goes.
    commands = "link add pods address 02:00:00:00:00:01 type bridge mcast_snooping 0\n"
    commands += f"address add {NODE_ADDRESS}{SUFFIX} dev pods\nlink set pods up\n"
    subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)


class Sandbox:
    """A pod's network namespace and host name. As in Kubernetes, a restarted pod gets a new address."""

    count = 1

    def __init__(self, pod: Object) -> None:
        Sandbox.count += 1
        self.pod, self.address, self.rules = pod, PREFIX + str(Sandbox.count), ""
        name, link = pod["metadata"]["name"], f"pod{Sandbox.count}"
        # It holds the namespaces, and has entered them when it prints its line.
        holder = ["unshare", "--net", "--uts", "sh", "-c", 'hostname "$0" && echo && exec sleep infinity', name]
        self.holder = subprocess.Popen(holder, stdout=subprocess.PIPE)
        assert self.holder.stdout and self.holder.stdout.readline()
        self.enter = ["nsenter", f"--target={self.holder.pid}", "--net", "--uts"]
        outside = f"link add {link} type veth peer name eth0 netns {self.holder.pid}\nlink set {link} master pods up\n"
        inside = f"address add {self.address}{SUFFIX} dev eth0\nlink set eth0 up\nlink set lo up\n"
        subprocess.run(["ip", "-batch", "-"], input=outside, text=True, check=True)
        subprocess.run([*self.enter, "ip", "-batch", "-"], input=inside, text=True, check=True)

    def close(self) -> None:
        self.holder.kill()
        self.holder.wait()

    def matches(self, labels: dict[str, str]) -> bool:
        return labels.items() <= self.pod["metadata"].get("labels", {}).items()

    def apply_policies(self, policies: list[Object], sandboxes: list["Sandbox"]) -> None:
        """Filters new TCP connections. The node may always connect, which probes depend on."""
        specs = [policy["spec"] for policy in policies if self.matches(policy["spec"]["podSelector"]["matchLabels"])]
        rules = f"flush ruleset\ntable {FAMILY} network_policy {{\n"
        for kind, hook, side, field in (("Ingress", "input", "from", "saddr"), ("Egress", "output", "to", "daddr")):
            applicable = [spec for spec in specs if kind in spec["policyTypes"]]
            if not applicable:
                continue
            rules += f"chain {hook} {{\ntype filter hook {hook} priority 0\n"
            rules += f"{FAMILY} saddr {{ {NODE_ADDRESS}, {LOOPBACK} }} accept\n"
            for rule in (rule for spec in applicable for rule in spec.get(kind.lower(), [])):
                ports = ", ".join(str(port["port"]) for port in rule["ports"])
                for address in select_addresses(rule.get(side), sandboxes):
                    rules += f"{FAMILY} {field} {address} tcp dport {{ {ports} }} accept\n"
            rules += "tcp flags & (syn | ack) == syn reject with tcp reset\n}\n"
        if rules != self.rules:
            subprocess.run([*self.enter, "nft", "--file", "-"], input=rules + "}\n", text=True, check=True)
            self.rules = rules


def select_addresses(peers: list[Object] | None, sandboxes: list[Sandbox]) -> list[str]:
    if not peers:
        return [ANYWHERE]
    selectors = [peer["podSelector"]["matchLabels"] for peer in peers]
    return [sandbox.address for sandbox in sandboxes if any(map(sandbox.matches, selectors))]


def find_records(services: dict[str, Object], sandboxes: list[Sandbox], ready: list[Sandbox]) -> dict[str, str]:
    """Returns the address of each POD.SERVICE.NAMESPACE.svc.cluster.local, by the rules of cluster DNS."""
    records = {}
    for name, service in services.items():
        spec = service["spec"]
        for sandbox in sandboxes if spec.get("publishNotReadyAddresses") else ready:
            pod = sandbox.pod["spec"]
            if spec["clusterIP"] == "None" and pod.get("subdomain") == name and sandbox.matches(spec["selector"]):
                records[f"{pod['hostname']}.{name}.{service['metadata']['namespace']}.svc.cluster.local"] = sandbox.address
    return records


class NameCache:
    """The pods' /etc/hosts. It is a DNS cache at its worst: after each change, it keeps the old address or the negative
    answer for a whole TTL. The file `dns-ttl` has that time, in seconds."""

    def __init__(self) -> None:
        self.path = OPTIONS.directory / "hosts"
        self.path.touch()
        self.records: dict[str, str] = {}
        self.changed_at: dict[str, float] = {}
        self.answers: dict[str, str | None] = {}

    def update(self, records: dict[str, str]) -> None:
        now, ttl = time.monotonic(), int((OPTIONS.directory / "dns-ttl").read_text())
        self.changed_at |= {name: now for name, _ in records.items() ^ self.records.items()}
        self.records = records
        self.answers |= {name: records.get(name) for name, at in self.changed_at.items() if now - at >= ttl}
        text = "127.0.0.1 localhost\n" + "".join(f"{address} {name}\n" for name, address in self.answers.items() if address)
        # The file is mounted into containers, so it is overwritten in place, and never shrinks.
        with self.path.open("r+") as file:
            file.write(text.ljust(2047) + "\n")

    def is_outdated(self, address: str) -> bool:
        return address in self.records.values() and address not in self.answers.values()
