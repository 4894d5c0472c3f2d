"""Decides which API keys guard an endpoint. Beyond loopback it always has one, unless the user gives --no-api-key."""

import ipaddress
import os
from collections.abc import Sequence
from copy import replace
from pathlib import Path

from dspark.app.console import say
from dspark.errors import UserError
from dspark.process.access import secret_files
from dspark.process.access.api_keys import read_api_keys
from dspark.process.files.user_folders import user_folder
from dspark.startup.settings import HttpOptions


def ensure_api_key(http: HttpOptions, bound_ips: Sequence[str]) -> HttpOptions:
    """Return the options, with a generated API key if `bound_ips` need one and none is given. Raises UserError."""
    if are_loopback(bound_ips):
        return http
    if not (http.api_key or http.api_key_file or http.no_api_key):
        http = replace(http, api_key_file=_create_key_file())
        say(f"the API key: in {http.api_key_file}")
    say("the endpoint is plain HTTP, so the network can read requests: for TLS, put a proxy in front of it")
    return http


def are_loopback(ips: Sequence[str]) -> bool:
    return all(ipaddress.ip_address(ip).is_loopback for ip in ips)


def _create_key_file() -> Path:
    """Return the file of the generated key, which all of this user's servers share. In a container it is a symlink."""
    remedy = "give --api-key-file, or set XDG_CONFIG_HOME to a folder of yours"
    try:
        path = Path(os.path.realpath(user_folder("config", needs_home=True) / "api-key"))
        secret_files.create_if_missing(path)
    except (OSError, RuntimeError) as error:
        raise UserError(f"--host needs an API key, and none can be stored ({error}): {remedy}") from None
    read_api_keys(path)  # the user may have edited it
    return path
