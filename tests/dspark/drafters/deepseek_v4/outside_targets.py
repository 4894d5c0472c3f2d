"""The tiny targets in other people's implementations: V4 in transformers, and V4.1 in NVIDIA's nemo-automodel.

Each function returns the hyper-connection streams [tokens, streams, hidden] that the drafter's layers are tapped at.
Those are V4's outputs, and what enters the attention's hyper-connection in V4.1, after the n-gram table's update.
"""

import re

import numpy as np
import pytest
import torch

from tests.dspark.drafters.deepseek_v4.miniature import METADATA, V4, V41, VOCABULARY, drafter_fields, write_target
from tests.support.indexer_models import SELECTED

_TARGET_FIELDS = {
    "n_routed_experts": 4,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 32,
    "swiglu_limit": 8.0,
    "rms_norm_eps": 1e-5,
    "index_n_heads": 24,
    "index_head_dim": 64,
    "index_topk": SELECTED,
    "compress_rope_theta": 16e4,
    "rope_scaling": {"rope_type": "default"},
    "dtype": "float32",
    "pad_token_id": None,
}
"""The fields of config.json in which the tiny targets differ from their drafters."""

_GGUF_NAMES = {
    r"embed_tokens": "token_embd",
    r"norm": "output_norm",
    r"hc_head\.hc_(fn|base|scale)": r"output_hc_\1",
    r"(attn|ffn)_hc\.(fn|base|scale)": r"hc_\1_\2",
    r"(?:mlp|ffn)\.gate": "ffn_gate_inp",
    r"(?:mlp|ffn)\.gate\.e_score_correction_bias": "exp_probs_b",
    r"(?:mlp|ffn)\.shared_experts\.(gate|up|down)_proj": r"ffn_\1_shexp",
    # transformers
    r"input_layernorm": "attn_norm",
    r"post_attention_layernorm": "ffn_norm",
    r"mlp\.gate\.tid2eid": "ffn_gate_tid2eid",
    r"mlp\.experts\.down_proj": "ffn_down_exps",
    r"self_attn\.sinks": "attn_sinks",
    r"self_attn\.(q_a|q_b|kv)_proj": r"attn_\1",
    r"self_attn\.(q|kv)(?:_a)?_norm": r"attn_\1_a_norm",
    r"self_attn\.o_(a|b)_proj": r"attn_output_\1",
    r"self_attn\.compressor\.(kv|gate)_proj": r"attn_compressor_\1",
    r"self_attn\.compressor\.position_bias": "attn_compressor_ape",
    r"self_attn\.compressor\.kv_norm": "attn_compressor_norm",
    r"self_attn\.compressor\.indexer\.(kv|gate)_proj": r"indexer_compressor_\1",
    r"self_attn\.compressor\.indexer\.position_bias": "indexer_compressor_ape",
    r"self_attn\.compressor\.indexer\.kv_norm": "indexer_compressor_norm",
    r"self_attn\.compressor\.indexer\.q_b_proj": "indexer.attn_q_b",
    r"self_attn\.compressor\.indexer\.scorer\.weights_proj": "indexer.proj",
    # nemo-automodel
    r"(attn|ffn)_norm": r"\1_norm",
    r"ffn\.gate\.bias_vl": "exp_probs_b_vl",
    r"attn\.sinks_param": "attn_sinks",
    r"attn\.w(q_a|q_b|kv)": r"attn_\1",
    r"attn\.(q|kv)_norm": r"attn_\1_a_norm",
    r"attn\.wo_(a|b)": r"attn_output_\1",
    r"attn\.compressor\.w?(kv|gate|norm)": r"attn_compressor_\1",
    r"attn\.indexer\.w(q_b|k)": r"indexer.attn_\1",
    r"attn\.indexer\.k_norm": "indexer.k_norm",
    r"attn\.indexer\.weights_proj": "indexer.proj",
    r"engram\.wkv": "engram_kv",
    r"engram\.q_weight": "engram_gate",
}
"""The GGUF's name of each of their tensors, without the layer's prefix and the suffix `.weight` or `.bias`."""


def compute_streams(architecture, weights, tokens, path):
    """Return the streams of each tapped layer. Also write the same model to `path`, as a GGUF."""
    return {V4: _on_transformers, V41: _on_nemo}[architecture](weights, torch.tensor([tokens]), path)


