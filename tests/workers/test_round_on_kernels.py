"""A worker's round on the kernels draws from about the distributions of the CPU's, and as the verifier repeats it."""

import numpy as np
import pytest

from dspark.app.doctor.drafted_rounds import SPARSE, DraftedRounds
from dspark.drafters.kind import LoadSettings
from dspark.drafters.register import kind_of
from dspark.models.engines.on_cuda import trial
from dspark.random_models.tiny_pair import write_drafter, write_target
from dspark.sampling.dyadic import draw
from dspark.sampling.row import MASS
from dspark.targets.outline import open_outline
from dspark_workers.device_chain import DeviceSampler
from tests.support.kernel_gpu import IS_INTERPRETED

pytestmark = [pytest.mark.system, pytest.mark.gpu]


@pytest.mark.expensive_except("dspark")
@pytest.mark.parametrize("kind", ["dspark", "draft_model"])
def test_a_worker_drafts_on_the_kernels(kernel_gpu, kind, tmp_path, monkeypatch, caplog):
    if IS_INTERPRETED:  # both have their own tests, and are slow to interpret
        monkeypatch.setattr(trial, "find_kernel_fault", lambda *given: None)
        monkeypatch.setattr(DeviceSampler, "_capture", lambda _: None)
    target = write_target(tmp_path / "target", scale=0.04)
    where = write_drafter(tmp_path / "drafter", target) if kind == "dspark" else target
    outline, drafter_kind = open_outline(str(target)), kind_of(str(where))
    first_rows = []
    for device, dtype in ("cpu", "fp32"), ("cuda", "bf16"):
        loading = LoadSettings(device, dtype, 2, 64, stop_below=0.0)
        spec = drafter_kind.read(str(where), outline.config)
        rounds = DraftedRounds(drafter_kind.load(where, outline, loading), spec, loading, tokens=(4, 6))
        for slot in range(2):
            rounds.open(slot, 5 + 9 * slot)
            rounds.commit(slot, 1)
        drafts = rounds.draft([(slot, 3, SPARSE) for slot in range(2)])
        for draft in drafts:
            words = map(draft.random_word, range(3))
            assert draft.proposal.tokens == [draw(*pair) for pair in zip(draft.proposal.rows, words, strict=True)]
        first_rows.append([np.bincount(d.proposal.rows[0].ids, d.proposal.rows[0].counts, 288) for d in drafts])
    assert (rounds.drafter.uses_kernels, rounds.sampler.eager_reason) == (True, None)
    assert "plain torch" not in caplog.text
    assert np.abs(np.subtract(*first_rows)).sum(1).max() < 0.2 * MASS
