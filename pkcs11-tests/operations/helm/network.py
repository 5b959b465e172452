"""The pods' network: a bridge, the names of headless Services, and network policies with pod selectors."""

import subprocess
from pathlib import Path

from api import Object

PREFIX = "10.244.0."
NODE_ADDRESS = PREFIX + "1"


def create_bridge() -> None:
    commands = f"link add pods type bridge\naddress add {NODE_ADDRESS}/24 dev pods\nlink set pods up\n"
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
        inside = f"address add {self.address}/24 dev eth0\nlink set eth0 up\nlink set lo up\n"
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
        rules = "flush ruleset\ntable ip network_policy {\n"
        for kind, hook, side, field in (("Ingress", "input", "from", "saddr"), ("Egress", "output", "to", "daddr")):
            applicable = [spec for spec in specs if kind in spec["policyTypes"]]
            if not applicable:
                continue
            rules += f"chain {hook} {{\ntype filter hook {hook} priority 0\n"
            rules += f"ip saddr {{ {NODE_ADDRESS}, 127.0.0.1 }} accept\n"
            for rule in (rule for spec in applicable for rule in spec.get(kind.lower(), [])):
                ports = ", ".join(str(port["port"]) for port in rule["ports"])
                for address in select_addresses(rule.get(side), sandboxes):
                    rules += f"ip {field} {address} tcp dport {{ {ports} }} accept\n"
            rules += "tcp flags & (syn | ack) == syn reject with tcp reset\n}\n"
        if rules != self.rules:
            subprocess.run([*self.enter, "nft", "--file", "-"], input=rules + "}\n", text=True, check=True)
            self.rules = rules


def select_addresses(peers: list[Object] | None, sandboxes: list[Sandbox]) -> list[str]:
    if not peers:
        return ["0.0.0.0/0"]
    selectors = [peer["podSelector"]["matchLabels"] for peer in peers]
    return [sandbox.address for sandbox in sandboxes if any(map(sandbox.matches, selectors))]


def write_hosts(path: Path, services: dict[str, Object], sandboxes: list[Sandbox], ready: list[Sandbox]) -> None:
    """Publishes POD.SERVICE.NAMESPACE.svc.cluster.local by the rules of cluster DNS."""
    text = "127.0.0.1 localhost\n"
    for name, service in services.items():
        spec = service["spec"]
        for sandbox in sandboxes if spec.get("publishNotReadyAddresses") else ready:
            pod = sandbox.pod["spec"]
            if spec["clusterIP"] == "None" and pod.get("subdomain") == name and sandbox.matches(spec["selector"]):
                text += f"{sandbox.address} {pod['hostname']}.{name}.{service['metadata']['namespace']}.svc.cluster.local\n"
    # The file is mounted into containers, so it is overwritten in place, and never shrinks.
    with path.open("r+") as file:
        file.write(text.ljust(2047) + "\n")
