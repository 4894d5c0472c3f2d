"""Builds the CPU image from its Containerfile, and serves a chat and an embedding in it as its ordinary user.

The test needs root, buildah, debootstrap and micromamba, but no container engine and no registry of images. With chroot
isolation it touches no cgroup, so it cannot test limits or published ports. The build differs from a user's in that:

- The base is a new Debian 12 with conda-forge's Python. DEBIAN_MIRROR names another mirror than debootstrap's default.
- llama.cpp's index of wheels is empty, so the build takes its fallback, and compiles llama.cpp.
- A stub replaces `build-ucx.sh`, which downloads from GitHub.
- A CPU wheel of torch in a folder of PIP_FIND_LINKS is used if there is one. Otherwise, TORCH_INDEX may name a mirror.
"""

import json
import os
import shutil
import subprocess
from pathlib import Path

import numpy as np
import pytest

from tests.e2e.embeddings import models
from tests.support.first_answer import QUESTION
from tests.support.installations import NETWORK_VARIABLES, clean, make_debian, make_repository

HAS_TOOLS = os.geteuid() == 0 and shutil.which("buildah") and shutil.which("debootstrap")
pytestmark = [
    pytest.mark.install,
    pytest.mark.skipif(not HAS_TOOLS, reason="needs root, buildah and debootstrap"),
    pytest.mark.timeout(4 * 3600),
]

SHARED_FOLDER = "/mnt"
"""Where the build and the container see the test's files."""
SERVE_ONE_REQUEST = """
    dspark serve --host 0.0.0.0 --target "$1" >&2 &
    until curl --silent --fail --noproxy '*' --output /dev/null http://127.0.0.1:8000/health; do
        kill -0 $!
        sleep 1
    done
    curl --silent --noproxy '*' --oauth2-bearer "$(cat /models/api-key)" --json "$3" "http://127.0.0.1:8000$2"
    kill $!
    wait $!
"""


class Buildah:
    """Runs buildah with a store of its own in `folder`, and mounts `shared` into builds and containers."""

    def __init__(self, folder):
        self.shared = folder / "shared"
        self.shared.mkdir(0o755)
        self._program = ["buildah", "--root", folder / "store", "--runroot", folder / "run"]
        self._isolation = ["--isolation", "chroot", "--volume", f"{self.shared}:{SHARED_FOLDER}:ro"]

    def call(self, *words, prefix=()):
        """Return the command's standard output. Its errors go to the test's log."""
        return subprocess.check_output([*prefix, *self._program, *words], env=clean(), text=True).strip()

    def build(self, context, arguments):
        """Build the image `dspark`, with its output in the test's log."""
        options = [f"--build-arg={name}={value}" for name, value in arguments.items()]
        options += ["--pull-never", "--file", "deploy/containers/Containerfile", "--tag", "dspark"]
        subprocess.run([*self._program, "bud", *self._isolation, *options, "."], cwd=context, env=clean(), check=True)

    def run(self, container, *command):
        """Run a command as the image's user, in a network that has only loopback."""
        offline = ["unshare", "--net", "sh", "-ec", 'ip link set lo up; exec "$@"', "sh"]
        return self.call("run", *self._isolation, container, "--", *command, prefix=offline)


def make_base_image(buildah, root):
    """Make the image `base`, which reaches the package registries as this machine does."""
    make_debian(root)
    variables = {name: value for name, value in os.environ.items() if NETWORK_VARIABLES.fullmatch(name)}
    variables["PATH"] = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
    container = buildah.call("from", "scratch")
    buildah.call("add", container, root, "/")
    buildah.call("config", *(f"--env={name}={value}" for name, value in variables.items()), container)
    buildah.call("commit", "--rm", container, "base")


def choose_indexes(shared):
    """Return the build arguments that say where torch and llama.cpp come from."""
    arguments = {"DSPARK_LLAMA_INDEX": f"file://{SHARED_FOLDER}/no-wheels"}
    folders = map(Path, os.environ.get("PIP_FIND_LINKS", "").split())
    if wheel := next((file for folder in folders for file in folder.glob("torch-*+cpu-cp314-*.whl")), None):
        (shared / "torch").mkdir()
        shutil.copyfile(wheel, shared / "torch" / wheel.name)
        (shared / "torch/index.html").write_text(f'<!DOCTYPE html><a href="{wheel.name}">{wheel.name}</a>')
        arguments["TORCH_INDEX"] = f"file://{SHARED_FOLDER}"
    elif mirror := os.environ.get("TORCH_INDEX"):
        arguments["TORCH_INDEX"] = mirror
    return arguments


@pytest.fixture(scope="module")
def buildah(tmp_path_factory):
    folder = tmp_path_factory.mktemp("buildah")
    buildah = Buildah(folder)
    yield buildah
    buildah.call("rm", "--all")
    buildah.call("rmi", "--all", "--force")


@pytest.fixture(scope="module")
def container(buildah, tmp_path_factory):
    folder = tmp_path_factory.mktemp("image")
    make_base_image(buildah, folder / "debian")
    context = make_repository(folder / "context")
    (context / "deploy/containers/build-ucx.sh").write_text('#!/bin/sh\nmkdir -p "$1/usr/local/lib"\n')
    buildah.build(context, {"BASE": "localhost/base", **choose_indexes(buildah.shared)})
    shutil.rmtree(folder)
    return buildah.call("from", "--pull-never", "localhost/dspark")


def ask(buildah, container, model, route, **body):
    """Serve `model` for one request, and return the answer. The server must then end with status 0 at SIGTERM."""
    return json.loads(buildah.run(container, "sh", "-ec", SERVE_ONE_REQUEST, "sh", model, route, json.dumps(body)))


def test_the_image_chats(buildah, container):
    messages = [{"role": "user", "content": QUESTION}]
    answer = ask(
        buildah, container, "embedded", "/v1/chat/completions", messages=messages, temperature=0, max_tokens=24
    )
    assert "Paris" in answer["choices"][0]["message"]["content"]


def test_the_images_llama_cpp_computes_an_embedding(buildah, container):
    models.write_bert(buildah.shared / "bert.gguf").chmod(0o644)
    answer = ask(buildah, container, f"{SHARED_FOLDER}/bert.gguf", "/v1/embeddings", input="cafe")
    np.testing.assert_allclose(
        answer["data"][0]["embedding"], models.compute_bert(models.token_ids(" cafe")), atol=5e-3
    )


def test_the_ordinary_user_can_download_models_and_install_add_ons(buildah, container):
    script = "id -u; cd /opt/dspark/dspark-addons; mkdir /models/huggingface new; : >> .lock"
    assert buildah.run(container, "sh", "-ec", script) == "1000"
