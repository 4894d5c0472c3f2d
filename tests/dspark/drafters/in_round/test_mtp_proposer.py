"""An MTP head inside the round drafts from its request's shortlist, and attends to its window alone."""

import pytest
import torch

from dspark.drafters.in_round.loading import load_proposer
from dspark.drafters.in_round.shortlist_head import RENEWAL_TOKENS, ShortlistHead
from dspark.drafters.proposer import Text
from dspark.drafters.small_model.shortlist import RECENT_TOKENS, Shortlists
from dspark.models.engines.on_cuda.target import PagedTarget
from dspark.models.engines.on_cuda.trial import make_random_matrix
from dspark.models.engines.on_torch.kept_formats import MatrixFormat
from dspark.random_models.tiny_pair import write_target_with_mtp_head
from dspark.startup import speculative
from dspark.targets.outline import open_outline
from dspark.targets.source import open_target
from tests.lab.fake_cuda import FakeCuda

ANCHOR_POSITION = 300


def check_shortlists(matrix_format, uses_kernels):
    """The vocabulary has 16 pages of 32 ids, the last of them partial. Every list has the pages 0, 14 and 15."""
    weight = make_random_matrix(500, 64, matrix_format, torch.device("cuda"))
    head = ShortlistHead(weight, Shortlists(500, 32), uses_kernels=uses_kernels)
    head.attach(slots=2)
    hidden = torch.randn(3, 64, generator=torch.Generator().manual_seed(0)).to("cuda", torch.bfloat16)
    whole = (hidden.float() @ weight.decode(torch.float32).float().T).cpu()

    def list_pages(*texts):
        head.stage([Text(slot, tokens, len(tokens) - 1) for slot, tokens in enumerate(texts)])
        logits = head(hidden, torch.arange(3, device="cuda")).float().cpu()
        is_listed = logits > -torch.inf
        torch.testing.assert_close(logits[is_listed], whole[is_listed], atol=0.05, rtol=0.02)
        return [set((row.nonzero()[:, 0] // 32).tolist()) - {0, 14, 15} if row.any() else None for row in is_listed]

    assert list_pages([70, 1], [200, 300]) == [{2}, {6, 9}, None]
    assert list_pages([70, 1, 130], [200, 300, 1]) == [{2, 4}, {6, 9}, None]
    head.add_request(1)
    assert list_pages([70, 1, 130] + [1] * (RECENT_TOKENS + RENEWAL_TOKENS), [400]) == [set(), {12}, None]


def test_each_request_has_its_own_shortlist():
    with FakeCuda():
        check_shortlists(MatrixFormat.FLOATS, uses_kernels=False)


@pytest.mark.gpu
@pytest.mark.system
@pytest.mark.parametrize("matrix_format", [MatrixFormat.FLOATS, MatrixFormat.NVFP4])
def test_the_kernel_gives_the_shortlists_logits(kernel_gpu, matrix_format):
    check_shortlists(matrix_format, uses_kernels=True)


@pytest.mark.system
@pytest.mark.parametrize(("window", "shortlist"), [(64, 32), (None, None)])
def test_the_options_limit_what_a_head_reads_and_drafts(tmp_path, window, shortlist):
    folder = write_target_with_mtp_head(tmp_path / "target", max_position_embeddings=512)
    source = open_target(str(folder))
    config = speculative.SpeculativeConfig(model=f"mtp:{folder}", draft_reach=window)
    spec = speculative.resolve(config, str(folder), source.config).config
    with FakeCuda(), torch.inference_mode():
        target = PagedTarget.load(source, device="cuda", max_positions=400, dtype=torch.float32)
        outline = open_outline(str(folder))
        proposer = load_proposer(spec, outline, target.decoder, favours_repetition=False, shortlist=shortlist)
        cache = target.decoder.new_cache(1, 400, None, proposer.kv_shapes)
        proposer.attach(cache, 64)
        proposer.stage([Text(0, [7], ANCHOR_POSITION)], 1, 1)
        entries = cache.networks[-1][0].zero_()

        def draft_logits(changed_position):
            entries[cache.block_tables[0, changed_position // 64].item(), :, :, changed_position % 64] += 1
            return proposer.propose(1, 1, lambda logits, index, forced_tokens: logits)[0][0].cpu()

        first, outside, inside = (draft_logits(ANCHOR_POSITION - distance) for distance in (100, 64, 63))
    assert torch.equal(first, outside) == bool(window)
    assert not torch.equal(outside, inside)
    assert int(first.isfinite().sum()) == (64 if shortlist else 288)