def _on_transformers(weights, tokens, path):
    from transformers import DeepseekV4Config, DeepseekV4Model

    fields = drafter_fields(V4) | _TARGET_FIELDS | {"num_hash_layers": METADATA[V4]["hash_layer_count"]}
    del fields["model_type"]
    model = _load(DeepseekV4Model(DeepseekV4Config(**fields, attn_implementation="eager")), weights)
    streams = []
    for layer in fields["dspark_target_layer_ids"]:
        model.layers[layer].register_forward_hook(lambda _module, _inputs, output: streams.append(output[0]))
    with torch.no_grad():
        model(tokens, use_cache=False)
    write_target(path, V4, weights)
    return streams


def _on_nemo(weights, tokens, path):
    theirs = pytest.importorskip("nemo_automodel.components.models.deepseek_v41.model")
    from nemo_automodel.components.models.deepseek_v41 import attention, engram

    metadata = METADATA[V41]
    vocab_size = len(VOCABULARY.tokens)
    fields = drafter_fields(V41)["text_config"] | _TARGET_FIELDS
    del fields["model_type"]
    fields |= {
        "kv_source_layer_ids": metadata["attention.kv_source_layers"],
        "index_source_layer_ids": metadata["attention.indexer.source_layers"],
        "candidate_source_layer_id": -1,
        "engram_layer_ids": metadata["ple.layers"],
        "engram_num_embeddings": [len(weights["per_layer_token_embd.weight"])],
        "engram_max_ngram_size": 3,
        "engram_vocab_size": 89,
        "engram_n_heads": 1,
        "engram_head_dim": 32,
        "engram_pad_token_id": 0,
        "engram_compressed_vocab_size": vocab_size,
        "num_nextn_predict_layers": 3,
    }
    config = theirs.DeepseekV41Config(fields, vision_config={"num_hidden_layers": 0}, dtype="float32")
    plain = {"attn": "eager", "linear": "torch", "rms_norm": "torch_fp32", "experts": "torch", "dispatcher": "torch"}
    streams = []
    with pytest.MonkeyPatch.context() as patch, torch.no_grad(), torch.compiler.set_stance("force_eager"):
        patch.setattr(attention, "quantize_cache", lambda values, **_: values)  # llama.cpp does not round its caches
        patch.setattr(engram, "_compressed_token_map", lambda _: (tuple(range(vocab_size)), vocab_size))
        whole = theirs.DeepseekV41ForCausalLM(config, backend=theirs.BackendConfig(**plain), tokenizer=object())
        model = _load(whole.model, weights)
        for module in whole.get_dspark_target_feature_modules(fields["dspark_target_layer_ids"]):
            module.register_forward_pre_hook(lambda _module, inputs: streams.append(inputs[0][0]))
        model(tokens)
    multipliers = model.engram_hash.multipliers.flatten().numpy().astype(np.uint64)
    write_target(path, V41, weights, {"ple.layer_multipliers": multipliers})
    return streams


def _load(model, weights):
    """Give a model the GGUF's tensors in place of all its own."""
    state = model.state_dict()
    model.load_state_dict({name: torch.tensor(_find(name, weights)).reshape(state[name].shape) for name in state})
    return model.eval()


def _find(their_name, weights):
    layer, name = re.fullmatch(r"(?:layers\.(\d+)\.)?(.+?)(?:\.weight)?", their_name).groups()
    prefix = f"blk.{layer}." if layer else ""

    def experts(*matrices):
        return np.concatenate([weights[f"{prefix}ffn_{matrix}_exps.weight"] for matrix in matrices], 1)

    match name:
        case "mlp.experts.gate_up_proj":
            return experts("gate", "up")
        case "ffn.experts.gate_and_up_projs":
            return experts("gate", "up").swapaxes(1, 2)
        case "ffn.experts.down_projs":
            return experts("down").swapaxes(1, 2)
        case "engram.embed":
            return weights["per_layer_token_embd.weight"]
        case "engram.k_weight":  # a GGUF has only its product with `q_weight`
            return np.ones_like(weights[f"{prefix}engram_gate.weight"])
    for pattern, template in _GGUF_NAMES.items():
        if found := re.fullmatch(pattern, name):
            stem = prefix + found.expand(template)
            return weights[f"{stem}.bias" if "exp_probs" in stem else f"{stem}.weight"]
    raise KeyError(their_name)
