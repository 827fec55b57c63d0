"""Exit with status 0 if the node in this container responds, and 1 otherwise.

This is the image's ``HEALTHCHECK`` and the Kubernetes liveness probe. It checks liveness, not readiness, because a node that
is waiting for its peers or is at its connection limit must not be restarted.
"""

import http.client
import os
import ssl
import sys

TIMEOUT_S = 4.0
LOOPBACK_FOR_WILDCARD = {"": "127.0.0.1", "*": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104  (not bound)


def connection() -> http.client.HTTPConnection:
    """Return a connection to ``AYDER_HTTP__HOST`` and ``AYDER_HTTP__PORT``, using TLS if the node has a certificate."""
    environment = os.environ  # noqa: TID251  (a program of its own)
    host = environment.get("AYDER_HTTP__HOST", "")
    host = LOOPBACK_FOR_WILDCARD.get(host, host)
    port = int(environment.get("AYDER_HTTP__PORT", "1109"))
    if not environment.get("AYDER_HTTP__TLS_CERTIFICATE"):
        return http.client.HTTPConnection(host, port, timeout=TIMEOUT_S)
    # The certificate is issued for the public name, and a request within the container needs no verification.
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return http.client.HTTPSConnection(host, port, timeout=TIMEOUT_S, context=context)


def main() -> str | None:
    """Return the reason that the node is unhealthy, or None."""
    asked = connection()
    try:
        asked.request("GET", "/health")
        status = asked.getresponse().status
    except (ConnectionResetError, ssl.SSLEOFError):
        return None  # a node at its connection limit disconnects clients, but is alive
    except (OSError, http.client.HTTPException) as exc:
        return f"not healthy: {exc}"
    finally:
        asked.close()
    return None if status in (200, 503) else f"not healthy: status {status}"


if __name__ == "__main__":
    sys.exit(main())
