"""Implements `dspark bench random-model`: writes a GGUF with a published model's shapes, and random weights.

Its answers mean nothing, but a forward pass costs as much as the real model's. The layers' outputs are scaled down, so
that the embedding dominates the residual stream. Otherwise all hidden states would be alike, and a MoE router would
send every token to the same experts.

Each tensor gets the format that `llama-quantize` would give it. The tokenizer and the chat template come from the model
`embedded` (SmolLM2-135M), and made-up words fill the vocabulary to its real size. Qwen3-30B-A3B takes 18.6 GB in
Q4_K_M, and 32.5 GB in Q8_0.

Qwen3.5-4B takes 2.8 GB and 4.6 GB. Its chat template opens a reasoning block as Qwen's does. Its MTP head is random
too, so its drafts show what a round costs, but are hardly ever accepted.

The sizes of `qwen4-35b-a3b` come from other engines' sources, and its rotary base is a guess. ik_llama.cpp does not
load that file. Its n-gram table takes 14 GB in Q4_K_M, and `--ngram-rows` shrinks it. A token still reads 16 rows of a
smaller table, but that table is soon in the page cache, so the measurement then says nothing about reads from disk.
"""

import math
import os
import shutil
from collections.abc import Callable, Iterator
from copy import replace
from pathlib import Path

import gguf
import numpy as np
from gguf import GGMLQuantizationType as Format
from numpy.typing import NDArray

from dspark.errors import UserError
from dspark.models.files.gguf_source import GgufFile, embedded_gguf
from dspark.models.text.gguf_vocabulary import GgufTokenizer
from dspark.process.children.signals import exit_on_signals
from dspark.process.files import shared_files
from dspark.random_models import tiny_hybrid
from dspark.random_models.gguf_writer import declare_tensor, new_gguf, stored_bytes
from dspark.random_models.published_sizes import MODELS, NGRAM_TABLE, Metadata, PublishedModelSizes, ngram_heads
from dspark.random_models.random_blocks import RandomBlocks

MIXES = {
    "Q4_K_M": gguf.LlamaFileType.MOSTLY_Q4_K_M,
    "Q8_0": gguf.LlamaFileType.MOSTLY_Q8_0,
    "BF16": gguf.LlamaFileType.MOSTLY_BF16,
}
"""The quantisation presets of `llama-quantize`, each of which is a mix of formats."""
_RESIDUAL_WRITER_NAMES = (".attn_output", ".ssm_out", ".ffn_down", ".ple_value")
"""The matrices whose outputs are added to the residual stream."""
_FP32_NAME_PARTS = ("ffn_gate_inp", "ssm_conv1d", ".bias")
"""The tensors that stay in fp32, besides all vectors."""
_16_BIT_FORMATS = {"indexer.q_proj": Format.BF16, "indexer.k_proj": Format.BF16, "ple_conv1d": Format.F16}
"""The matrices that keep the checkpoint's 16 bits, or whose rows are too short for any block."""
_SMALL_BLOCK_FALLBACKS = {Format.Q4_K: Format.Q5_0, Format.Q6_K: Format.Q8_0}
"""The fallback formats for matrices whose row length is not a multiple of 256."""
_FINAL_NORM_NAMES = ("output_norm.weight", "shared_head_norm.weight")
"""The final norms, whose outputs the LM head reads."""
_RARE_TOKEN_SCALE = 0.25
"""The factor on the embedding and LM head rows of special and non-ASCII tokens. It keeps them out of greedy answers,
because servers treat them differently."""
_REPORT_EVERY_BYTES = 1e9


def published_sizes_of(name: str, layers: int | None, ngram_rows: int | None = None) -> PublishedModelSizes:
    """Return the sizes of the model `name` in `MODELS`, cut to its first `layers` if given. Raises UserError.

    `ngram_rows` shrinks the n-gram table to about that many rows for each of its heads.
    """
    if (model := MODELS.get(name.lower())) is None:
        raise UserError(f"the sizes of {name!r} are not known: name one of {', '.join(MODELS)}")
    if layers is not None and layers > model.layers:
        raise UserError(f"--layers {layers}: {name} has {model.layers}: give that many or fewer")
    min_layers = model.metadata.get("full_attention_interval", 6 if model.architecture == "gemma4" else 1)
    if layers is not None and layers < min_layers:
        raise UserError(f"--layers {layers}: {name} needs {min_layers} to have each kind: give that many or more")
    block_count = model.metadata["block_count"] - model.layers + (layers or model.layers)
    per_layer_metadata = {
        key: value[: layers or model.layers] + value[model.layers :]  # an MTP head keeps its entry
        for key, value in model.metadata.items()
        if _is_per_layer_list(key, value)
    }
    ngram_metadata = _smaller_table(name, model, ngram_rows) if ngram_rows else {}
    return replace(
        model, metadata={**model.metadata, **per_layer_metadata, **ngram_metadata, "block_count": block_count}
    )


