"""Drafting for a tiny imitation of NVIDIA's Qwen3.6-35B-A3B-NVFP4, whose experts and LM head are in NVFP4."""

import shutil
from typing import NamedTuple

import numpy as np
import pytest
import torch
from gguf import GGMLQuantizationType as Kind

from dspark.drafters.blocks.stored_drafter import target_embedding, target_head
from dspark.drafters.mtp.stored import head_of, required_tensors_of, with_shared_matrices
from dspark.drafters.on_llama_cpp import standalone
from dspark.hub import hub_api
from dspark.models.config import ModelConfigError
from dspark.models.files.stored_tensor import StoredTensor, as_floats
from dspark.random_models.tiny_pair import write_drafter
from dspark.targets.outline import open_outline
from dspark.targets.source import open_target
from tests.dspark.drafters.mtp.heads import Named, of_worker, parts_of
from tests.dspark.hub.local_hub import COMMIT, hub  # noqa: F401
from tests.dspark.models.comparisons import assert_same_values
from tests.dspark.models.quantized_checkpoints import (
    AS_NVIDIAS_QWEN,
    COMPRESSED_TENSORS,
    MODELOPT,
    QWEN,
    change_tensors,
    quantize,
    write_moe_qwen,
)
from tests.e2e.roles import await_workers, drafted, verifier, worker
from tests.support.rig import build_rig, plain_settings

PROMPT = [(37 * n * n + 11) % 256 for n in range(40)]


class Pair(NamedTuple):
    target: object
    drafter: object


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    return write_moe_qwen(tmp_path_factory.mktemp("original"))


@pytest.fixture(scope="module")
def target(original, tmp_path_factory):
    return quantize(original, tmp_path_factory.mktemp("target") / "target")[0]


def tensors_of_head(outline):
    return with_shared_matrices(head_of(outline), outline)


@pytest.mark.parametrize("library", [MODELOPT, COMPRESSED_TENSORS])
@pytest.mark.parametrize("kind", ["nvfp4", "fp8", "fp8-rows", "fp8-blocks"])
def test_a_worker_and_an_outline_have_the_quantised_embedding_lm_head_and_mtp_head(original, tmp_path, library, kind):
    coded, twin = quantize(original, tmp_path / "coded", {"lm_head|embed_tokens|_proj|mtp.fc": kind}, library)
    wanted = tensors_of_head(open_outline(str(twin)))
    open_outline(str(coded)).write(tmp_path / "outline")
    for directory in (coded, tmp_path / "outline"):
        outline, *_ = of_worker(directory)
        assert_same_values(tensors_of_head(outline), wanted)
        borrowed = {"lm_head.weight": target_head(outline), "model.embed_tokens.weight": target_embedding(outline)}
        assert_same_values(borrowed, {name: wanted[name] for name in borrowed})
        assert outline.identity() == open_target(str(coded)).identity()


@pytest.mark.parametrize("kind", ["nvfp4", "fp8"])
@pytest.mark.parametrize(("name", "read"), [("output.weight", target_head), ("token_embd.weight", target_embedding)])
def test_a_drafter_on_llama_cpp_borrows_matrices_with_their_scales(original, tmp_path, kind, name, read):
    coded, twin = quantize(original, tmp_path / "coded", {"lm_head|embed_tokens": kind})
    ggml_type, shape, data = standalone._read_from_target(name, open_outline(str(coded)))[name]
    assert ggml_type == Kind.F16
    borrowed = as_floats(StoredTensor(ggml_type, data.view(np.uint8), shape))
    assert np.allclose(borrowed, as_floats(read(open_outline(str(twin)))), rtol=1e-3, atol=1e-6)


