"""The matrix of instruction sets and families. Each family has one digest, over formats of weights and of the KV cache.

    python -m tests.dspark.native.bit_matrix [SET ...] [--library _step.so] [--families Llama,Qwen4]
        [--cases] [--doctor]

It prints a line for each set and family, and exits with 1 if a digest is not the known one. `--cases` prints the digest
of every case too, so that `diff` finds the format at fault. `--doctor` runs only the few passes of `dspark doctor`.
`--record` prints the tables of known digests anew. This module needs neither pytest nor torch, because it also runs in
Python for ARM and for Windows.
"""

import argparse
import hashlib
import sys
from itertools import chain
from pathlib import Path
from unittest.mock import patch

import numpy as np
from gguf import GGMLQuantizationType as Kind

from dspark.app.doctor import known_bits
from dspark.app.doctor.known_bits import KV_FORMATS, KnownBitsCase, compute_digest
from dspark.models.engines.packed.encoder import PackedEncoder
from dspark.models.files import encoder_files
from dspark.models.files.stored_tensor import from_floats
from dspark.models.text.pairs import TokenSequence
from dspark.native import step_library
from dspark.random_models.hashed_networks import FAMILY_FIELDS, QUANTIZED_FORMATS

KNOWN_DIGESTS = {
    "Llama": "77288cc92dac3b8c",
    "Mistral": "8d582182f3a2fafc",
    "Qwen2": "e058ae2e78dd7ae4",
    "Qwen3": "64c340d6748d5e97",
    "Qwen2Moe": "5dbab0f2fe303850",
    "Qwen3Moe": "74609d5c6f4ef8e8",
    "Qwen3_5": "72b543a7d698559b",
    "Qwen3_5Moe": "71912bf595ba4826",
    "Qwen4": "a08b2b7a791c020a",
    "Qwen4Moe": "97863bf85f272ae2",
    "SmolLM3": "3b19780e8797bb89",
    "Gemma3": "989e8a85d4919f2a",
    "Gemma4": "ad23d8ed3928840f",
    "Phi3": "3b1ae6c1f962549f",
    "Granite": "a962f80812bec62a",
    "GptOss": "1a777c5bbf3b9ef9",
    "MuseGlimmer": "b7fa82bbba9eb6d7",
}
KNOWN_ENCODER_DIGEST = "fa9127169421944a"
WITH_EVERY_FORMAT = ("Llama", "Qwen3Moe")
"""A dense family and one with experts, whose matmuls all others share."""


def list_cases(family):
    cases = [KnownBitsCase(family, Kind.BF16, kv_format, "int8", is_long=True) for kv_format in KV_FORMATS]
    cases += [
        KnownBitsCase(family, Kind.BF16, "fp32"),
        KnownBitsCase(family, Kind.Q4_K),
        KnownBitsCase(family, Kind.Q6_K, "int8"),
    ]
    if family in WITH_EVERY_FORMAT:
        cases += [KnownBitsCase(family, kind, "f16") for kind in (Kind.F32, Kind.F16, *QUANTIZED_FORMATS)]
    if family == "Llama":
        cases += [KnownBitsCase(family, kind, has_int8_activations=False) for kind in QUANTIZED_FORMATS]
        cases += [
            KnownBitsCase(family, kind, quantization=bits)
            for kind in (Kind.BF16, Kind.F16)
            for bits in ("int8", "int4")
        ]
    return cases


def digest_family(family, instructions, shows_cases=False):
    digest = hashlib.sha256()
    for case in list_cases(family):
        found = compute_digest(case, instructions)
        assert found != "not finite", case
        if shows_cases:
            print(f"    {case}: {found}")
        digest.update(found.encode())
    return digest.hexdigest()[:16]


def digest_encoder(instructions):
    """Return the digest of BERT's hidden states, for inputs of which one exceeds a KV split."""
    config = encoder_files.EncoderConfig(
        hidden_size=64, intermediate_size=96, layers=2, heads=2, epsilon=1e-12, max_context=530
    )
    tensors = {}
    for name, shape in encoder_files.list_shapes(config, {}).items():
        values = np.frombuffer(hashlib.shake_128(name.encode()).digest(np.prod(shape)), np.int8)
        tensors[name] = from_floats(values.astype(np.float32).reshape(shape) / (128 if len(shape) == 1 else 256))
    inputs = [TokenSequence(np.zeros(length, np.int32)) for length in (7, 1, 530, 33)]
    states = np.concatenate(PackedEncoder(config, tensors, threads=2, instructions=instructions).encode(inputs))
    assert np.isfinite(states).all()
    return hashlib.sha256(states).hexdigest()[:16]


def print_tables(instructions):
    for case in known_bits.KNOWN_DIGESTS:
        print(f'    {case}: "{compute_digest(case, instructions)}",')
    for family in FAMILY_FIELDS:
        print(f'    "{family}": "{digest_family(family, instructions)}",')
    print(f'KNOWN_ENCODER_DIGEST = "{digest_encoder(instructions)}"')


def compare(instructions, options):
    """Print a line for each of the set's digests, and return whether all are known."""
    if options.doctor:
        rows = ((case, compute_digest(case, instructions), known) for case, known in known_bits.KNOWN_DIGESTS.items())
    else:
        families = options.families.split(",")
        rows = ((name, digest_family(name, instructions, options.cases), KNOWN_DIGESTS.get(name)) for name in families)
    verdicts = []
    for name, found, known in chain(rows, [("Bert", digest_encoder(instructions), KNOWN_ENCODER_DIGEST)]):
        verdicts.append(found == known)
        print(f"{instructions:13} {found} {'known' if found == known else 'DIFFERS':8} {name}", flush=True)
    return all(verdicts)


def main():
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("sets", nargs="*")
    parser.add_argument("--library", type=Path)
    parser.add_argument("--families", default=",".join(FAMILY_FIELDS))
    for flag in ("--cases", "--doctor", "--record"):
        parser.add_argument(flag, action="store_true")
    options = parser.parse_args()
    if options.library:
        library = step_library.STEP.open(options.library.resolve())
        patch.object(step_library, "library", lambda: library).start()
    usable = step_library.usable_instructions()
    if not usable or set(options.sets) - set(usable):
        sys.exit(f"only these instruction sets can run here: {usable}")
    if options.record:
        print_tables((options.sets or usable)[-1])
    else:
        verdicts = [compare(instructions, options) for instructions in options.sets or usable]
        sys.exit(0 if all(verdicts) else 1)


if __name__ == "__main__":
    main()
