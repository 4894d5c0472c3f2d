"""The tensor shapes and GGUF metadata of published models, which `random_gguf` fills with random weights.

Such a file measures a large model's speed without its download. The names are those of llama.cpp's converter: `ssm` is
Gated DeltaNet, `nextn` the MTP head, and `exps` and `shexp` the routed and shared experts. Qwen4 adds an `indexer` for
sparse attention, `ple` for its n-gram table, and `hc` for its *mixers*, which combine several residual streams.

To add a model, write a function that gives the tensors of one layer, and add a line to `MODELS`.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import accumulate, count, islice
from typing import Any

type Shapes = dict[str, tuple[int, ...]]
"""The shape of each tensor by its name, with the input dimension last."""
type Metadata = Mapping[str, Any]
NGRAM_TABLE = "per_layer_token_embd.weight"
_NGRAM_HEADS = 16


@dataclass(frozen=True, slots=True)
class PublishedModelSizes:
    """The sizes of one published model.

    `metadata` holds the GGUF keys that begin with the architecture's name, without that prefix. `tied` says that the
    embedding is also the LM head. `layer` gives the tensors of a block by its number, and an MTP head is the last
    block. A model that `thinks` gets a chat template with reasoning, like Qwen3.5's.
    """

    architecture: str
    vocab: int
    tied: bool
    metadata: Metadata
    layer: Callable[[Metadata, int], Shapes]
    thinks: bool = False

    @property
    def layers(self) -> int:
        """The number of decoder layers, without the MTP head."""
        return int(self.metadata["block_count"] - self.metadata.get("nextn_predict_layers", 0))

    def shapes(self) -> Shapes:
        hidden = self.metadata["embedding_length"]
        tensor_shapes: Shapes = {"token_embd.weight": (self.vocab, hidden)}
        if "hyper_connection.count" in self.metadata:
            tensor_shapes |= _read_only_mixer(self.metadata, "output_hc")
        else:
            tensor_shapes["output_norm.weight"] = (hidden,)
        if not self.tied:
            tensor_shapes["output.weight"] = (self.vocab, hidden)
        if self.architecture == "gemma4":
            tensor_shapes["rope_freqs.weight"] = (self.metadata["attention.key_length"] // 2,)
        for number in range(self.metadata["block_count"]):
            tensor_shapes |= {
                f"blk.{number}.{name}": shape for name, shape in self.layer(self.metadata, number).items()
            }
        if "ple.layers" in self.metadata:
            table_rows = sum(self.metadata["ple.head_vocab_sizes"])
            tensor_shapes[NGRAM_TABLE] = (table_rows, self.metadata["embedding_length_per_layer_input"])
        return tensor_shapes


def _attention(sizes: Metadata) -> Shapes:
    hidden = sizes["embedding_length"]
    head_dim = sizes["attention.key_length"]
    query_width = head_dim * sizes["attention.head_count"]
    key_width = head_dim * sizes["attention.head_count_kv"]
    return {
        "attn_q.weight": (query_width, hidden),
        "attn_k.weight": (key_width, hidden),
        "attn_v.weight": (key_width, hidden),
        "attn_q_norm.weight": (head_dim,),
        "attn_k_norm.weight": (head_dim,),
        "attn_output.weight": (hidden, query_width),
    }


def _mlp(sizes: Metadata, width_key: str = "feed_forward_length", suffix: str = "", expert_count: int = 0) -> Shapes:
    """Return an MLP's tensors. With `expert_count`, each tensor stacks that many experts."""
    experts = (expert_count,) if expert_count else ()
    up = (*experts, sizes[width_key], sizes["embedding_length"])
    down = (*experts, sizes["embedding_length"], sizes[width_key])
    return {f"ffn_gate{suffix}.weight": up, f"ffn_up{suffix}.weight": up, f"ffn_down{suffix}.weight": down}


def _experts(sizes: Metadata) -> Shapes:
    router = {"ffn_gate_inp.weight": (sizes["expert_count"], sizes["embedding_length"])}
    return router | _mlp(sizes, "expert_feed_forward_length", "_exps", sizes["expert_count"])