@pytest.mark.parametrize(
    ("formats", "library"),
    [
        (AS_NVIDIAS_QWEN, MODELOPT),
        ({"lm_head|embed_tokens|_proj": "fp8"}, MODELOPT),
        ({"lm_head|embed_tokens|_proj": "fp8-blocks"}, QWEN),
    ],
    ids=["mixed", "fp8", "fp8-blocks"],
)
def test_the_mtp_heads_drafts_are_accepted(original, tmp_path, formats, library):
    parts = parts_of(quantize(original, tmp_path / "coded", formats, library)[0], shortlist=128)
    rig = build_rig(parts, settings=plain_settings(slots=2, max_context=256, max_num_batched_tokens=32))
    assert rig.answer(PROMPT).ids == rig.answer(PROMPT, speculate=False).ids
    assert rig.total("spec_decode_num_accepted_tokens_total") > 5


@pytest.mark.parametrize(
    "changes",
    [
        {"lm_head.weight": lambda codes: codes.view(torch.int8)},
        {"lm_head.pre_quant_scale": torch.ones(3)},
        {"lm_head.weight": torch.ones(288, 8, dtype=torch.int32)}
        | dict.fromkeys(["lm_head.weight_scale", "lm_head.weight_scale_2"]),
    ],
)
def test_an_lm_head_in_an_unknown_format_comes_from_the_original(original, target, tmp_path, changes):
    outline = open_outline(str(change_tensors(shutil.copytree(target, tmp_path / "changed"), changes)))
    with pytest.raises(ModelConfigError, match=r"needs lm_head\.weight.*--drafter mtp:ORG/NAME"):
        tensors_of_head(outline)
    found = with_shared_matrices(head_of(open_outline(str(original))), outline)["lm_head.weight"]
    assert np.array_equal(as_floats(found), as_floats(target_head(open_outline(str(original)))))


def test_a_damaged_lm_head_is_not_replaced_silently(original, target, tmp_path):
    damaged = change_tensors(shutil.copytree(target, tmp_path / "damaged"), {"lm_head.weight_scale_2": None})
    with pytest.raises(ModelConfigError, match=r"lacks lm_head\.weight_scale_2"):
        with_shared_matrices(head_of(open_outline(str(original))), open_outline(str(damaged)))
    with pytest.raises(ModelConfigError, match=r"lacks lm_head\.weight_scale_2"):
        open_outline(str(damaged)).write(tmp_path / "outline")


def test_a_paired_machine_is_sent_the_scales(target):
    outline = open_outline(str(target))
    needs = required_tensors_of(head_of(outline), outline)
    sent = {name for name in outline.files.tensors() if name.startswith("lm_head") and needs.of_target(name)}
    assert sent == {"lm_head.weight", "lm_head.weight_scale", "lm_head.weight_scale_2"}


@pytest.mark.system
def test_a_partial_download_has_the_scales(target, hub, ranges):  # noqa: F811
    hub.files = {file.name: file.read_bytes() for file in target.iterdir()}
    snapshot = hub_api.folder_of("org/Tiny") / "snapshots" / COMMIT
    snapshot.mkdir(parents=True)
    for file in target.glob("*.json"):
        shutil.copyfile(file, snapshot / file.name)
    outline, *_ = of_worker("org/Tiny")
    assert_same_values(tensors_of_head(outline), tensors_of_head(open_outline(str(target))))
    assert "model.safetensors" not in hub.downloads
    assert sum(ranges) < len(hub.files["model.safetensors"])


@pytest.mark.expensive
@pytest.mark.system
def test_a_worker_with_a_dspark_drafter_drafts_for_it(target, tmp_path):
    """As Red Hat's, the drafter has an LM head for a part of the vocabulary, and borrows the embedding."""
    pair = Pair(target, write_drafter(tmp_path / "drafter", target))
    with (
        worker(pair) as address,
        verifier("spark", pair, "--worker", address, method="dspark", model=str(pair.drafter)) as client,
    ):
        await_workers(client, 1)
        drafted(client)


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--tensor-parallel-size", "2"), ("--pipeline-parallel-size", "2")], ids=str)
def test_serve_drafts_with_its_mtp_head_on_ranks_and_stages(target, options):
    with verifier("serve", Named(target), "--fixed-depth", *options) as client:
        await_workers(client, 1)
        drafted(client)
