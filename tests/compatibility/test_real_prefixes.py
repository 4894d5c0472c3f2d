"""Prefix files that `dspark serve` of a release wrote on the real engines are hits for a server of another version.

They must be for as long as `arithmetic.VERSION` is that of the release.
"""

import json
import shutil
from importlib.metadata import version
from pathlib import Path

import pytest

from tests.compatibility import record_wire
from tests.compatibility.real_prefixes import ARCHIVE, HIT, complete

pytestmark = pytest.mark.system

RELEASES = [Path(__file__).parent / commit for commit in record_wire.RELEASES[4:]]
"""The earlier releases stored no prefixes."""


@pytest.mark.parametrize("engine", [pytest.param("packed", marks=pytest.mark.on_packed), "llama.cpp"])
@pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.name)
def test_an_upgrade_keeps_the_stored_prefixes(request, tmp_path, release, engine):
    if engine == "llama.cpp":
        request.getfixturevalue("with_llama_cpp")
        if version("llama-cpp-python") != "0.3.38":
            pytest.skip("another llama.cpp may compute other bits")
    shutil.unpack_archive(release / ARCHIVE, tmp_path)
    folder = tmp_path / engine
    folder.chmod(0o700)
    hit, logprobs = complete(release, engine, folder, tmp_path, "import dspark; dspark.__version__ = '99.0.0'")
    assert hit == HIT
    assert logprobs == pytest.approx(json.loads((folder / "logprobs.json").read_text()), abs=0.02)
