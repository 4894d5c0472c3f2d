"""Runs servers of a tiny embedding model and cross-encoder, for the recorder and the tests that compare answers."""

import os
import shutil
import tempfile
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from tests.compatibility.record_wire import ROOT, started
from tests.e2e.embeddings.models import write_bert
from tests.e2e.embeddings.test_packed import write_checkpoint

STATE_FOLDER = "embedding-server"
"""The folder of a recording that has the server's own folder, as it is while the server runs."""


@contextmanager
def running(copy_state_to=None):
    """Yield the server's URL. Its model is written anew each time, so no weights are stored."""
    with tempfile.TemporaryDirectory() as home, patch.dict(os.environ, XDG_STATE_HOME=home):
        os.environ.pop("DSPARK_LLAMA_CPP", None)  # importing tests/conftest.py switches llama.cpp off
        with started(ROOT, "serve", write_bert(Path(home, "embedder.gguf")), "--port", "0", "--threads", "1") as url:
            yield url
            if copy_state_to:
                (folder,) = Path(home).glob("dspark/_servers/*/")
                shutil.copytree(folder, copy_state_to)


@contextmanager
def running_cross_encoder():
    """Yield the URL of a reranker's server. Its model is written anew each time too."""
    with tempfile.TemporaryDirectory() as folder:
        write_checkpoint(Path(folder), "BertForSequenceClassification", num_labels=1)
        with started(ROOT, "serve", folder, "--port", "0", "--threads", "1") as url:
            yield url
