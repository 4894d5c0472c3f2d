"""A seeded state machine that pulls, updates, interrupts, serves and removes models while their publisher edits them.

After each step, every model that the user has must resolve offline to the bytes that it had when it was last pulled or
updated, with its image encoder. The name of any other model must not resolve at all.
"""

import json
import random
import re
from contextlib import suppress
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

from dspark.app.storage import inventory, pulling, removal
from dspark.errors import UserError
from dspark.hub import file_streams, hub, hub_api
from dspark.images import mmproj
from dspark.models.files.weight_files import SINGLE
from dspark.targets.source import open_target
from tests.dspark.models.gguf_files import write_gguf
from tests.support.tiny_vision import write_mmproj

ENCODER = "tuned/mmproj-F16.gguf"
MODELS = {
    "org/A": ["config.json", SINGLE],
    "org/A:Q4_K_M": ["m-Q4_K_M.gguf"],
    "org/A:UD-Q4_K_M": ["m-UD-Q4_K_M.gguf"],
    "org/A:base/m-Q8_0": ["base/m-Q8_0.gguf"],
    "org/A:tuned/m-Q8_0": ["tuned/m-Q8_0.gguf", ENCODER],
    "org/B:Q4_K_M": ["m-Q4_K_M.gguf"],
}
"""The files that each name stands for. Both repositories have the same ones."""
FILES = sorted({file for files in MODELS.values() for file in files})
UNSERVABLE = b"Novel"


@cache
def read_template(write):
    with TemporaryDirectory() as folder:
        write(Path(folder, "file.gguf"))
        return Path(folder, "file.gguf").read_bytes()


def resolve_offline(name):
    """Return the contents of the files that a server would load for a name, or None if it finds no model."""
    with patch.object(hub_api, "get", side_effect=ConnectionError), suppress(UserError):
        located = hub.locate(name)
        if located.path.is_dir():
            return [(located.path / file).read_bytes() for file in MODELS[name]]
        encoder = mmproj.find_in_repository(located)
        return [file.path.read_bytes() for file in (located, encoder) if file]
    return None


class CacheMachine:
    def __init__(self, server, seed):
        self.server = server
        self.random = random.Random(seed)
        self.templates = {file: read_template(write_mmproj if file == ENCODER else write_gguf) for file in FILES}
        self.templates |= server.files
        self.newest = self.templates
        self.commits = {}
        self.expected = {}
        self.history = []
        self.commit({file: self.make_version(file) for file in FILES})
        server.answer = self.select_commit

    def run(self, step_count):
        weights = {self.pull: 4, self.update: 5, self.interrupt: 3, self.serve: 2, self.remove: 2, self.publish: 3}
        weights |= {self.publish_unservable: 1, self.deduplicate: 2}
        for step in self.random.choices(list(weights), list(weights.values()), k=step_count):
            name = self.random.choice(list(MODELS))
            self.history.append(f"{step.__name__} {name}")
            step(name)
            wrong = [name for name in MODELS if resolve_offline(name) != self.expected.get(name)]
            assert not wrong, f"wrong bytes for {wrong} after step {len(self.history)}: {', '.join(self.history)}"

    # The publisher.

    def make_version(self, file):
        template = self.templates[file]
        if file == "config.json":
            return json.dumps(json.loads(template) | {"edition": len(self.commits)}).encode()
        return template[:-4] + self.random.randbytes(3) + template[-1:]

    def commit(self, changes):
        self.newest = dict(sorted((self.newest | changes).items()))
        self.commits[f"{len(self.commits):040x}"] = self.newest

    def select_commit(self, request):
        named = re.search(r"/([0-9a-f]{40})", request.path)
        self.server.commit = named[1] if named else max(self.commits)
        self.server.files = self.commits[self.server.commit]

    def publish(self, name):
        self.commit({file: self.make_version(file) for file in FILES if self.random.random() < 0.5})

    def publish_unservable(self, name):
        """Publish a version that dspark refuses, and try to update to it."""
        file = MODELS[name][0]
        self.commit({file: json.dumps({"architectures": [UNSERVABLE.decode()]}).encode()})
        self.update(name)

    # The user.

    def pull(self, name):
        self.obtain(name, lambda: pulling.pull(name, updates=False, checks=True, with_drafter=False, with_mmproj=True))

    def update(self, name):
        def run_update():
            pulling.pull(name, updates=True, checks=True, with_drafter=False, with_mmproj=True)

        self.obtain(name, run_update, wants_newest=True)

    def serve(self, name):
        """Find and open a model's files in the order in which a server does, without loading an engine."""

        def start():
            if encoder := mmproj.find_in_repository(hub.locate(name)):
                encoder.download()
            open_target(name).identity()

        self.obtain(name, start)

    def obtain(self, name, command, *, wants_newest=False):
        is_kept = name in self.expected and not wants_newest
        contents = self.expected[name] if is_kept else [self.newest[file] for file in MODELS[name]]
        if UNSERVABLE in contents[0]:
            with suppress(UserError):
                command()
        else:
            command()
            self.expected[name] = contents

    def interrupt(self, name):
        """Press Ctrl-C in the middle of one of the files of a pull or an update."""
        interrupted_file = self.random.choice(MODELS[name])
        usual_stream = file_streams.stream

        def stream(url, *arguments, **options):
            for offset, chunk in list(usual_stream(url, *arguments, **options)):
                if url.endswith(interrupted_file):
                    yield offset, chunk[:100]
                    raise KeyboardInterrupt
                yield offset, chunk

        with patch.object(file_streams, "stream", stream), suppress(KeyboardInterrupt):
            self.update(name)

    def remove(self, name):
        """Remove a model by the name that `dspark ls` gives it. A name without a tag stands for the repository."""
        if name not in self.expected:
            return
        stored = inventory.list_items()
        path = hub.locate(name).path
        listed_name = next(item.name for item in stored if item.path == path) if ":" in name else name
        _, failures = removal.plan([listed_name], stored).execute()
        assert not failures
        for other in list(self.expected):
            if name in (other, other.partition(":")[0]):
                del self.expected[other]

    def deduplicate(self, name):
        """Replace one repository's blobs by links to the other's, as tools that save disk space do."""
        for blob in hub_api.folder_of("org/B").glob("blobs/*"):
            twin = hub_api.folder_of("org/A") / "blobs" / blob.name
            if twin.is_file() and not blob.suffix:
                blob.unlink()
                blob.symlink_to(twin)
