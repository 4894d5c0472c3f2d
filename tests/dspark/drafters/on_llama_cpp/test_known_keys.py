"""A key of a drafter's GGUF that llama.cpp would skip is refused."""

import pytest

from dspark.drafters.on_llama_cpp import kind
from dspark.errors import UserError
from dspark.targets.outline import open_outline
from tests.dspark.drafters.on_llama_cpp import tiny


@pytest.mark.parametrize("write_pair", [tiny.eagle3, tiny.dspark, tiny.dflash2, tiny.gemma])
def test_only_an_unknown_key_is_refused(write_pair, tmp_path):
    target, drafter = write_pair(tmp_path)
    sizes = open_outline(str(target)).config
    architecture = kind.read(str(drafter), sizes).graph.architecture
    with pytest.raises(UserError, match=rf"\({architecture}.log_snr_conditioning\).*forked.gguf"):
        kind.read(str(tiny.rewritten(drafter, tmp_path / "forked.gguf", log_snr_conditioning=True)), sizes)


def test_a_key_that_only_llama_cpp_knows_keeps_the_drafter_from_the_packed_engine(tmp_path):
    target, drafter = tiny.dspark(tmp_path)
    capped = tiny.rewritten(drafter, tmp_path / "capped.gguf", attn_logit_softcapping=30.0)
    spec = kind.read(str(capped), open_outline(str(target)).config)
    assert (spec.packed, "attn_logit_softcapping" in spec.packed_obstacle) == (None, True)