def _smaller_table(name: str, model: PublishedModelSizes, ngram_rows: int) -> Metadata:
    if "ple.layers" not in model.metadata:
        raise UserError(f"--ngram-rows: {name} has no n-gram table: leave the option out")
    if ngram_rows > (published_rows := model.metadata["ple.head_vocab_sizes"][0]):
        raise UserError(f"--ngram-rows {ngram_rows}: {name} has {published_rows} for a head: give that many or fewer")
    return ngram_heads(ngram_rows)


def _is_per_layer_list(key: str, value: object) -> bool:
    return key.startswith("attention.") and isinstance(value, list)


def choose_tensor_formats(model: PublishedModelSizes, mix: str) -> dict[str, Format]:
    """Return the format that `llama-quantize` chooses for each tensor in `mix`, a key of `MIXES`. Raises UserError."""
    if mix not in MIXES:
        raise UserError(f"--mix {mix}: use {' or '.join(MIXES)}")
    shapes = model.shapes()
    matrices = [name for name, shape in shapes.items() if len(shape) > 1 and not _contains_any(name, _FP32_NAME_PARTS)]
    base_format = Format.Q4_K if mix == "Q4_K_M" else Format[mix]
    tensor_formats = dict.fromkeys(shapes, Format.F32) | dict.fromkeys(matrices, base_format)
    if mix == "Q4_K_M":  # the most sensitive tensors get more bits
        tensor_formats["token_embd.weight" if model.tied else "output.weight"] = Format.Q6_K
        for name_parts in (("attn_v", "attn_qkv"), (".ffn_down",), ("hc_ffn_down",)):
            candidates = [name for name in matrices if _contains_any(name, name_parts)]
            tensor_formats |= dict.fromkeys(_select_q6_k_tensors(candidates), Format.Q6_K)
    for name, shape in shapes.items():
        if shape[-1] % 256:
            tensor_formats[name] = _SMALL_BLOCK_FALLBACKS.get(tensor_formats[name], tensor_formats[name])
    for name_part, tensor_format in _16_BIT_FORMATS.items():
        tensor_formats |= {name: tensor_format for name in matrices if name_part in name}
    if model.architecture == "gpt-oss":  # as it was trained
        tensor_formats |= dict.fromkeys((name for name in matrices if "_exps" in name), Format.MXFP4)
    return tensor_formats


def _contains_any(name: str, parts: tuple[str, ...]) -> bool:
    return any(part in name for part in parts)


def _select_q6_k_tensors(names: list[str]) -> list[str]:
    """Return the tensors that get Q6_K: the first and last eighth of the layers, and every third between them."""
    first = len(names) // 8
    last = 7 * len(names) // 8
    return names[:first] + names[first + 2 : last : 3] + names[last:]


def write(
    file: Path,
    model: PublishedModelSizes,
    mix: str,
    log: Callable[[str], None],
    *,
    hollow: bool = False,
    vocabulary: GgufTokenizer | None = None,
    fsync: bool = True,
) -> None:
    """Write the model atomically. Raises UserError, and then leaves no file.

    A `hollow` model is a sparse file, with holes in place of the matrices. `vocabulary` has the first tokens. By
    default they are SmolLM2's, which give realistic token counts. Without `fsync`, it does not wait for the disk.
    """
    tensor_formats = choose_tensor_formats(model, mix)
    shapes = model.shapes()
    tensor_bytes = {name: stored_bytes(tensor_formats[name], shape) for name, shape in shapes.items()}
    if file.suffix != ".gguf" or file.exists():
        raise UserError(f"--output {file}: name a .gguf file that does not exist yet")
    total_bytes = sum(tensor_bytes.values())
    partial_file = file.with_name(f"{file.name}.{os.getpid()}.part")
    try:
        if (free_bytes := shutil.disk_usage(file.parent).free) < total_bytes and not hollow:
            raise UserError(
                f"the model takes {total_bytes / 1e9:.1f} GB, and {file.parent} has {free_bytes / 1e9:.1f} free"
            )
        tokenizer = padded_tokenizer(model, vocabulary or GgufFile(embedded_gguf()).tokenizer())
        blocks = RandomBlocks()
        written_bytes = 0
        with exit_on_signals(), shared_files.replacing(file, partial_file, fsync=fsync):
            _write_header(partial_file, model, mix, tokenizer)
            with partial_file.open("r+b") as out:
                out.seek(0, os.SEEK_END)
                for name, shape in shapes.items():
                    out.write(bytes(-out.tell() % gguf.GGUF_DEFAULT_ALIGNMENT))
                    if hollow and len(shape) > 1:
                        out.truncate(out.seek(tensor_bytes[name], os.SEEK_CUR))
                        continue
                    for piece in random_tensor(blocks, name, tensor_formats[name], shape, model, tokenizer):
                        out.write(piece.data)
                    reports_so_far = written_bytes // _REPORT_EVERY_BYTES
                    written_bytes += tensor_bytes[name]
                    if written_bytes // _REPORT_EVERY_BYTES > reports_so_far:
                        log(f"{written_bytes / 1e9:.1f} of {total_bytes / 1e9:.1f} GB")
    except OSError as error:
        raise UserError(f"--output {file}: {error.strerror}: name a file in a directory that can be written") from None


