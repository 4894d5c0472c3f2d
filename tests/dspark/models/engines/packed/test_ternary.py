"""All packings of ternary weights give the same model, and no weight changes on the way into its panels."""

import ctypes
import shutil
import subprocess
from copy import replace

import gguf
import numpy as np
import pytest

from dspark.models.config import ModelConfigError
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.packed import weights
from dspark.models.engines.packed.weights import Panels
from dspark.models.engines.tensor_cut import TensorCut
from dspark.models.files import gguf_container
from dspark.models.files.stored_tensor import StoredTensor, as_floats
from dspark.models.segments import Segment
from dspark.native import step_library
from dspark.random_models.gguf_writer import byte_vocabulary, new_gguf
from dspark.targets.source import open_target
from tests.dspark.native.compiler import COMPILER, NATIVE
from tests.support.ternary import PACKINGS, add_ternary, encode, weights_of

pytestmark = pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built")

ON_CPU = ModelEngineOptions(threads=1, n_gpu_layers=0)
SHAPE = (70, 384)
"""Its last panel is padded, and its rows end in the middle of the 256 inputs that the packer takes at once."""


def random_matrix(shape=SHAPE, quant_count=3, weights_per_scale=128, seed=0):
    random = np.random.default_rng(seed)
    scales = random.uniform(0.03, 0.1, (shape[0], shape[1] // weights_per_scale)).astype(np.float16)
    # Four quants have a positive mean, which would dominate the logits and hide a wrong order of the weights.
    scales *= random.choice([-1, 1], scales.shape)
    return random.integers(quant_count, size=shape, dtype=np.uint8), scales


def pack_and_check(quants, scales, packing, instructions="plain"):
    """Assert that numpy and the kernels both find exactly these weights, and return the packed bits per weight."""
    tensor = StoredTensor(PACKINGS[packing], encode(quants, scales, packing), quants.shape)
    expected = weights_of(quants, scales)
    assert np.array_equal(as_floats(tensor), expected)
    panels = Panels({"first": tensor, "second": tensor}, instructions)
    matrices = [panels.matrix("first"), panels.matrix("second", int8_activations=True)]
    for matrix in matrices:
        found = panels.product(matrix, np.eye(quants.shape[1]))
        np.testing.assert_allclose(found.T, expected, atol=1e-6)  # the scales are at least 3e-5 apart
    return 8 * panels.size / (2 * step_library.padded(len(quants)) * quants.shape[1])


def check_every_packing(instructions):
    for packing, quant_count in (("Q2_0", 4), ("PQ2_0", 4), ("PTQ1_0", 3)):
        assert pack_and_check(*random_matrix(quant_count=quant_count), packing, instructions) == 2.125


def check_one_unequal_pair(row):
    quants, scales = random_matrix()
    scales = np.repeat(scales, 2, axis=1)
    scales[row, -1] *= 2
    return pack_and_check(quants, scales, "Q2_0")


@pytest.mark.parametrize("instructions", step_library.usable_instructions())
def test_every_packing_keeps_its_weights_in_the_size_of_pq2_0(instructions):
    check_every_packing(instructions)


@pytest.mark.parametrize("row", [0, 40, 69])
def test_q2_0_keeps_all_scales_if_one_pair_differs_in_any_piece(row, monkeypatch):
    monkeypatch.setattr(weights, "_PIECE_BYTES", 1)
    assert check_one_unequal_pair(row) == 2.25


@pytest.mark.parametrize("inputs", [64, 192])
def test_q2_0_may_have_an_odd_number_of_blocks(inputs):
    assert pack_and_check(*random_matrix((70, inputs), weights_per_scale=inputs), "Q2_0") == 2.25


@pytest.mark.parametrize("packing", ["Q2_0", "PQ2_0", "PTQ1_0"])
def test_a_rank_keeps_the_blocks_of_its_columns(packing):
    whole = StoredTensor(PACKINGS[packing], encode(*random_matrix(), packing), SHAPE)
    part = TensorCut(columns=[range(128, 384)]).of_stored(whole)
    assert part.kind == whole.kind
    assert np.array_equal(as_floats(part), as_floats(whole)[:, 128:])


def write_model(folder, packing, **matrix_options):
    """Write a Llama of one layer, and return it as a source."""
    vocabulary = byte_vocabulary({gguf.TokenType.NORMAL: ["ab"]}, ["a b"], "gpt-2", bos=0, eos=0)
    sizes = {"block_count": 1, "embedding_length": 128, "feed_forward_length": 384, "context_length": 64}
    sizes |= {"attention.head_count": 2, "attention.head_count_kv": 2, "attention.layer_norm_rms_epsilon": 1e-5}
    shapes = dict.fromkeys(["token_embd", "output"], (len(vocabulary.tokens), 128))
    shapes |= {f"blk.0.attn_{name}": (128, 128) for name in ("q", "k", "v", "output")}
    shapes |= {"blk.0.ffn_gate": (384, 128), "blk.0.ffn_up": (384, 128), "blk.0.ffn_down": (128, 384)}
    path = folder / f"{packing}.gguf"
    with new_gguf(path, "llama", sizes, vocabulary) as writer:
        for name in ("output_norm", "blk.0.attn_norm", "blk.0.ffn_norm"):
            writer.add_tensor(f"{name}.weight", np.ones(128, np.float32))
        for seed, (name, shape) in enumerate(shapes.items()):
            add_ternary(writer, f"{name}.weight", *random_matrix(shape, seed=seed, **matrix_options), packing)
    return open_target(str(path))


def logits_of(source, engine="packed", dtype="packed"):
    model = register.choose(source, replace(ON_CPU, engine=engine, dtype=dtype)).load()
    return model.forward(model.new_cache(1, 16), [Segment(0, 0, list(range(246, 257)))]).logits.copy()


@pytest.mark.parametrize("dtype", ["packed", "packed16", "fp32"])
def test_all_packings_give_identical_logits(tmp_path, dtype):
    first, *others = (logits_of(write_model(tmp_path, packing), dtype=dtype) for packing in PACKINGS)
    assert first.std() > 0.1
    assert all(np.array_equal(first, other) for other in others)


@pytest.mark.parametrize("packing", PACKINGS)
def test_the_memory_plan_counts_the_packed_size(tmp_path, packing):
    engine = register.choose(write_model(tmp_path, packing), ON_CPU)
    norm_bytes = 3 * 128 * 4
    planned_over_packed = (engine.weight_bytes() - norm_bytes) / engine.load()._network.panels.size
    assert planned_over_packed == pytest.approx(36 / 34 if packing == "Q2_0" else 1)


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"engine": "torch", "dtype": "fp32"}, "stored in PTQ1_0, which this engine does not run"),
        ({"quantization": "int8"}, r"quantised already \(PTQ1_0\)"),
    ],
)
def test_refusals_name_the_format(tmp_path, options, said):
    with pytest.raises(ModelConfigError, match=said):
        register.choose(write_model(tmp_path, "PTQ1_0"), replace(ON_CPU, **options)).load()


