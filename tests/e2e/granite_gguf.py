"""The published Granite 4.0 350M as a GGUF, without llama.cpp's converter."""

import json

import gguf
import numpy as np

from dspark.targets.source import open_target


def write_granite(path):
    source = open_target("ibm-granite/granite-4.0-350m")
    config, raw = source.config, json.loads((source.path / "config.json").read_text())
    writer = gguf.GGUFWriter(path, "granite")
    writer.add_context_length(config.max_context)
    writer.add_embedding_length(config.hidden_size)
    writer.add_block_count(config.layers)
    writer.add_feed_forward_length(config.intermediate_size)
    writer.add_head_count(config.heads)
    writer.add_head_count_kv(config.kv_heads)
    writer.add_layer_norm_rms_eps(raw["rms_norm_eps"])
    writer.add_rope_freq_base(raw["rope_theta"])
    writer.add_attention_scale(raw["attention_multiplier"])
    writer.add_embedding_scale(raw["embedding_multiplier"])
    writer.add_residual_scale(raw["residual_multiplier"])
    writer.add_logit_scale(raw["logits_scaling"])
    _add_vocabulary(writer, source.path, raw["eos_token_id"])
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.GRANITE, config.layers)
    for name, tensor in source.stored():
        bits, own = tensor.data.view(np.uint16).reshape(tensor.shape), names.get_name(name, (".weight",))
        if bits.ndim == 1:
            writer.add_tensor(own, (bits.astype(np.uint32) << 16).view(np.float32))
            continue
        if "attn_q" in own or "attn_k" in own:  # the two numbers that are rotated together become neighbours
            bits = bits.reshape(-1, 2, config.head_dim // 2, bits.shape[1]).swapaxes(1, 2).reshape(bits.shape)
        writer.add_tensor(own, bits, raw_dtype=gguf.GGMLQuantizationType.BF16)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


def _add_vocabulary(writer, folder, end):
    stated = json.loads((folder / "tokenizer.json").read_text())
    tokens = {token: (text, gguf.TokenType.NORMAL) for text, token in stated["model"]["vocab"].items()}
    for added in stated["added_tokens"]:
        tokens[added["id"]] = added["content"], gguf.TokenType["CONTROL" if added["special"] else "USER_DEFINED"]
    texts, kinds = zip(*(tokens[token] for token in range(len(tokens))), strict=True)
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("dbrx")
    writer.add_token_list(texts)
    writer.add_token_types(list(map(int, kinds)))
    writer.add_token_merges([one if isinstance(one, str) else " ".join(one) for one in stated["model"]["merges"]])
    writer.add_bos_token_id(end)
    writer.add_eos_token_id(end)
    writer.add_chat_template((folder / "chat_template.jinja").read_text())