def _norms(sizes: Metadata, *names: str) -> Shapes:
    return {f"{name}.weight": (sizes["embedding_length"],) for name in names}


def _qwen3_layer(sizes: Metadata, _number: int) -> Shapes:
    return _norms(sizes, "attn_norm") | _attention(sizes) | _norms(sizes, "ffn_norm") | _mlp(sizes)


def _qwen3_moe_layer(sizes: Metadata, _number: int) -> Shapes:
    return _norms(sizes, "attn_norm") | _attention(sizes) | _norms(sizes, "ffn_norm") | _experts(sizes)


def _muse_glimmer_layer(sizes: Metadata, _number: int) -> Shapes:
    attention = _attention(sizes)
    norms = _norms(sizes, "attn_norm", "post_attention_norm", "ffn_norm", "post_ffw_norm")
    return norms | attention | {"attn_gate.weight": attention["attn_q.weight"]} | _mlp(sizes)


def _gemma4_layer(sizes: Metadata, number: int) -> Shapes:
    """Return a layer's tensors. A full-attention layer has larger heads, and uses its keys as values."""
    is_sliding = sizes["attention.sliding_window_pattern"][number]
    head_sizes = {
        "attention.head_count_kv": sizes["attention.head_count_kv"][number],
        "attention.key_length": sizes["attention.key_length_swa" if is_sliding else "attention.key_length"],
    }
    shapes = _norms(sizes, "attn_norm", "post_attention_norm", "ffn_norm", "post_ffw_norm")
    shapes |= _attention({**sizes, **head_sizes}) | _mlp(sizes) | {"layer_output_scale.weight": (1,)}
    if not is_sliding:
        del shapes["attn_v.weight"]
    if "expert_count" in sizes:
        shapes |= _experts(sizes) | _norms(sizes, "pre_ffw_norm_2", "post_ffw_norm_1", "post_ffw_norm_2")
        shapes |= {"ffn_gate_inp.scale": (sizes["embedding_length"],), "ffn_down_exps.scale": (sizes["expert_count"],)}
    return shapes


def _gpt_oss_layer(sizes: Metadata, _number: int) -> Shapes:
    matrices = {name: shape for name, shape in (_attention(sizes) | _experts(sizes)).items() if len(shape) > 1}
    biases = {name.replace(".weight", ".bias"): shape[:-1] for name, shape in matrices.items()}
    sinks = {"attn_sinks.weight": (sizes["attention.head_count"],)}
    return _norms(sizes, "attn_norm", "post_attention_norm") | matrices | biases | sinks


def _qwen3_5_layer(sizes: Metadata, number: int) -> Shapes:
    """Return a layer's tensors. Gated DeltaNet's projections are unfused, as published and as ik_llama.cpp needs."""
    hidden = sizes["embedding_length"]
    is_mtp_head = number == sizes["block_count"] - 1
    shapes = _norms(sizes, "attn_norm", "post_attention_norm")
    if "expert_count" in sizes:
        shapes |= _experts(sizes) | _mlp(sizes, "expert_shared_feed_forward_length", "_shexp")
        shapes |= _norms(sizes, "ffn_gate_inp_shexp")
    else:
        shapes |= _mlp(sizes)
    if is_mtp_head:
        shapes |= _norms(sizes, "nextn.enorm", "nextn.hnorm", "nextn.shared_head_norm")
        shapes["nextn.eh_proj.weight"] = (hidden, 2 * hidden)
    elif (number + 1) % sizes["full_attention_interval"] != 0:
        return shapes | _delta_net(sizes)
    return shapes | _gated_attention(sizes)


def _gated_attention(sizes: Metadata) -> Shapes:
    """Return the tensors of an attention whose query projection also computes an output gate."""
    shapes = _attention(sizes)
    query_width, hidden = shapes["attn_q.weight"]
    return shapes | {"attn_q.weight": (2 * query_width, hidden)}


