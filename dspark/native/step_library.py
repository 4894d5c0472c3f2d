"""The ctypes bindings of the CPU kernels in `dspark/native/step`, which run a whole forward pass in one call.

Each class mirrors the C structure of the same name, whose fields `step.h` documents. The empty `__slots__` make it an
error to set a misspelt field, which ctypes would otherwise accept without effect.

`library()` is None if the kernels are not built, or with `DSPARK_NATIVE=0`. Targets then run on torch.
"""

import ctypes
import os
from collections.abc import Callable
from functools import cache

from dspark.errors import UserError
from dspark.native import kernels
from dspark.native.loader import VARIABLE, NativeLibrarySpec, Signatures
from dspark.process.hardware import topology

INTERFACE = 31
"""The ABI version, which must equal INTERFACE in step.c."""
# These mirror the C constants of the same names.
BLOCK = 32  # the inputs that share one scale
MAX_HEAD_DIM = 512
MAX_QUANT_NORM = 32000  # Two int16 vectors of at most this Euclidean norm have a dot product that fits int32.
PANEL_COLUMNS = (8, 16, 16, 32, 32, 8, 8)  # the output features that a matmul computes at once, by INSTRUCTIONS
INSTRUCTIONS = ("plain", "avx2", "avx_vnni", "avx512", "avx512_vnni", "neon_dotprod", "neon_i8mm")
LIMIT_VARIABLE = "DSPARK_MAX_CPU_ISA"

_SIZE = ctypes.c_size_t
_POINTER = ctypes.c_void_p
_INT = ctypes.c_int
_LONG = ctypes.c_int64
_DOUBLE = ctypes.c_double


class Matrix(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("panels", _POINTER),
        ("bias", _POINTER),
        ("output_scales", _POINTER),
        ("format", _LONG),
        ("int8_activations", _LONG),
        ("out_features", _LONG),
        ("in_features", _LONG),
        ("column_bytes", _LONG),
        ("hadamard_block_size", _LONG),
        ("hadamard_signs", _POINTER),
    )


class MoeWeights(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("router", Matrix),
        ("gate", Matrix),
        ("up", Matrix),
        ("down", Matrix),
        ("router_norm", _POINTER),
        ("input_norm", _POINTER),
        ("scales", _POINTER),
        ("output_norm", _POINTER),
        ("shared_norm", _POINTER),
        ("shared_gate", _POINTER),
    )


class DeltaLayer(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("qkv", Matrix),
        ("z", Matrix),
        ("b", Matrix),
        ("a", Matrix),
        ("convolution", _POINTER),
        ("decay", _POINTER),
        ("dt", _POINTER),
        ("norm", _POINTER),
        ("cache_index", _LONG),
        ("groups_value_heads", _LONG),
    )


class DeltaSizes(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("layers", _LONG),
        ("key_heads", _LONG),
        ("value_heads", _LONG),
        ("key_dim", _LONG),
        ("value_dim", _LONG),
        ("kernel_size", _LONG),
        ("tiled", _LONG),
        ("sigmoid_gate", _LONG),
    )


class StreamMixer(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("down", Matrix),
        ("up", Matrix),
        ("norm", _POINTER),
        ("inject", _POINTER),
    )


class NgramLayer(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("key", Matrix),
        ("value", Matrix),
        ("key_norm", _POINTER),
        ("query_norm", _POINTER),
        ("convolution_norm", _POINTER),
        ("convolution", _POINTER),
        ("layer", _LONG),
        ("kernel_size", _LONG),
        ("dilation", _LONG),
    )


class IndexerWeights(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("q", Matrix),
        ("k", Matrix),
        ("q_norm", _POINTER),
        ("k_norm", _POINTER),
        ("cache_index", _LONG),
    )


class SparseSizes(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("layers", _LONG),
        ("heads", _LONG),
        ("head_dim", _LONG),
        ("block_positions", _LONG),
        ("selected_blocks", _LONG),
    )


class KvTransform(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("channel_scales", _POINTER),
        ("centres", _POINTER),
    )


class BlockConvolution(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("projection", Matrix),
        ("base", _POINTER),
        ("kernel_size", _LONG),
        ("group_size", _LONG),
    )