def random_tensor(
    blocks: RandomBlocks,
    name: str,
    tensor_format: Format,
    shape: tuple[int, ...],
    model: PublishedModelSizes,
    tokenizer: GgufTokenizer,
) -> Iterator[NDArray[np.generic]]:
    """Return a tensor's random data, in pieces.

    A matrix preserves the magnitude of its input. A matrix that writes to the residual stream is scaled down, so that
    all layers together add only as much as the embedding.
    """
    if len(shape) == 1:
        return iter([_vector(name, shape[0], model).astype(np.float32)])
    scale = 1.0 if name in ("token_embd.weight", NGRAM_TABLE) else 1 / math.sqrt(shape[-1])
    if _contains_any(name, _RESIDUAL_WRITER_NAMES):
        scale /= math.sqrt(2 * model.layers)
    if name == NGRAM_TABLE:  # an array with a scale for each of its rows would take most of a gigabyte
        return blocks.matrix(tensor_format, np.broadcast_to(np.float32(scale), shape[0]), shape[-1])
    row_scales = np.full(math.prod(shape[:-1]), scale, np.float32)
    if name in ("token_embd.weight", "output.weight"):
        texts = zip(tokenizer.tokens, tokenizer.token_types, strict=True)
        is_rare = [kind != gguf.TokenType.NORMAL or not text.lstrip("\u0120").isascii() for text, kind in texts]
        row_scales[is_rare] *= _RARE_TOKEN_SCALE
    return blocks.matrix(tensor_format, row_scales, shape[-1])


def _vector(name: str, size: int, model: PublishedModelSizes) -> NDArray[np.float64]:
    if name.endswith("ssm_a"):  # states that forget within a token, and others that last for a thousand
        return -np.geomspace(1e-3, 1, size)
    if model.tied and name.endswith(_FINAL_NORM_NAMES):  # without the signs, each token would predict itself
        return np.asarray(np.random.default_rng(0).choice([-1.0, 1.0], size) / math.sqrt(size))
    return np.ones(size)


def padded_tokenizer(model: PublishedModelSizes, base: GgufTokenizer) -> GgufTokenizer:
    """Return the tokenizer `base`, padded with made-up words to the size of the model's vocabulary."""
    if model.thinks:
        markers = list(tiny_hybrid.MARKERS)
        token_types = base.token_types + [gguf.TokenType.USER_DEFINED] * len(markers)
        base = replace(base, tokens=base.tokens + markers, token_types=token_types, chat_template=tiny_hybrid.TEMPLATE)
    words = [f"\u0120w{token}" for token in range(len(base.tokens), model.vocab)]
    return replace(
        base, tokens=base.tokens + words, token_types=base.token_types + [gguf.TokenType.NORMAL] * len(words)
    )


def _write_header(path: Path, model: PublishedModelSizes, mix: str, tokenizer: GgufTokenizer) -> None:
    tensor_formats = choose_tensor_formats(model, mix)
    with new_gguf(path, model.architecture, model.metadata, tokenizer) as writer:
        writer.add_name("random weights")
        writer.add_file_type(MIXES[mix])
        writer.add_quantization_version(gguf.GGML_QUANT_VERSION)
        writer.add_add_bos_token(False)
        for name, shape in model.shapes().items():
            declare_tensor(writer, name, tensor_formats[name], shape)
