"""A client for the test's own API server, which $KUBECONFIG names."""

import base64
import http.client
import json
import ssl
import subprocess
from typing import Any
from urllib.parse import urlsplit

Object = dict[str, Any]


class Api:
    """Reads and updates the objects of one namespace."""

    def __init__(self, namespace: str) -> None:
        config = json.loads(subprocess.check_output(["kubectl", "config", "view", "--raw", "--flatten", "-o", "json"]))
        cluster = config["clusters"][0]["cluster"]
        authority = base64.b64decode(cluster["certificate-authority-data"]).decode()
        context = ssl.create_default_context(cadata=authority)
        self.connection = http.client.HTTPSConnection(urlsplit(cluster["server"]).netloc, context=context)
        self.token = config["users"][0]["user"]["token"]
        self.namespace = namespace

    def list(self, kind: str, group: str = "api/v1") -> dict[str, Object]:
        """Returns the objects by name."""
        return {item["metadata"]["name"]: item for item in self._request("GET", group, kind)["items"]}

    def set_status(self, pod: Object, status: Object) -> None:
        """Does nothing if the pod has been deleted or replaced meanwhile."""
        patch = {"metadata": {"uid": pod["metadata"]["uid"]}, "status": status}
        self._request("PATCH", "api/v1", f"pods/{pod['metadata']['name']}/status", json.dumps(patch))

    def confirm_deletion(self, pod: Object) -> None:
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": pod["metadata"]["uid"]}}
        self._request("DELETE", "api/v1", f"pods/{pod['metadata']['name']}", json.dumps(options))

    def _request(self, method: str, group: str, path: str, body: str | None = None) -> Object:
        scope = "" if path == "nodes" else f"namespaces/{self.namespace}/"
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": content_type}
        self.connection.request(method, f"/{group}/{scope}{path}", body, headers)
        return json.load(self.connection.getresponse())
