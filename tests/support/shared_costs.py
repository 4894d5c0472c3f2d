"""Work that libraries would repeat in hundreds of tests, a tenth of a second each time, always with the same result."""

import os
import ssl
import sys
from functools import cache, wraps

import pytest
import typer.main
import typer.testing

BUNDLE_BYTES = 100_000
"""A file of certificates that is larger holds the public authorities, and is none of a test's."""


@pytest.fixture(scope="session", autouse=True)
def one_tree_of_commands():
    """`CliRunner` builds all of dspark's commands from their annotations whenever it invokes one."""
    built = cache(typer.main.get_command)

    def get_command(app):
        is_dspark = app is getattr(sys.modules.get("dspark.app.cli"), "app", None)
        return built(app) if is_dspark else typer.main.get_command(app)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(typer.testing, "_get_command", get_command)
        yield


@pytest.fixture(scope="session", autouse=True)
def authorities_when_they_are_needed():
    """Every HTTP client parses the public authorities when it is made. Here that waits for its first TLS connection."""
    load = ssl.SSLContext.load_verify_locations

    def later(context, cafile=None, capath=None, cadata=None):
        if cafile and os.path.isfile(cafile) and os.path.getsize(cafile) > BUNDLE_BYTES:
            vars(context).setdefault("unread", []).append((cafile, capath, cadata))
        else:
            load(context, cafile, capath, cadata)

    def after_loading(wrap):
        @wraps(wrap)
        def wrapped(context, *arguments, **options):
            for locations in vars(context).get("unread", ()):
                load(context, *locations)
            vars(context).pop("unread", None)  # only now: another thread may be about to connect too
            return wrap(context, *arguments, **options)

        return wrapped

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ssl.SSLContext, "load_verify_locations", later)
        for name in ("wrap_socket", "wrap_bio"):
            patch.setattr(ssl.SSLContext, name, after_loading(getattr(ssl.SSLContext, name)))
        yield
