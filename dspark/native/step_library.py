"""The compiled pass of a decoder over packed weights (`dspark/native/step`): its functions and structures.

`step.h` describes the structures; the classes here repeat them field by field. Without the library (no compiler at
installation, another system, `DSPARK_NATIVE=0`) `library()` is None and targets run on torch's operators.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Callable
from functools import cache

from dspark.native import kernels
from dspark.native.loader import VARIABLE, Library, Signatures
from dspark.process import topology

INTERFACE = 22
"""INTERFACE of step.c: a library that was built for other arguments is not called."""
BLOCK = 32
LARGEST_HEAD = 512
PANEL_COLUMNS = (8, 16, 16, 32, 32, 8, 8)  # `COLUMNS` in the code of each of the INSTRUCTIONS
INSTRUCTIONS = ("plain", "avx2", "avx_vnni", "avx512", "avx512_vnni", "neon_dotprod", "neon_i8mm")

_SIZE = ctypes.c_size_t
_POINTER = ctypes.c_void_p
_INT = ctypes.c_int
_LONG = ctypes.c_int64


class Matrix(ctypes.Structure):
    _fields_ = [
        *((name, _POINTER) for name in ("panels", "bias", "factors")),
        *((name, _LONG) for name in ("format", "narrow", "outputs", "inputs", "column_bytes")),
    ]


class Mixture(ctypes.Structure):
    _fields_ = [
        *((name, Matrix) for name in ("router", "gate", "up", "down")),
        *((name, _POINTER) for name in ("router_norm", "input_norm")),
        *((name, _POINTER) for name in ("scales", "output_norm", "shared_norm", "shared_gate")),
    ]


class DeltaLayer(ctypes.Structure):
    _fields_ = [
        *((name, Matrix) for name in ("qkv", "z", "b", "a")),
        *((name, _POINTER) for name in ("convolution", "decay", "dt", "norm")),
        ("number", _LONG),
    ]


class DeltaSizes(ctypes.Structure):
    _fields_ = [
        *((name, _LONG) for name in ("layers", "key_heads", "value_heads", "key_dim", "value_dim", "taps", "tiled")),
        ("sigmoid_gate", _LONG),
    ]


class Mixer(ctypes.Structure):
    _fields_ = [("down", Matrix), ("up", Matrix), ("norm", _POINTER), ("inject", _POINTER)]


class NgramLayer(ctypes.Structure):
    _fields_ = [
        *((name, Matrix) for name in ("key", "value")),
        *((name, _POINTER) for name in ("key_norm", "query_norm", "convolution_norm", "convolution")),
        *((name, _LONG) for name in ("layer", "taps", "dilation")),
    ]


class Indexer(ctypes.Structure):
    _fields_ = [("q", Matrix), ("k", Matrix), ("q_norm", _POINTER), ("k_norm", _POINTER), ("number", _LONG)]


class SparseSizes(ctypes.Structure):
    _fields_ = [(name, _LONG) for name in ("layers", "heads", "head_dim", "block_positions", "selected_blocks")]


class Layer(ctypes.Structure):
    _fields_ = [
        *((name, _POINTER) for name in ("input_norm", "post_norm", "q_norm", "k_norm", "v_norm")),
        *((name, _POINTER) for name in ("attention_output_norm", "mlp_output_norm", "cosine", "sine")),
        *((name, _POINTER) for name in ("sinks", "own_input_norm")),
        *((name, Matrix) for name in ("q", "k", "v", "out", "gate", "up", "down", "own_input_gate", "own_input_out")),
        ("attention_gate", Matrix),
        ("experts", Mixture),
        ("delta", DeltaLayer),
        *((name, _LONG) for name in ("window", "kv_heads", "head_dim", "rotated", "heads_before", "numbers_before")),
        ("in_ring", _LONG),
        ("bidirectional_images", _LONG),
        *((name, ctypes.c_double) for name in ("query_scale", "scalar")),
        *((name, Mixer) for name in ("attention_mixer", "feed_forward_mixer")),
        ("indexer", Indexer),
    ]


class Network(ctypes.Structure):
    _fields_ = [
        ("layers", ctypes.POINTER(Layer)),
        *((name, _POINTER) for name in ("norm", "own_inputs_norm")),
        *((name, Matrix) for name in ("embedding", "head", "own_inputs_embedding", "own_inputs_projection")),
        *((name, _LONG) for name in ("layer_count", "hidden", "heads", "vocabulary", "positions")),
        *(
            (name, _LONG)
            for name in ("kept_heads", "kept_numbers", "ring_heads", "ring_numbers", "whole_block", "gelu")
        ),
        *((name, _LONG) for name in ("expert_count", "active_experts", "softmax_of_all", "limited_silu")),
        *((name, ctypes.c_double) for name in ("epsilon", "embedding_scale", "residual_scale", "logit_scale")),
        *((name, ctypes.c_double) for name in ("logit_cap", "expert_limit")),
        ("delta", DeltaSizes),
        ("join", Matrix),
        *((name, _POINTER) for name in ("join_embedding_norm", "join_hidden_norm")),
        ("stream_count", _LONG),
        ("last_mixer", Mixer),
        ("ngrams", NgramLayer),
        ("sparse", SparseSizes),
    ]


class KeyValues(ctypes.Structure):
    _fields_ = [
        *((name, _POINTER) for name in ("keys", "values", "scales")),
        *((name, _LONG) for name in ("slots", "length", "number_bytes")),
        *((name, _POINTER) for name in ("states", "inputs")),
        ("kept_rows", _LONG),
        *((name, _POINTER) for name in ("rings", "raw_index_keys", "block_keys", "ngram_inputs")),
        *((name, _LONG) for name in ("ngram_ring_rows", "is_int16")),
    ]


class RankGroup(ctypes.Structure):
    _fields_ = [
        *((name, _POINTER) for name in ("gather", "post", "context", "bounds", "routing_digest")),
        *((name, _LONG) for name in ("rank", "size", "split_embedding", "code_bytes")),
    ]


class ImageInputs(ctypes.Structure):
    _fields_ = [
        (name, _POINTER) for name in ("span_ends", "embeddings", "cosine", "sine", "block_cosine", "block_sine")
    ]


class Pass(ctypes.Structure):
    _fields_ = [
        *((name, _POINTER) for name in ("tokens", "segments", "tap_layers", "taps", "logit_rows", "logits", "hidden")),
        *((name, _POINTER) for name in ("best", "scratch")),
        *((name, _LONG) for name in ("scratch_bytes", "rows", "segment_count", "tap_count", "logit_count")),
        ("group", ctypes.POINTER(RankGroup)),
        ("before", _POINTER),
        ("work_ns", ctypes.POINTER(_LONG)),
        ("images", ctypes.POINTER(ImageInputs)),
        *((name, _POINTER) for name in ("ngram_embeddings", "streams")),
        ("expert_bytes", ctypes.POINTER(_LONG)),
    ]


Gather = ctypes.CFUNCTYPE(_INT, _POINTER, _POINTER, _LONG)


class Exchange(ctypes.Structure):
    _fields_ = [
        ("boxes", _POINTER),
        *((name, _LONG) for name in ("rank", "size", "deadline_ns", "step", "status", "at_fault", "moved_ns")),
    ]


class Tapped(ctypes.Structure):
    _fields_ = [("taps_to_hidden", Matrix), ("norm", _POINTER), ("taps", _POINTER)]


class Crew(ctypes.Structure):
    _fields_ = [("openmp", _POINTER), ("threads", _LONG)]


class Product(ctypes.Structure):
    _fields_ = [
        ("weight", Matrix),
        *((name, _POINTER) for name in ("x", "base", "y", "scratch")),
        *((name, _LONG) for name in ("scratch_bytes", "rows")),
        ("crew", ctypes.POINTER(Crew)),
    ]


class StoredMatrix(ctypes.Structure):
    _fields_ = [
        ("codes", _POINTER),
        ("scales", _POINTER),
        *((name, _LONG) for name in ("stride", "scale_stride", "tile")),
    ]


class StoredProduct(ctypes.Structure):
    _fields_ = [
        ("weight", StoredMatrix),
        *((name, _LONG) for name in ("outputs", "inputs")),
        *((name, _POINTER) for name in ("x", "y")),
        ("rows", _LONG),
    ]


class Experts(ctypes.Structure):
    _fields_ = [
        *((name, Matrix) for name in ("gate", "up", "down")),
        *((name, _LONG) for name in ("first", "count")),
        ("limit", ctypes.c_double),
    ]


class Routed(ctypes.Structure):
    _fields_ = [
        *((name, _POINTER) for name in ("x", "weights", "chosen", "y", "scratch")),
        *((name, _LONG) for name in ("scratch_bytes", "rows", "k")),
    ]


_SIGNATURES: Signatures = {
    "dspark_step_interface": ((), _INT),
    "dspark_step_instructions": ((), _INT),
    "dspark_step_matrix_bytes": ((_INT, _LONG, _LONG), _LONG),
    "dspark_step_pack": ((_INT, ctypes.POINTER(Matrix), _INT, _POINTER, _SIZE, _POINTER, _INT), None),
    "dspark_step_quantize": ((_POINTER, _POINTER, _POINTER, _LONG, _INT), None),
    "dspark_step_pass": ((_INT, *(ctypes.POINTER(s) for s in (Network, KeyValues, Pass, Tapped)), _INT), _SIZE),
    "dspark_step_product": ((_INT, ctypes.POINTER(Product), _INT), _SIZE),
    "dspark_step_stored_product": ((_INT, ctypes.POINTER(StoredProduct), ctypes.POINTER(Crew)), None),
    "dspark_step_experts": ((_INT, *(ctypes.POINTER(s) for s in (Experts, Routed, Crew))), _SIZE),
    "dspark_exchange_bytes": ((_LONG,), _LONG),
    "dspark_exchange_sum": ((_POINTER, _POINTER, _LONG), _INT),
    "dspark_exchange_gather": ((_POINTER, _POINTER, _LONG), _INT),
    "dspark_step_only_multiply": ((_INT, _LONG, _INT, _INT), None),
    "dspark_step_interleave": ((_POINTER, _SIZE, _POINTER, _SIZE), _INT),
    "dspark_step_read": ((_POINTER, _LONG, _INT), None),
    "dspark_step_markov": ((_INT, ctypes.POINTER(Matrix), _LONG, _POINTER, ctypes.POINTER(Product), _INT), _SIZE),
}
STEP = Library("step", INTERFACE, _SIGNATURES)


@cache
def library() -> ctypes.CDLL | None:
    """The library with its signatures, or None. Calls release the interpreter lock: the endpoint goes on meanwhile."""
    return STEP.load()


def share_threads_with_sampling(members: int | None = None) -> None:
    """Let the threads of passes also compute the target's distributions, since they are still awake after a pass."""
    if (native := library()) is not None:
        kernels.share_rows(ctypes.cast(native.dspark_team_run, _POINTER).value or 0, members or threads())