class DecoderLayer(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("input_norm", _POINTER),
        ("ffn_norm", _POINTER),
        ("q_norm", _POINTER),
        ("k_norm", _POINTER),
        ("v_norm", _POINTER),
        ("attention_output_norm", _POINTER),
        ("ffn_output_norm", _POINTER),
        ("cosine", _POINTER),
        ("sine", _POINTER),
        ("sinks", _POINTER),
        ("per_layer_norm", _POINTER),
        ("q", Matrix),
        ("k", Matrix),
        ("v", Matrix),
        ("out", Matrix),
        ("gate", Matrix),
        ("up", Matrix),
        ("down", Matrix),
        ("per_layer_gate", Matrix),
        ("per_layer_out", Matrix),
        ("attention_gate", Matrix),
        ("experts", MoeWeights),
        ("delta", DeltaLayer),
        ("window", _LONG),
        ("kv_heads", _LONG),
        ("head_dim", _LONG),
        ("rotary_dim", _LONG),
        ("kv_head_offset", _LONG),
        ("kv_element_offset", _LONG),
        ("in_ring", _LONG),
        ("bidirectional_images", _LONG),
        ("query_scale", _DOUBLE),
        ("output_scale", _DOUBLE),
        ("attention_mixer", StreamMixer),
        ("ffn_mixer", StreamMixer),
        ("indexer", IndexerWeights),
        ("kv_transforms", _POINTER),
        ("non_causal", _LONG),
        ("anchored_window", _LONG),
        ("attention_convolution", BlockConvolution),
        ("ffn_convolution", BlockConvolution),
    )


class Network(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("layers", ctypes.POINTER(DecoderLayer)),
        ("norm", _POINTER),
        ("per_layer_inputs_norm", _POINTER),
        ("embedding_norm", _POINTER),
        ("embedding", Matrix),
        ("lm_head", Matrix),
        ("per_layer_embedding", Matrix),
        ("per_layer_projection", Matrix),
        ("layer_count", _LONG),
        ("hidden_size", _LONG),
        ("heads", _LONG),
        ("vocab_size", _LONG),
        ("logit_ids", _POINTER),
        ("max_positions", _LONG),
        ("full_kv_heads", _LONG),
        ("full_kv_elements", _LONG),
        ("ring_kv_heads", _LONG),
        ("ring_kv_elements", _LONG),
        ("gelu", _LONG),
        ("expert_count", _LONG),
        ("active_experts", _LONG),
        ("softmax_of_all", _LONG),
        ("clamped_silu", _LONG),
        ("epsilon", _DOUBLE),
        ("output_norm_epsilon", _DOUBLE),
        ("embedding_scale", _DOUBLE),
        ("residual_scale", _DOUBLE),
        ("logit_scale", _DOUBLE),
        ("logit_cap", _DOUBLE),
        ("swiglu_limit", _DOUBLE),
        ("delta", DeltaSizes),
        ("mtp_projection", Matrix),
        ("mtp_embedding_norm", _POINTER),
        ("mtp_hidden_norm", _POINTER),
        ("stream_count", _LONG),
        ("last_mixer", StreamMixer),
        ("ngrams", NgramLayer),
        ("sparse", SparseSizes),
    )


class KvCache(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("keys", _POINTER),
        ("values", _POINTER),
        ("scales", _POINTER),
        ("slots", _LONG),
        ("capacity", _LONG),
        ("element_bytes", _LONG),
        ("delta_states", _POINTER),
        ("delta_inputs", _POINTER),
        ("delta_ring_rows", _LONG),
        ("rings", _POINTER),
        ("raw_index_keys", _POINTER),
        ("block_keys", _POINTER),
        ("ngram_inputs", _POINTER),
        ("ngram_ring_rows", _LONG),
        ("is_int16", _LONG),
    )


class RankGroup(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("gather", _POINTER),
        ("post", _POINTER),
        ("context", _POINTER),
        ("bounds", _POINTER),
        ("routing_digest", _POINTER),
        ("rank", _LONG),
        ("size", _LONG),
        ("split_embedding", _LONG),
        ("quant_bytes", _LONG),
    )


class ImageInputs(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("image_ends", _POINTER),
        ("embeddings", _POINTER),
        ("cosine", _POINTER),
        ("sine", _POINTER),
        ("block_cosine", _POINTER),
        ("block_sine", _POINTER),
    )


class TreeInputs(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("rotary_positions", _POINTER),
        ("is_visible", _POINTER),
        ("start", _LONG),
        ("length", _LONG),
    )


