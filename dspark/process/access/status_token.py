"""The *status token*, with which dspark's own parts read the whole of /ready from a server that asks for API keys.

They cannot use an API key, because the operator's key file may have only hashes. The token opens no other route.

It is derived from the router's secret, which a cluster's launcher, routers and replicas share already. That secret
itself must not cross a plain connection, since the keys of the router's TLS follow from it. A server that stands alone
makes up a secret, and leaves the token in its private record for `dspark status`.
"""

import hmac
import os
import secrets

ROUTER_SECRET_VARIABLE = "DSPARK_RELAY_SECRET"
HEADER = "x-dspark-status-token"
"""A router passes this header on like an API key, and never adds it."""

_OWN_SECRET = secrets.token_hex(32)


def read_secret() -> str:
    """Return the router's secret from the environment, or else one that only this process knows."""
    return os.environ.get(ROUTER_SECRET_VARIABLE) or _OWN_SECRET


def derive(secret: str) -> str:
    """Return the token of the servers that have `secret`."""
    return hmac.new(secret.encode(), b"dspark status token", "sha256").hexdigest()


def for_this_process() -> str:
    """Return the token that this process accepts, and that the other replicas of its endpoint accept too."""
    return derive(read_secret())
