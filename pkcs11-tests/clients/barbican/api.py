"""Serves Barbican's API on loopback, with a stand-in for Keystone. Usage: api.py PORT

Barbican 23.0.0's own pipeline for use without Keystone fails on every request with "AttributeError: request_id".
"""

import sys
from wsgiref.simple_server import make_server

from paste.deploy import loadapp, loadfilter
from paste.urlmap import URLMap

PASTE_CONFIG = f"config:{sys.prefix}/etc/barbican/barbican-api-paste.ini"
api = loadapp(PASTE_CONFIG, name="apiapp")
for name in ("microversion", "context"):
    api = loadfilter(PASTE_CONFIG, name=name)(api)


def mock_keystone(environ, start_response):
    """Treats X-Auth-Token as the name of a project, and the caller as a member of it."""
    environ.update(
        HTTP_X_IDENTITY_STATUS="Confirmed",
        HTTP_X_PROJECT_ID=environ["HTTP_X_AUTH_TOKEN"],
        HTTP_X_USER_ID="tester",
        HTTP_X_ROLES="member",
    )
    return api(environ, start_response)


application = URLMap()
application["/v1"] = mock_keystone
make_server("127.0.0.1", int(sys.argv[1]), application).serve_forever()
