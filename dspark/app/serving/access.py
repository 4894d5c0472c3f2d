"""Decides which API keys guard an endpoint. Beyond loopback it always has one, unless the user gives --no-api-key."""

import ipaddress
import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from dspark.app.console import say
from dspark.app.options.settings import Http
from dspark.app.serving.endpoints import Endpoint
from dspark.errors import UserError
from dspark.process import secret_files
from dspark.process.api_keys import read_key_digests
from dspark.process.user_folders import user_folder


def guard(endpoint: Endpoint) -> Endpoint:
    """Return a newly opened endpoint with the keys that it takes, and tell the user of them. Raises UserError."""
    bound_ips = [listener.getsockname()[0] for listener in endpoint.sockets]
    try:
        http = with_keys(endpoint.http, bound_ips)
    except UserError:
        endpoint.release_port()
        raise
    if not _are_loopback(bound_ips):
        say(*describe(http))
    return replace(endpoint, http=http)


def with_keys(http: Http, bound_ips: Sequence[str]) -> Http:
    """Return the options with a generated key if these addresses need one, and check the key file. Raises UserError."""
    if not (http.api_key or http.api_key_file or http.no_api_key or _are_loopback(bound_ips)):
        http = replace(http, api_key_file=_create_key_file())
    if http.api_key_file is not None:
        read_key_digests(http.api_key_file)
    return http


def describe(http: Http) -> list[str]:
    """Return the start's lines on an endpoint beyond loopback."""
    lines = [f"the API key: in {http.api_key_file}"] if http.api_key_file == _locate_key_file() else []
    return [*lines, "the endpoint is plain HTTP, so the network can read requests: for TLS, put a proxy in front of it"]


def _are_loopback(ips: Sequence[str]) -> bool:
    return all(ipaddress.ip_address(ip).is_loopback for ip in ips)


def _locate_key_file() -> Path:
    """Return the file of the generated key, which all of this user's servers share. A container links it elsewhere."""
    return Path(os.path.realpath(user_folder("config") / "api-key"))


def _create_key_file() -> Path:
    remedy = "give --api-key-file, or set XDG_CONFIG_HOME to a folder of yours"
    try:
        user_folder("config", needs_home=True)
        secret_files.create_if_missing(_locate_key_file())
    except (OSError, RuntimeError) as error:
        raise UserError(f"--host needs an API key, and none can be stored ({error}): {remedy}") from None
    return _locate_key_file()
