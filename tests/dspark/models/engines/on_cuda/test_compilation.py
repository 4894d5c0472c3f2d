"""The kernels compile for every supported kind of GPU, and fit its shared memory."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.system


@pytest.mark.expensive_except("121")
@pytest.mark.parametrize("arguments", ["121", *(f"{each} --thorough" for each in (80, 89, 90, 120, 121))])
def test_every_kernel_compiles_and_fits(arguments, request):
    command = [sys.executable, "-m", "tests.dspark.models.engines.on_cuda.compile_kernels", *arguments.split()]
    run = subprocess.run(command, cwd=request.config.rootpath, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
    compiled = {line.split()[0] for line in run.stdout.splitlines()}
    assert compiled == {
        *("_multiply", "_rms_norm", "_rotate_and_store", "_attend", "_merge_parts", "_add_bonus"),
        *("_route", "_multiply_experts", "_sum_experts", "_convolve", "_keep_inputs", "_run_delta_rule", "_gate_heads"),
        *("_norm_streams", "_activate_mixer", "_mix_streams", "_inject_output", "_gate_ngrams", "_gather_ngram_rows"),
        *("_store_index_keys", "_score_blocks", "_select_blocks", "_attend_to_blocks", "_merge_block_parts"),
    }
