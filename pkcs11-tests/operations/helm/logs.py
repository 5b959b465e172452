"""The kubelet's endpoint from which the API server gets a pod's log, for `kubectl logs` and for Helm's failed hooks."""

import ssl
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from options import OPTIONS


class LogHandler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        """The path is /containerLogs/NAMESPACE/POD/CONTAINER."""
        log = (OPTIONS.directory / "pods" / self.path.split("/")[3] / "log").read_bytes()
        self.send_response_only(200)
        self.send_header("Content-Length", str(len(log)))
        self.end_headers()
        self.wfile.write(log)


def serve() -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(OPTIONS.control_plane / "certificate.pem", OPTIONS.control_plane / "key.pem")
    server = ThreadingHTTPServer(("127.0.0.1", 10250), LogHandler)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
