"""The row of `dspark bench device` for DeepSeek-V4.1's drafter, which is counted with its Triton kernels."""

import importlib.util
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

from dspark.app.doctor.drafted_rounds import GREEDY, DraftedRounds
from dspark.drafters.deepseek_v4 import kind
from dspark.drafters.kind import LoadSettings
from dspark.random_models import random_v4
from dspark.targets.outline import open_outline
from dspark_workers.device_chain import DeviceSampler
from tests.benchmarks.device import DEPTH, Figure
from tests.lab import fake_triton
from tests.lab.fake_cuda import FakeCuda
from tests.support import full_size_v4

NARROW_V41 = full_size_v4.v41(
    **dict.fromkeys(("hidden_size", "moe_intermediate_size", "q_lora_rank", "o_lora_rank", "dspark_markov_rank"), 32),
    **{"vocab_size": 64, "dspark_noise_token_id": 63, "head_dim": 32, "qk_rope_head_dim": 16},
    dspark_n_routed_experts=3,
)
"""A narrow model with V4.1's stages, heads, groups and steps.

With the Triton kernels, no launch depends on a width or on the number of experts.
"""


def figures(folder: Path) -> Iterator[Figure]:
    """Yield the drafter's launch count, if Triton is installed. A checkpoint is written into `folder`."""
    if importlib.util.find_spec("triton"):
        random_v4.write(folder / "v41", NARROW_V41, lambda line: None)
        command = [sys.executable, "-P", "-m", __name__, str(folder / "v41")]
        launches = int(subprocess.check_output(command, env=os.environ | fake_triton.ENVIRONMENT))
        yield Figure("worker, DeepSeek-V4.1, without graphs: launches for one greedy request", launches, 1876, 1200)


def _launches(checkpoint: str) -> int:
    """Count the kernel launches of a round that adds three tokens of context."""
    outline = open_outline(checkpoint)
    loading = LoadSettings("cuda", "bf16", 1, 256)
    # No graphs: capturing and checking them would take the interpreter ten more rounds.
    with FakeCuda() as gpu, mock.patch.object(DeviceSampler, "_capture", return_value=None):
        drafter = kind.load(Path(checkpoint), outline, loading)
        rounds = DraftedRounds(drafter, kind.read(checkpoint, outline.config), loading)
        rounds.open(0, 20)
        assert isinstance(rounds.sampler, DeviceSampler)
        with rounds.sampler.graphs.mode("eager"):
            for _ in range(2):  # the first allocates
                gpu.reset()
                rounds.commit(0, 3)
                (draft,) = rounds.draft([(0, DEPTH, GREEDY)])
        if draft.error is not None:
            raise draft.error
        return gpu.counts.launches


if __name__ == "__main__":
    fake_triton.patch_bf16_dot()
    print(_launches(sys.argv[1]))