def _delta_net(sizes: Metadata) -> Shapes:
    hidden = sizes["embedding_length"]
    value_width = sizes["ssm.inner_size"]
    heads = sizes["ssm.time_step_rank"]
    channels = 2 * sizes["ssm.group_count"] * sizes["ssm.state_size"] + value_width
    return {
        "attn_qkv.weight": (channels, hidden),
        "attn_gate.weight": (value_width, hidden),
        "ssm_beta.weight": (heads, hidden),
        "ssm_alpha.weight": (heads, hidden),
        "ssm_conv1d.weight": (channels, sizes["ssm.conv_kernel"]),
        "ssm_a": (heads,),
        "ssm_dt.bias": (heads,),
        "ssm_norm.weight": (value_width // heads,),
        "ssm_out.weight": (hidden, value_width),
    }


def _qwen4_layer(sizes: Metadata, number: int) -> Shapes:
    """Return a layer's tensors. Matrices with the same input are joined, as llama.cpp's converter writes them."""
    hidden = sizes["embedding_length"]
    streams_width = sizes["hyper_connection.count"] * hidden
    is_mtp_head = number == sizes["block_count"] - 1
    shapes = _mixer(sizes, "hc_attn") | _mixer(sizes, "hc_ffn")
    shapes |= _experts(sizes) | _mlp(sizes, "expert_shared_feed_forward_length", "_shexp")
    shapes |= _norms(sizes, "ffn_gate_inp_shexp")
    if is_mtp_head:
        shapes |= _norms(sizes, "nextn.enorm") | _read_only_mixer(sizes, "nextn.hc_head")
        shapes["nextn.hnorm.weight"] = (streams_width,)
        shapes["nextn.eh_proj.weight"] = (hidden, 2 * hidden)
    if number in sizes["ple.layers"]:
        shapes |= {f"ple_norm_{part}.weight": (streams_width,) for part in ("key", "query", "conv")}
        shapes["ple_key.weight"] = (streams_width, hidden)
        shapes["ple_value.weight"] = (hidden, hidden)
        shapes["ple_conv1d.weight"] = (streams_width, sizes["ple.conv_kernel"])
    if is_mtp_head or (number + 1) % sizes["full_attention_interval"] == 0:
        return shapes | _gated_attention(sizes) | _indexer(sizes)
    shapes |= _delta_net(sizes)
    for joined, parts in (("attn_qkv_gate", ("attn_qkv", "attn_gate")), ("ssm_beta_alpha", ("ssm_beta", "ssm_alpha"))):
        shapes[f"{joined}.weight"] = (sum(shapes.pop(f"{part}.weight")[0] for part in parts), hidden)
    return shapes


def _read_only_mixer(sizes: Metadata, name: str) -> Shapes:
    """Return the tensors of a mixer that only reads the residual streams."""
    streams_width = sizes["hyper_connection.count"] * sizes["embedding_length"]
    rank = sizes["hyper_connection.low_rank"]
    return {
        f"{name}_norm.weight": (streams_width,),
        f"{name}_down.weight": (rank, streams_width),
        f"{name}_up.weight": (streams_width, rank),
    }


def _mixer(sizes: Metadata, name: str) -> Shapes:
    """Return the tensors of a sublayer's mixer, which also has a write gate for each stream."""
    shapes = _read_only_mixer(sizes, name)
    rank, streams_width = shapes.pop(f"{name}_down.weight")
    return shapes | {f"{name}_down_inject.weight": (rank + sizes["hyper_connection.count"], streams_width)}


def _indexer(sizes: Metadata) -> Shapes:
    hidden = sizes["embedding_length"]
    head_dim = sizes["attention.indexer.key_length"]
    return {
        "indexer.q_proj.weight": (sizes["attention.indexer.head_count"] * head_dim, hidden),
        "indexer.k_proj.weight": (head_dim, hidden),
        "indexer.q_norm.weight": (head_dim,),
        "indexer.k_norm.weight": (head_dim,),
    }


def ngram_heads(min_rows: int) -> Metadata:
    """Return the GGUF keys that divide an n-gram table among its heads. Their sizes are the primes from `min_rows`."""
    primes = (number for number in count(max(2, min_rows)) if _is_prime(number))
    head_rows = list(islice(primes, _NGRAM_HEADS))
    return {"ple.head_vocab_sizes": head_rows, "ple.head_offsets": [0, *accumulate(head_rows[:-1])]}


def _is_prime(number: int) -> bool:
    return all(number % divisor for divisor in range(2, math.isqrt(number) + 1))


_QWEN3_8B = {
    "block_count": 36,
    "context_length": 40_960,
    "embedding_length": 4096,
    "feed_forward_length": 12_288,
    "attention.head_count": 32,
    "attention.head_count_kv": 8,
    "attention.key_length": 128,
    "attention.value_length": 128,
    "attention.layer_norm_rms_epsilon": 1e-6,
    "rope.freq_base": 1e6,
}
_QWEN3_30B_A3B = {
    "block_count": 48,
    "context_length": 40_960,
    "embedding_length": 2048,
    "feed_forward_length": 6144,
    "attention.head_count": 32,
    "attention.head_count_kv": 4,
    "attention.key_length": 128,
    "attention.value_length": 128,
    "attention.layer_norm_rms_epsilon": 1e-6,
    "rope.freq_base": 1e6,
    "expert_count": 128,
    "expert_used_count": 8,
    "expert_feed_forward_length": 768,
}
_QWEN3_5_4B = {
    "block_count": 33,
    "nextn_predict_layers": 1,
    "context_length": 262_144,
    "embedding_length": 2560,
    "feed_forward_length": 9216,
    "full_attention_interval": 4,
    "attention.head_count": 16,
    "attention.head_count_kv": 4,
    "attention.key_length": 256,
    "attention.value_length": 256,
    "attention.layer_norm_rms_epsilon": 1e-6,
    "rope.freq_base": 1e7,
    "rope.dimension_count": 64,
    "rope.dimension_sections": [11, 11, 10, 0],
    "ssm.conv_kernel": 4,
    "ssm.state_size": 128,
    "ssm.group_count": 16,
    "ssm.time_step_rank": 32,
    "ssm.inner_size": 4096,
}
_QWEN3_5_9B = _QWEN3_5_4B | {"embedding_length": 4096, "feed_forward_length": 12_288}
_QWEN3_8_27B = _QWEN3_5_4B | {
    "block_count": 65,
    "embedding_length": 5120,
    "feed_forward_length": 17_408,
    "attention.head_count": 24,
    "ssm.time_step_rank": 48,
    "ssm.inner_size": 6144,
}
_QWEN3_6_35B_A3B = _QWEN3_5_4B | {
    "block_count": 41,
    "embedding_length": 2048,
    "feed_forward_length": 512,
    "attention.head_count_kv": 2,
    "expert_count": 256,
    "expert_used_count": 8,
    "expert_feed_forward_length": 512,
    "expert_shared_feed_forward_length": 512,
}
# No published file was available. The rotary base is Qwen3.8-Flash-Next's, and the hash's constants are arbitrary.
_QWEN4_35B_A3B = _QWEN3_6_35B_A3B | {
    "context_length": 1_048_576,
    "hyper_connection.count": 4,
    "hyper_connection.low_rank": 256,
    "attention.compress_ratios": [0, 0, 0, 4] * 10 + [4],
    "attention.indexer.head_count": 4,
    "attention.indexer.key_length": 128,
    "attention.indexer.top_k": 2048,
    "embedding_length_per_layer_input": 128,
    "ple.layers": [1],
    "ple.ngram_size": 3,
    "ple.heads_per_ngram": _NGRAM_HEADS // 2,
    "ple.conv_kernel": 4,
    "ple.eos_token_id": 0,
    "ple.layer_multipliers": [23_456_789_012_345, 17_320_508_075_689, 31_415_926_535_897],
    **ngram_heads(10_000_000),
}
_GPT_OSS_20B = {
    "block_count": 24,
    "context_length": 131_072,
    "embedding_length": 2880,
    "feed_forward_length": 2880,
    "attention.head_count": 64,
    "attention.head_count_kv": 8,
    "attention.key_length": 64,
    "attention.value_length": 64,
    "attention.sliding_window": 128,
    "attention.layer_norm_rms_epsilon": 1e-5,
    "rope.freq_base": 15e4,
    "rope.scaling.type": "yarn",
    "rope.scaling.factor": 32.0,
    "rope.scaling.original_context_length": 4096,
    "expert_count": 32,
    "expert_used_count": 4,
    "expert_feed_forward_length": 2880,
}
_MUSE_GLIMMER_30B = {
    "block_count": 52,
    "context_length": 131_072,
    "embedding_length": 6656,
    "feed_forward_length": 19_968,
    "attention.head_count": 32,
    "attention.head_count_kv": 2,
    "attention.key_length": 128,
    "attention.value_length": 128,
    "attention.sliding_window": 2048,
    "attention.sliding_window_pattern": 4,
    "attention.layer_norm_rms_epsilon": 1e-5,
    "rope.freq_base": 5e5,
    "logit_scale": 26**-0.5,
    "final_logit_softcapping": 20.0,
}


def _gemma4(
    layers: int, hidden: int, mlp_width: int, heads: int, kv_heads: tuple[int, int], **experts: int
) -> PublishedModelSizes:
    """Describe a Gemma 4. `kv_heads` is a pair: for every sixth layer (full attention), and for the sliding layers."""
    sliding_pattern = [number % 6 < 5 for number in range(layers)]
    sizes = {
        "block_count": layers,
        "context_length": 262_144,
        "embedding_length": hidden,
        "embedding_length_per_layer_input": 0,
        "feed_forward_length": mlp_width,
        "attention.head_count": heads,
        "attention.head_count_kv": [kv_heads[is_sliding] for is_sliding in sliding_pattern],
        "attention.key_length": 512,
        "attention.value_length": 512,
        "attention.key_length_swa": 256,
        "attention.value_length_swa": 256,
        "attention.sliding_window": 1024,
        "attention.sliding_window_pattern": sliding_pattern,
        "attention.layer_norm_rms_epsilon": 1e-6,
        "rope.freq_base": 1e6,
        "rope.freq_base_swa": 1e4,
        "rope.dimension_count": 512,
        "rope.dimension_count_swa": 256,
        "final_logit_softcapping": 30.0,
    }
    return PublishedModelSizes("gemma4", 262_144, True, sizes | experts, _gemma4_layer)


MODELS = {
    "qwen3-30b-a3b": PublishedModelSizes("qwen3moe", 151_936, False, _QWEN3_30B_A3B, _qwen3_moe_layer),
    "qwen3-8b": PublishedModelSizes("qwen3", 151_936, False, _QWEN3_8B, _qwen3_layer),
    "qwen3.5-4b": PublishedModelSizes("qwen35", 248_320, True, _QWEN3_5_4B, _qwen3_5_layer, thinks=True),
    "qwen3.5-9b": PublishedModelSizes("qwen35", 248_320, False, _QWEN3_5_9B, _qwen3_5_layer, thinks=True),
    "qwen3.8-27b": PublishedModelSizes("qwen35", 248_320, False, _QWEN3_8_27B, _qwen3_5_layer, thinks=True),
    "qwen3.6-35b-a3b": PublishedModelSizes("qwen35moe", 248_320, False, _QWEN3_6_35B_A3B, _qwen3_5_layer, thinks=True),
    "qwen4-35b-a3b": PublishedModelSizes("qwen4exp", 248_320, False, _QWEN4_35B_A3B, _qwen4_layer, thinks=True),
    "gemma-4-12b": _gemma4(48, 3840, 15_360, 16, (1, 8)),
    "gemma-4-26b-a4b": _gemma4(
        30, 2816, 2112, 16, (2, 8), expert_count=128, expert_used_count=8, expert_feed_forward_length=704
    ),
    "gemma-4-31b": _gemma4(60, 5376, 21_504, 32, (4, 16)),
    "gpt-oss-20b": PublishedModelSizes("gpt-oss", 201_088, False, _GPT_OSS_20B, _gpt_oss_layer),
    "muse-glimmer-30b": PublishedModelSizes("muse-glimmer", 202_048, False, _MUSE_GLIMMER_30B, _muse_glimmer_layer),
}
