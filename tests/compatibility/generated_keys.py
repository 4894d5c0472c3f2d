"""Writes the keys that a server and a launcher generate beyond loopback. Clients and workers keep copies of them."""

import os
import shutil
import tempfile
from pathlib import Path
from unittest.mock import patch

from dspark.app.launcher import generated_keys
from dspark.app.serving.access import ensure_api_key
from dspark.startup.settings import HttpOptions

ARCHIVE = "generated-keys.tar.gz"
"""It is a tar file, because git does not keep a file private."""


def read_or_create(folder):
    """Return the keys that a server and the cluster "tiny" use, if `folder` has the user's settings and state."""
    with patch.dict(os.environ, XDG_CONFIG_HOME=str(folder / "config"), XDG_STATE_HOME=str(folder / "state")):
        return {
            "server": ensure_api_key(HttpOptions(), ["0.0.0.0"]).api_key_file.read_text(),
            "cluster": generated_keys.read_or_create("tiny", generated_keys.API_KEY),
            "links": generated_keys.read_or_create("tiny", generated_keys.LINK_SECRET),
        }


def record():
    """Write `ARCHIVE` into the working directory, and return its keys."""
    with tempfile.TemporaryDirectory() as folder:
        keys = read_or_create(Path(folder))
        shutil.make_archive(ARCHIVE.removesuffix(".tar.gz"), "gztar", folder)
    return keys