class PassArgs(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("tokens", _POINTER),
        ("segments", _POINTER),
        ("tap_layers", _POINTER),
        ("taps", _POINTER),
        ("logit_rows", _POINTER),
        ("logits", _POINTER),
        ("last_hidden", _POINTER),
        ("argmax_tokens", _POINTER),
        ("scratch", _POINTER),
        ("scratch_bytes", _LONG),
        ("rows", _LONG),
        ("segment_count", _LONG),
        ("tap_count", _LONG),
        ("logit_count", _LONG),
        ("group", ctypes.POINTER(RankGroup)),
        ("mtp_hidden", _POINTER),
        ("images", ctypes.POINTER(ImageInputs)),
        ("ngram_embeddings", _POINTER),
        ("streams", _POINTER),
        ("tree", ctypes.POINTER(TreeInputs)),
        ("residual_input", _POINTER),
        ("residual_output", _POINTER),
    )


class TapInputs(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("taps_to_hidden", Matrix),
        ("norm", _POINTER),
        ("taps", _POINTER),
    )


class OpenmpThreads(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("gomp_parallel", _POINTER),
        ("threads", _LONG),
    )


class MatmulArgs(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("weight", Matrix),
        ("x", _POINTER),
        ("addend", _POINTER),
        ("y", _POINTER),
        ("scratch", _POINTER),
        ("scratch_bytes", _LONG),
        ("rows", _LONG),
        ("openmp", ctypes.POINTER(OpenmpThreads)),
    )


class RowMajorMatrix(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("data", _POINTER),
        ("scales", _POINTER),
        ("stride", _LONG),
        ("scale_stride", _LONG),
        ("scale_block", _LONG),
    )


class RowMajorMatmulArgs(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("weight", RowMajorMatrix),
        ("out_features", _LONG),
        ("in_features", _LONG),
        ("x", _POINTER),
        ("y", _POINTER),
        ("rows", _LONG),
    )


class ExpertShard(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("gate", Matrix),
        ("up", Matrix),
        ("down", Matrix),
        ("first", _LONG),
        ("count", _LONG),
        ("limit", _DOUBLE),
    )


class MoeArgs(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("x", _POINTER),
        ("weights", _POINTER),
        ("chosen", _POINTER),
        ("y", _POINTER),
        ("scratch", _POINTER),
        ("scratch_bytes", _LONG),
        ("rows", _LONG),
        ("k", _LONG),
    )


class Int16Matrix(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("panels", _POINTER),
        ("scales", _POINTER),
        ("bias", _POINTER),
        ("out_features", _LONG),
        ("in_features", _LONG),
    )


class LayerNorm(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("weight", _POINTER),
        ("bias", _POINTER),
    )


class EncoderLayer(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("qkv", Int16Matrix),
        ("out", Int16Matrix),
        ("up", Int16Matrix),
        ("down", Int16Matrix),
        ("attention_norm", LayerNorm),
        ("ffn_norm", LayerNorm),
    )


class EncoderArgs(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("layers", ctypes.POINTER(EncoderLayer)),
        ("embedding_norm", LayerNorm),
        ("layer_count", _LONG),
        ("hidden_size", _LONG),
        ("heads", _LONG),
        ("epsilon", _DOUBLE),
        ("states", _POINTER),
        ("first_rows", _POINTER),
        ("sequence_count", _LONG),
        ("first_tokens_only", _LONG),
        ("scratch", _POINTER),
        ("scratch_bytes", _LONG),
    )


class Exchange(ctypes.Structure):
    __slots__ = ()
    _fields_ = (
        ("boxes", _POINTER),
        ("rank", _LONG),
        ("size", _LONG),
        ("timeout_ns", _LONG),
        ("step", _LONG),
        ("status", _LONG),
        ("at_fault", _LONG),
        ("moved_ns", _LONG),
    )


Gather = ctypes.CFUNCTYPE(_INT, _POINTER, _POINTER, _LONG)

