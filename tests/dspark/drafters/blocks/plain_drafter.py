"""A DSpark drafter written from the paper in numpy, a row and a head at a time. It shares no code with the product."""

import numpy as np


def sigmoid(x):
    return 1 / (1 + np.exp(-x))


def plain_draft(w, taps, previous, *, mask, rows, head="vanilla", windows=(0, 0), causal=(), slower=1):
    """Logits and confidence logits behind each of `previous`, the anchor first, from the last rows of the block."""
    size = len(w["layers.0.self_attn.q_norm.weight"])

    def norm(x, name):
        return x / np.sqrt((x * x).mean(-1, keepdims=True) + 1e-5) * w[f"{name}.weight"]

    def times(x, name):
        return x @ w[f"{name}.weight"].T + w.get(f"{name}.bias", 0)

    def rotated(x, name, position):
        real, imaginary = np.split(norm(times(x, f"{name}_proj").reshape(-1, size), f"{name}_norm"), 2, axis=1)
        return (real + 1j * imaginary) * np.exp(1j * position / slower / 500 ** (np.arange(0, size, 2) / size))

    n, context = len(taps), norm(times(taps, "fc"), "hidden_norm")
    x = w["embed_tokens.weight"][[previous[0]] + [mask] * (rows - 1)]
    for layer, window in enumerate(windows):
        at = f"layers.{layer}."
        every = np.vstack([context, norm(x, at + "input_layernorm")])
        keys = np.array([rotated(row, at + "self_attn.k", position) for position, row in enumerate(every)])
        values = times(every, at + "self_attn.v_proj").reshape(len(every), -1, size)
        for j in range(rows):
            seen = slice(max(0, n - window) if window else 0, n + j + 1 if layer in causal else None)
            queries, mixed = rotated(every[n + j], at + "self_attn.q", n + j), []
            for number, query in enumerate(queries):
                shared = number * keys.shape[1] // len(queries)
                weights = np.exp((keys[seen, shared] @ query.conj()).real / np.sqrt(size))
                mixed += list(weights @ values[seen, shared] / weights.sum())
            x[j] += times(np.array(mixed), at + "self_attn.o_proj")
        normed = norm(x, at + "post_attention_layernorm")
        gate = times(normed, at + "mlp.gate_proj")
        x += times(gate * sigmoid(gate) * times(normed, at + "mlp.up_proj"), at + "mlp.down_proj")
    logits, confidences, state = [], [], np.zeros_like(w["markov_head.markov_w1.weight"][0])
    for h, e in zip(norm(x, "norm")[-len(previous) :], w["markov_head.markov_w1.weight"][previous], strict=True):
        confidences.append(times(np.r_[h, e], "confidence_head.proj")[0])
        mixed = e
        if head == "gated":
            mixed = e * sigmoid(times(np.r_[h, e], "markov_head.gate_proj"))
        if head == "rnn":
            g, c, o = np.split(times(np.r_[state, e, h], "markov_head.joint_proj"), 3)
            state, mixed = sigmoid(g) * state + (1 - sigmoid(g)) * np.tanh(c), np.tanh(o)
        logits.append(times(h, "lm_head") + times(mixed, "markov_head.markov_w2"))
    return np.array(logits), np.array(confidences)