@pytest.mark.system
@pytest.mark.usefixtures("with_llama_cpp")
class TestLlamaCpp:
    @pytest.mark.parametrize("weights_per_scale", [64, 128])
    def test_it_agrees_on_q2_0(self, tmp_path, weights_per_scale):
        source = write_model(tmp_path, "Q2_0", quant_count=4, weights_per_scale=weights_per_scale)
        expected = logits_of(source, engine="llama.cpp")
        assert np.linalg.norm(logits_of(source) - expected) < 0.1 * np.linalg.norm(expected)

    @pytest.mark.parametrize("packing", ["legacy Q2_0", "PQ2_0", "PTQ1_0"])
    def test_it_refuses_the_other_packings_by_name(self, tmp_path, packing):
        name = "PTQ1_0" if packing == "PTQ1_0" else r"PQ2_0 \(Q2_0 with groups of 128\)"
        with pytest.raises(ModelConfigError, match=f"format {name}, which llama.cpp does not read: .* Q2_g64"):
            logits_of(write_model(tmp_path, packing), engine="llama.cpp")


PACKER_MISTAKES = {
    "TQ2_0's order of bits": (
        "(nibbles | nibbles << 6) & 3 * ONE_PER_BYTE",
        "extract_bit_fields(src + 2 + i % blocks_per_scale * 8, block % 4 * 2, 2)",
    ),
    "quant 3 is read as 2": (
        "nibbles << 6) & 3 * ONE_PER_BYTE;",
        "nibbles << 6) & 3 * ONE_PER_BYTE; out->quants[i] &= ~(out->quants[i] >> 1 & ONE_PER_BYTE);",
    ),
    "Q2_0 has groups of 128": ("GGUF_TYPE == GGUF_PQ2_0 ? 4 : 2", "4"),
    "one scale for 256 weights": ("read_u16(src + 26)", "read_u16(src + 26 - block / 4 * 28)"),
    "PTQ1_0's scale comes first": ("read_u16(src + 26)", "read_u16(src)"),
    "the last digit comes first": ("{1, 3, 9, 27, 81}", "{81, 27, 9, 3, 1}"),
    "the last run skips a digit": ("(first + i) / run_bytes", "(first + i) / run_bytes + 1"),
}
"""A text of gguf_blocks.h, and its replacement."""
PACKER_ALONE = """
#include "matmul/pack.c"
const kernel_table *const kernel_tables[] = {&(kernel_table){.panel_columns = 8}};
void dspark_threadpool_run(void (*work)(void *, int, int), void *job, int threads) { work(job, 0, 1); }
"""


class TestPlantedMistakes:
    def test_merging_scales_unchecked(self, monkeypatch):
        monkeypatch.setattr(weights, "_has_equal_scales_in_pairs", lambda _: True)
        with pytest.raises(AssertionError, match="Not equal to tolerance"):
            check_one_unequal_pair(row=40)

    def test_trusting_the_number_of_q2_0(self, tmp_path, monkeypatch):
        monkeypatch.setattr(gguf_container, "_renumber_legacy_q2_0", lambda *_: None)
        with pytest.raises(ModelConfigError, match="fetch it again"):
            logits_of(write_model(tmp_path, "legacy Q2_0"))

    @pytest.mark.slow
    @pytest.mark.skipif(COMPILER is None, reason="needs a C compiler")
    @pytest.mark.parametrize("mistake", [None, *PACKER_MISTAKES])
    def test_in_the_packer(self, mistake, tmp_path, monkeypatch):
        step = shutil.copytree(NATIVE / "step", tmp_path / "step")
        header = step / "matmul" / "gguf_blocks.h"
        if mistake:
            header.write_text(header.read_text().replace(*PACKER_MISTAKES[mistake]))
        (step / "packer.c").write_text(PACKER_ALONE)
        flags = ["-w", "-Dalways_inline=unused", "-fPIC", "-shared"]
        subprocess.run([COMPILER, *flags, "packer.c", "-o", "packer.so"], cwd=step, check=True)
        pack = ctypes.CDLL(str(step / "packer.so")).dspark_step_pack
        pack.argtypes = step_library.library().dspark_step_pack.argtypes
        monkeypatch.setattr(step_library.library(), "dspark_step_pack", pack)
        if mistake:
            with pytest.raises(AssertionError, match="Not equal to tolerance"):
                check_every_packing("plain")
        else:
            check_every_packing("plain")