_SIGNATURES: Signatures = {
    "dspark_step_interface": ((), _INT),
    "dspark_step_instructions": ((), _INT),
    "dspark_step_matrix_bytes": ((_INT, _LONG, _LONG), _LONG),
    "dspark_step_pack": ((_INT, ctypes.POINTER(Matrix), _INT, _POINTER, _SIZE, _POINTER, _INT), None),
    "dspark_step_quantize": ((_POINTER, _POINTER, _POINTER, _LONG, _INT, _INT), None),
    "dspark_step_pass": ((_INT, *(ctypes.POINTER(s) for s in (Network, KvCache, PassArgs, TapInputs)), _INT), _SIZE),
    "dspark_step_encode": ((_INT, ctypes.POINTER(EncoderArgs), _INT), _SIZE),
    "dspark_step_matmul": ((_INT, ctypes.POINTER(MatmulArgs), _INT), _SIZE),
    "dspark_step_row_major_matmul": ((_INT, ctypes.POINTER(RowMajorMatmulArgs), ctypes.POINTER(OpenmpThreads)), None),
    "dspark_step_experts": ((_INT, *(ctypes.POINTER(s) for s in (ExpertShard, MoeArgs, OpenmpThreads))), _SIZE),
    "dspark_exchange_bytes": ((_LONG,), _LONG),
    "dspark_exchange_sum": ((_POINTER, _POINTER, _LONG), _INT),
    "dspark_exchange_gather": ((_POINTER, _POINTER, _LONG), _INT),
    "dspark_step_interleave": ((_POINTER, _SIZE, _POINTER, _SIZE), _INT),
    "dspark_step_benchmark_read": ((_POINTER, _LONG, _INT), None),
    "dspark_step_markov": ((_INT, ctypes.POINTER(Matrix), _LONG, _POINTER, ctypes.POINTER(MatmulArgs), _INT), _SIZE),
}
STEP = NativeLibrarySpec("step", INTERFACE, _SIGNATURES)


@cache
def library() -> ctypes.CDLL | None:
    """Return the loaded library, or None. Its calls release the GIL, so the HTTP server keeps running."""
    return STEP.load()


def share_threads_with_sampling(thread_count: int | None = None) -> None:
    """Let the threads of passes also compute the target's distributions, since they are still awake after a pass."""
    if (native := library()) is not None:
        kernels.share_rows(ctypes.cast(native.dspark_threadpool_run, _POINTER).value or 0, thread_count or threads())


def park_threads() -> None:
    """Put the threads of passes to sleep now, instead of letting them spin for more work first."""
    if (call := _park_call()) is not None:
        call()


@cache
def _park_call() -> Callable[[], object] | None:
    """Bind `dspark_threadpool_park` so that it holds the GIL, which a round could wait milliseconds to get back."""
    native = library()
    return None if native is None else ctypes.PYFUNCTYPE(None)(("dspark_threadpool_park", native))


def padded(count: int) -> int:
    """Round up to a multiple of BLOCK, as the kernels require of output widths and KV cache capacities."""
    return -(-count // BLOCK) * BLOCK


def threads() -> int:
    """Return the number of threads for a pass: what `dspark.app.serving.cores` has set, or else the default."""
    requested_threads = os.environ.get("OMP_NUM_THREADS", "")
    return (
        int(requested_threads) if requested_threads.isdigit() and int(requested_threads) else topology.default_threads()
    )


def usable_instructions() -> tuple[str, ...]:
    """Return the instruction sets that the library, this processor and `LIMIT_VARIABLE` allow, the best one last."""
    native = library()
    bits = native.dspark_step_instructions() if native else 0
    excluded = _list_sets_above_limit()
    return tuple(name for i, name in enumerate(INSTRUCTIONS) if bits >> i & 1 and name not in excluded)


def _list_sets_above_limit() -> tuple[str, ...]:
    """Return the instruction sets that `LIMIT_VARIABLE` excludes. Raises UserError if it names no set.

    A limit for x86 does not affect ARM, nor the reverse, so all machines of a cluster can have the same environment.
    """
    limit = read_limit()
    if not limit:
        return ()
    if limit not in INSTRUCTIONS:
        raise UserError(f"{LIMIT_VARIABLE}={limit} names no instruction set: give one of {', '.join(INSTRUCTIONS)}")
    later_sets = INSTRUCTIONS[INSTRUCTIONS.index(limit) + 1 :]
    return tuple(name for name in later_sets if name.startswith("avx")) if limit.startswith("avx") else later_sets


def read_limit() -> str:
    """Return the value of `LIMIT_VARIABLE`, or "" if it is not set."""
    return os.environ.get(LIMIT_VARIABLE, "").strip().lower()


def why_slow() -> str | None:
    """Return why no vector kernels will run, or None if they will, or if the user has turned them off."""
    if len(usable_instructions()) > 1 or os.environ.get(VARIABLE) == "0" or read_limit() == "plain":
        return None
    if library() is not None:
        return "this processor has neither AVX2 nor ARM's dot products, so the kernels run at a fraction of their speed"
    return (
        "the compiled kernels are missing or out of date, so models run more slowly and take several times the memory: "
        "install dspark again, with `pip install -v` to see why they were not built"
    )
