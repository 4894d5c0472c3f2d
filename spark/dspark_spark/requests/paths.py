"""Normalizes a request's URL path before routing."""

import re


def normalize_path(path: str) -> str:
    """Return `path` without doubled or trailing slashes, which result from a base URL that ends in a slash.

    A redirect is not an option, since many clients do not resend the body.
    """
    return re.sub("/+", "/", path).rstrip("/") or "/"
