"""Writes the cached digest of every byte of a model, which spares later starts from reading the whole model."""

import os
from pathlib import Path
from unittest.mock import patch

from dspark.models.files import file_cache
from dspark.models.files.weight_digests import digest_weights

FOLDER = "derived"


def compute(weights_file, cache_folder):
    """Return the file's digest. An entry is named by an inode and its times, which no copy keeps, so they are fixed."""
    version = file_cache.FileVersion(device=1, inode=2, size_bytes=3, modified_ns=4, changed_ns=5)
    with (
        patch.dict(os.environ, DSPARK_DERIVED_CACHE=str(cache_folder)),
        patch.object(file_cache.FileVersion, "of", lambda _file: version),
        patch.object(file_cache, "_in_memory", {}),
    ):
        return digest_weights([weights_file])


def record(weights_file):
    """Write `FOLDER` into the working directory, and return the digest."""
    return compute(weights_file, Path(FOLDER).absolute())