def park_threads() -> None:
    """Put the threads of passes to sleep now, instead of letting them spin for more work first."""
    if (call := _rest_call()) is not None:
        call()


@cache
def _rest_call() -> Callable[[], object] | None:
    """Bind `dspark_step_rest` so that it holds the GIL, which a round could wait milliseconds to get back."""
    native = library()
    return None if native is None else ctypes.PYFUNCTYPE(None)(("dspark_step_rest", native))


def padded(count: int) -> int:
    """The next multiple of BLOCK: rows of outputs, and the positions of a cache, come in whole panels."""
    return -(-count // BLOCK) * BLOCK


def threads() -> int:
    """Return the number of threads for a pass: what `dspark.app.serving.cores` has set, or else the default."""
    wished = os.environ.get("OMP_NUM_THREADS", "")
    return int(wished) if wished.isdigit() and int(wished) else topology.default_threads()


def usable_instructions() -> tuple[str, ...]:
    """Instruction sets for which there is code and which this processor has, the best one last."""
    native = library()
    bits = native.dspark_step_instructions() if native else 0
    return tuple(name for i, name in enumerate(INSTRUCTIONS) if bits >> i & 1)


def why_slow() -> str | None:
    """Why no vector kernels will run, unless the user has turned them off."""
    if len(usable_instructions()) > 1 or os.environ.get(VARIABLE) == "0":
        return None
    if library() is not None:
        return "this processor has neither AVX2 nor ARM's dot products, so the kernels run at a fraction of their speed"
    return (
        "the compiled kernels are missing or out of date, so models run more slowly and take several times the memory: "
        "install dspark again, with `pip install -v` to see why they were not built"
    )
