"""SmolLM2-135M as compressed-tensors and NVIDIA's ModelOpt quantise it. Each case is skipped without its library.

Quantising takes most of the time. To keep the checkpoints between runs, name a folder in TESTS_QUANTIZED_MODELS.
"""

import os
from pathlib import Path

import numpy as np
import pytest
from gguf import GGMLQuantizationType as Kind

from dspark.models.files.stored_tensor import as_floats
from dspark.targets.source import open_target
from tests.dspark.drafters.mtp.heads import Named
from tests.dspark.models import makers_libraries
from tests.e2e.roles import await_workers, verifier

pytestmark = pytest.mark.slow

ORIGINAL = "HuggingFaceTB/SmolLM2-135M-Instruct"
MATRICES_IN_LAYERS = 30 * 7
NVFP4_TOLERANCE = 2**-22
"""NVFP4's weight is a product of three numbers. Another order of the multiplications rounds differently in fp32."""


@pytest.fixture(scope="module", params=makers_libraries.LAYOUTS)
def layout(request):
    pytest.importorskip(makers_libraries.library_of(request.param))
    return request.param


@pytest.fixture(scope="module")
def checkpoint(layout, tmp_path_factory):
    folder = Path(os.environ.get("TESTS_QUANTIZED_MODELS") or tmp_path_factory.mktemp("quantized"))
    directory = folder / f"{ORIGINAL.partition('/')[2]}-{layout}"
    if not directory.is_dir():
        makers_libraries.write(open_target(ORIGINAL).path, layout, directory)
    return directory


def test_the_weights_are_those_that_the_library_unpacks(layout, checkpoint):
    stored = dict(open_target(str(checkpoint)).stored())
    compared = 0
    for name, wanted in makers_libraries.unpack(layout, checkpoint):
        tolerance = NVFP4_TOLERANCE if stored[name].kind == Kind.NVFP4 else 0
        assert (np.abs(as_floats(stored[name]) - wanted) <= tolerance * np.abs(wanted)).all(), name
        compared += 1
    assert compared == (MATRICES_IN_LAYERS + 1 if layout == "modelopt-mixed" else MATRICES_IN_LAYERS)


def test_serve_answers_sensibly_and_accepts_drafts(checkpoint):
    body = {"messages": [{"role": "user", "content": "What is the capital of France?"}], "temperature": 0}
    with verifier("serve", Named(checkpoint), "--fixed-depth") as client:
        await_workers(client, 1)
        alone, drafted = (
            client.post("/v1/chat/completions", json=body | {"max_tokens": 24, "dspark_speculate": is_on}).json()
            for is_on in (False, True)
        )
    answer = drafted["choices"][0]["message"]["content"]
    print(f"{checkpoint.name}: {answer!r}, {drafted['speculation']}")
    assert "Paris" in answer
    assert answer == alone["choices"][0]["message"]["content"]
    assert drafted["speculation"]["accepted"] > 0
