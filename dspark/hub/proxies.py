"""Converts the proxy settings that Linux desktops export to a form that huggingface_hub accepts."""

import os
import re
from urllib.request import getproxies

_VARIABLES = ("http_proxy", "https_proxy", "all_proxy")


def normalize_environment() -> None:
    """Rewrite `socks://` in the proxy variables as `socks5h://`, with which the proxy also resolves host names.

    GNOME exports the first form. The client's HTTP library refuses it, even if no request would use that proxy.
    """
    for name, address in list(os.environ.items()):
        if name.lower() in _VARIABLES:
            os.environ[name] = re.sub(r"(?i)^socks://", "socks5h://", address)


def uses_socks(url: str) -> bool:
    proxies = getproxies()
    proxy = proxies.get(url.partition(":")[0]) or proxies.get("all", "")
    return proxy.lower().startswith("socks")
