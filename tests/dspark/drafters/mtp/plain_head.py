"""Qwen3.5's MTP head as plainly as it can be written, on the published names of its tensors. It shares no code with
dspark, has no cache, and can be trained."""

import torch
from torch.nn import functional as F

EMBEDDING = "model.language_model.embed_tokens.weight"


def hidden_states(weights, config, before, tokens):
    """before [texts, rows, d] and tokens [texts, rows] give [texts, rows, d]."""

    def norm(name, x):
        return (
            x
            / (x.square().mean(-1, keepdim=True) + config["rms_norm_eps"]).sqrt()
            * (1 + weights[f"mtp.{name}.weight"])
        )

    def linear(name, x):
        return x @ weights[f"mtp.{name}.weight"].T

    def mlp(name, x):
        return linear(f"{name}.down_proj", F.silu(linear(f"{name}.gate_proj", x)) * linear(f"{name}.up_proj", x))

    embedded = norm("pre_fc_norm_embedding", F.embedding(tokens, weights[EMBEDDING]))
    x = linear("fc", torch.cat([embedded, norm("pre_fc_norm_hidden", before)], -1))

    normed, heads, size = norm("layers.0.input_layernorm", x), config["num_attention_heads"], config["head_dim"]
    q, gate = linear("layers.0.self_attn.q_proj", normed).unflatten(-1, (heads, 2 * size)).split(size, -1)
    k, v = (linear(f"layers.0.self_attn.{part}_proj", normed).unflatten(-1, (-1, size)) for part in "kv")
    q, k = (rotated(norm(f"layers.0.self_attn.{name}_norm", one), config) for name, one in (("q", q), ("k", k)))
    k, v = (one.repeat_interleave(heads // one.shape[2], 2) for one in (k, v))
    scores = torch.einsum("bihd,bjhd->bhij", q, k) / size**0.5
    scores = scores + torch.full(scores.shape[-2:], -torch.inf).triu(1)
    attended = torch.einsum("bhij,bjhd->bihd", scores.softmax(-1), v) * gate.sigmoid()
    x = x + linear("layers.0.self_attn.o_proj", attended.flatten(2))

    normed = norm("layers.0.post_attention_layernorm", x)
    if "num_experts" not in config:
        return norm("norm", x + mlp("layers.0.mlp", normed))
    best = linear("layers.0.mlp.gate", normed).topk(config["num_experts_per_tok"])
    for expert in range(config["num_experts"]):
        routed_mask = best.indices == expert
        share = (best.values.softmax(-1) * routed_mask).sum(-1, keepdim=True)
        x = x + share * mlp(f"layers.0.mlp.experts.{expert}", normed)
    shared = linear("layers.0.mlp.shared_expert_gate", normed).sigmoid() * mlp("layers.0.mlp.shared_expert", normed)
    return norm("norm", x + shared)


def rotated(x, config):
    rope = config["rope_parameters"]
    half = int(config["head_dim"] * rope["partial_rotary_factor"]) // 2
    angles = (torch.arange(x.shape[1])[:, None] * rope["rope_theta"] ** (-torch.arange(half) / half))[:, None]
    first, second, rest = x[..., :half], x[..., half : 2 * half], x[..., 2 * half :]
    turned = first * angles.cos() - second * angles.sin(), second * angles.cos() + first * angles.sin()
    return torch.cat([*turned, rest], -1)


def chain_logits(weights, config, taps, text, chain):
    """The logits after each token of a chain: the anchor, then drafts. taps: of the text before the anchor."""
    before, found = taps[None], []
    for count in range(1, len(chain) + 1):
        last = hidden_states(weights, config, before, torch.tensor([[*text[1:], *chain[:count]]]))[:, -1:]
        found.append(last[0, 0] @ weights.get("lm_head.weight", weights[EMBEDDING]).T)
        before = torch.cat([before, last], 1)
    return torch.stack(found).numpy()
