"""Checks that the packed engine, dspark's compiled CPU kernels, computes the same bits here as on every processor.

A few tiny networks run a prefill and some short passes. Their logits, hidden states (taps), KV entries and recurrent
states must have known digests. The weights come from `hashed_networks`, so they are the same everywhere too.
`tests/dspark/native/bit_matrix.py` does the same for all families and formats. This needs no torch.
"""

import hashlib
from dataclasses import dataclass

import numpy as np
from gguf import GGMLQuantizationType as Kind

from dspark.models.engines.packed import quantize
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.files.stored_tensor import format_name
from dspark.models.segments import FINAL_NORM, Segment
from dspark.random_models import hashed_networks

_KV_BYTES = {"int16": 2, "f16": 2, "int8": 1, "fp32": 4}
KV_FORMATS = tuple(_KV_BYTES)
_SHORT_PASS_TOKENS = (5, 1, 2, 3)
"""The token counts of the passes after the prefill. The matmuls use another kernel for each count."""


@dataclass(frozen=True, slots=True)
class KnownBitsCase:
    """A tiny network from `hashed_networks`, with the formats in which it runs. `weight_format` is a GGML type."""

    family: str
    weight_format: int
    kv_format: str = "int16"
    quantization: str = quantize.NONE
    """The value of `--quantization`, for weights in floats."""
    has_int8_activations: bool = True
    is_long: bool = False
    """Whether the text is so long that attention splits its keys. The network is then too narrow for K-quants."""

    def __str__(self) -> str:
        weights = format_name(self.weight_format)
        if self.quantization != quantize.NONE:
            weights += f" as {self.quantization}"
        activations = "" if self.has_int8_activations else ", wide activations"
        length = ", long" if self.is_long else ""
        return f"{self.family} in {weights}{activations}, {self.kv_format} KV cache{length}"


KNOWN_DIGESTS = {
    KnownBitsCase("Llama", Kind.BF16, quantization="int8", is_long=True): "017cef7c2e3584d9",
    KnownBitsCase("Qwen2", Kind.Q6_K, "int8"): "f16a8416cfdc006d",
    KnownBitsCase("Qwen3Moe", Kind.MXFP4, "f16"): "c011a60eac956296",
    KnownBitsCase("Gemma4", Kind.Q4_K): "1e275f4586644256",
    KnownBitsCase("Qwen4Moe", Kind.BF16, "fp32"): "af0b7b1a52c63be4",
}
"""`python -m tests.dspark.native.bit_matrix --record` prints these. A change needs a new version in `arithmetic.py`."""


def list_differences(instructions: str) -> list[KnownBitsCase]:
    """Return the known cases for which this instruction set computes other bits."""
    return [case for case, known_digest in KNOWN_DIGESTS.items() if compute_digest(case, instructions) != known_digest]


def compute_digest(case: KnownBitsCase, instructions: str) -> str:
    """Run a case, and return a digest of all that it computes and would store."""
    token_count = 544 if case.is_long else 32  # whole blocks of the KV cache, so no saved byte is padding
    tokens = [position * position // 3 % hashed_networks.VOCAB_SIZE for position in range(token_count)]  # arbitrary
    model = _load(case, instructions, token_count)
    cache = model.new_cache(1, token_count)
    digest = hashlib.sha256()
    start = 0
    for pass_tokens in (token_count - sum(_SHORT_PASS_TOKENS), *_SHORT_PASS_TOKENS):
        result = model.forward(
            cache, [Segment(0, start, tokens[start : start + pass_tokens])], tap_layers=(0, FINAL_NORM)
        )
        if not np.isfinite(result.logits).all():
            return "not finite"
        digest.update(result.logits.tobytes())
        digest.update(result.taps.tobytes())
        start += pass_tokens
    for part in model.save_kv(cache, 0, token_count):
        digest.update(part.tobytes())
    if cache.states:
        for part in model.save_state(cache, 0, token_count):
            digest.update(part.tobytes())
    return digest.hexdigest()[:16]


def _load(case: KnownBitsCase, instructions: str, positions: int) -> PackedTarget:
    config = hashed_networks.make_config(case.family, width=64 if case.is_long else 256)
    tensors = hashed_networks.make_tensors(config, case.weight_format)
    return PackedTarget(
        config,
        dict(quantize.quantized(tensors.items(), case.quantization)),
        max_positions=positions,
        instructions=instructions,
        int8_activations=case.has_int8_activations,
        threads=1,
        kv_bytes=_KV_BYTES[case.kv_format],
        int16_kv=case.kv_format == "int16" and not config.indexer,
        ngram_table=hashed_networks.make_ngram_table(config),
    )
