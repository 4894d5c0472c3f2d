"""A key of a drafter's GGUF that llama.cpp would skip gets a warning."""

import pytest

from dspark.drafters.on_llama_cpp import kind
from dspark.targets.outline import open_outline
from tests.dspark.drafters.on_llama_cpp import tiny


@pytest.mark.parametrize("write_pair", [tiny.eagle3, tiny.dspark, tiny.dflash2, tiny.gemma])
def test_only_an_unknown_key_gets_a_warning(write_pair, tmp_path, caplog):
    target, drafter = write_pair(tmp_path)
    sizes = open_outline(str(target)).config
    architecture = kind.read(str(drafter), sizes).graph.architecture
    assert caplog.messages == []
    kind.read(str(tiny.rewritten(drafter, tmp_path / "forked.gguf", log_snr_conditioning=True)), sizes)
    assert f"forked.gguf has fields that dspark does not know: {architecture}.log_snr_conditioning. " in caplog.text
