"""An MTP head that llama.cpp cannot run is computed by dspark's own code, or left out, and never ends the server."""

from pathlib import Path
from unittest.mock import patch

import pytest

from dspark.drafters.mtp import kind as mtp
from dspark.drafters.on_llama_cpp import graph, kind
from dspark.models.engines.engine import ModelEngineOptions
from dspark.random_models import tiny_hybrid
from tests.dspark.drafters.mtp import qwen4_head
from tests.dspark.drafters.on_llama_cpp.served import letters, served, started, worker_of
from tests.dspark.models.hybrid_files import write_gguf
from tests.support.indexer_models import METADATA, write_indexer_model

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("with_llama_cpp")]


@pytest.fixture(scope="module")
def flash_next(tmp_path_factory, with_llama_cpp):
    """Return a model whose head has the ratio 0, like the published ones of Qwen3.8-Flash-Next."""
    with patch.dict(METADATA["qwen4exp"], {"attention.compress_ratios": [0, 4, 0]}):
        return qwen4_head.write_gguf(tmp_path_factory.mktemp("flash-next"))


def test_a_head_without_a_compress_ratio_drafts_in_a_worker(flash_next, capsys):
    assert isinstance(started(flash_next).pair.drafter.config, mtp.MtpSpec)
    assert "compress_ratios is 0 for the MTP head's layer" in capsys.readouterr().out
    with served(flash_next, worker=worker_of(flash_next, Path("mtp"))) as server:
        assert server.answers(letters(1, 9))[0].last.stats.verified


def test_an_abort_that_no_check_foresees_costs_only_the_chosen_head(flash_next, monkeypatch, capsys):
    monkeypatch.setattr(graph, "_check_compress_ratios", lambda *_: None)
    assert started(flash_next).pair.speculative.is_prompt_lookup
    assert "cannot draft" in capsys.readouterr().out


@pytest.mark.parametrize(
    "name", ["step", *(pytest.param(name, marks=pytest.mark.slow) for name in ("glm", "qwen4exp", "glm5-next"))]
)
def test_a_sound_head_passes_its_trial(name, files, tmp_path):
    target = write_indexer_model(tmp_path, name) if name in METADATA else files(name)[0]
    assert started(target).pair.in_process


def test_a_worker_does_not_give_llama_cpp_a_head_that_it_refuses(tmp_path):
    """This file has no vocabulary, which only llama.cpp asks for."""
    file = write_gguf(tiny_hybrid.write(tmp_path / "model"), tmp_path / "model.gguf", metadata={"vocab_size": 288})
    assert not kind.should_run_mtp(mtp.head_location(str(file)), ModelEngineOptions(engine="llama.cpp"))
