"""The arguments of kubelet.py."""

import argparse
from pathlib import Path

parser = argparse.ArgumentParser()
parser.add_argument("directory", type=Path)
parser.add_argument("namespace")
parser.add_argument("control_plane", type=Path, help="has certificate.pem and key.pem")
parser.add_argument("--ipv6", action="store_true", help="give pods only IPv6 addresses")
parser.add_argument("--open-volumes", action="store_true", help="give volumes mode 0777, as k3s and kind do")
parser.add_argument("--assigned-id", type=int, help="the user and fsGroup of a pod that names none, as in OpenShift")
OPTIONS = parser.parse_args()
