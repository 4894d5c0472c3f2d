"""A server that takes new weights from a trainer, for the recorder and for the test that compares its answers."""

import shutil
import tempfile
from contextlib import contextmanager
from pathlib import Path

from tests.compatibility.record_wire import ROOT, started

ROUTES = [
    *(f"POST /{path}" for path in ("collective_rpc", "abort_requests", "reset_prefix_cache", "pause")),
    "GET /is_paused",
    "POST /resume",
]
KEY = "the-key-of-the-recorded-trainer"
HEADERS = {"authorization": f"Bearer {KEY}"}


@contextmanager
def running(target):
    """Serve `target`, of which the trainer may load a copy named `step-1`, and yield the URL."""
    with tempfile.TemporaryDirectory() as temporary:
        weights_folder = Path(temporary, "checkpoints")
        shutil.copytree(target, weights_folder / "step-1")
        key_file = Path(temporary, "trainer.key")
        key_file.touch(0o600)
        key_file.write_text(KEY)
        machine = ("--port", "0", "--threads", "1", "--num-speculative-tokens", "0")
        training = ("--weights-dir", weights_folder, "--weights-key-file", key_file)
        with started(ROOT, "serve", target, *machine, *training) as url:
            yield url
