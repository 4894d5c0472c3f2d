"""Prefix files that `dspark serve` of a release wrote on the real engines are hits for a server of another version.

They must be for as long as the versions in `arithmetic` that bind them are those of the release. Otherwise they must be
misses.
"""

import json
import shutil
from importlib.metadata import version
from pathlib import Path

import pytest

from dspark.native.step_library import LIMIT_VARIABLE, usable_instructions
from tests.compatibility import record_wire
from tests.compatibility.real_prefixes import ARCHIVE, HIT, complete

pytestmark = pytest.mark.system

RELEASES = [Path(__file__).parent / commit for commit in record_wire.RELEASES[4:]]
"""The earlier releases stored no prefixes."""
BEFORE_ONE_ARITHMETIC = record_wire.RELEASES[: record_wire.RELEASES.index("c302d9f0") + 1]
"""Their packed engine wrote its files in plain C and for a recurrent model, whose bits have both changed."""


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
    assert hit == (0 if engine == "packed" and release.name in BEFORE_ONE_ARITHMETIC else HIT)
    assert logprobs == pytest.approx(json.loads((folder / "logprobs.json").read_text()), abs=0.02)


@pytest.mark.on_packed
@pytest.mark.parametrize(("writer", "wanted_hit"), [("avx2", HIT), ("avx512", 0)])
@pytest.mark.parametrize("reader", ["plain", "the best set"])
def test_of_the_files_of_0_8_0_those_from_avx2_hit_on_every_set(tmp_path, monkeypatch, writer, wanted_hit, reader):
    """`complete` wrote the archive with these options, in 0.8.0 with `usable_instructions` limited to each writer."""
    release = Path(__file__).parent / "c302d9f0"
    shutil.unpack_archive(release / "prefixes-by-set.zip", tmp_path)
    (tmp_path / writer).chmod(0o700)
    monkeypatch.setenv(LIMIT_VARIABLE, "plain" if reader == "plain" else usable_instructions()[-1])
    model = [release / "target", "--quantization", "int8", "--num-speculative-tokens", "0"]
    hit, logprobs = complete(release, "packed", tmp_path / writer, tmp_path, model=model)
    assert hit == wanted_hit
    # 0.8.0 took the logprobs' exponentials in fp32.
    assert logprobs == pytest.approx(json.loads((tmp_path / "avx2" / "logprobs.json").read_text()), abs=2e-6)
