"""Tiny drafters in code that is not ours: Z Lab's `dflash` package, and the Gemma 4 layers of `transformers`.

Each writes a checkpoint, and gives `logits(taps, previous)`: the row behind each token of `previous`, the anchor first.
"""

import json

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch.nn import functional as F

MASK, VOCAB, WIDTH = 11, 288, 64
SIZES = {"hidden_size": WIDTH, "num_hidden_layers": 2, "num_attention_heads": 4, "num_key_value_heads": 2}
SIZES |= {"head_dim": 32, "intermediate_size": 96, "vocab_size": VOCAB, "max_position_embeddings": 512}
SECOND = {"conv_kernel_size": 3, "conv_group_size": 16, "selector_rank": 8, "selector_top_k": 16}


def randomised(model, scale=0.2):
    noise = torch.Generator().manual_seed(1)
    for name, weight in model.state_dict().items():
        drawn = torch.randn(weight.shape, generator=noise)
        weight.copy_(1 + 0.2 * drawn if name.endswith(("norm.weight", "scalar")) else scale * drawn)
    return model.eval()


def rewrite(directory, change):
    file = directory / "config.json"
    file.write_text(json.dumps(change(json.loads(file.read_text()))))


class DFlash:
    """A DFlash drafter whose `dflash_config` has the fields `nested`. With those of `SECOND` it is a DFlash 2."""

    def __init__(self, target, nested=(), scale=0.2, **fields):
        self.package = pytest.importorskip("dflash.model", reason="pip install --no-deps dflash==0.1.0")
        nested = {"mask_token_id": MASK, "target_layer_ids": [0, 2], "block_size": 8} | dict(nested)
        nested = {name: value for name, value in nested.items() if value is not None}
        config = self.package.Qwen3Config(**SIZES | fields, num_target_layers=4, dflash_config=nested)
        self.second = "selector_rank" in nested
        made = self.package.DFlash2DraftModel if self.second else self.package.DFlashDraftModel
        self.model, self.scale = randomised(made(config), scale), nested.get("input_embedding_scale", 1)
        weights = load_file(target / "model.safetensors")
        weights = {name.replace(".language_model", ""): weight.float() for name, weight in weights.items()}
        self.embedding, self.head = weights["model.embed_tokens.weight"], weights["lm_head.weight"]

    def save(self, directory):
        self.model.save_pretrained(directory)
        return directory

    def rows(self, taps, anchors, positions, mask=None):
        """Hidden rows and base logits of the drafts."""
        ids = F.pad(anchors[:, None], (0, self.model.block_size - 1), value=MASK)
        hidden = self.model(positions, mask, self.embedding[ids] * self.scale, taps)[:, 1:]
        return hidden, self.model.compute_logits(hidden, lambda rows: rows @ self.head.T)

    @torch.no_grad()
    def block(self, taps, anchor):
        """Hidden rows and base logits of one request's drafts."""
        positions = torch.arange(len(taps) + self.model.block_size)
        (hidden,), (base,) = self.rows(taps[None], torch.tensor([anchor]), positions[None])
        return hidden, base

    def logits(self, taps, previous):
        hidden, base = self.block(taps, previous[0])
        return self.select(hidden, base, previous) if self.second else base

    @torch.no_grad()
    def select(self, hidden, base, previous):
        """Log-probabilities after DFlash 2's selector."""
        previous = torch.tensor(previous)
        _, candidates, q = self.model.candidate_selector.select(hidden[:, None], base[:, None], previous, 1.0)
        return torch.zeros_like(base).scatter(1, candidates[:, 0], q[:, 0]).log()


class Gemma4:
    """DeepSpec's drafter is a Gemma 4 text model whose layers see context rows in place of their normed input.

    The few lines around it follow DeepSpec's `Gemma4DSparkModel`.
    """

    BLOCK, CAP = 7, 9.0

    def __init__(self, target=None, **fields):
        from transformers import Gemma4TextConfig, Gemma4TextModel

        own = {"head_dim": 8, "global_head_dim": 32, "num_global_key_value_heads": 1, "attention_k_eq_v": True}
        own |= {"layer_types": ["full_attention"] * 2, "hidden_size_per_layer_input": 0}
        self.config = Gemma4TextConfig(**SIZES | own | fields, final_logit_softcapping=self.CAP)
        self.model = randomised(Gemma4TextModel(self.config))
        shapes = {"fc.weight": (WIDTH, 2 * WIDTH), "hidden_norm.weight": (WIDTH,), "lm_head.weight": (VOCAB, WIDTH)}
        shapes |= {f"markov_head.markov_w{i}.weight": (VOCAB, WIDTH) for i in (1, 2)}
        shapes |= {"confidence_head.proj.weight": (1, 2 * WIDTH), "confidence_head.proj.bias": (1,)}
        noise = torch.Generator().manual_seed(2)
        self.heads = {name: 0.5 * torch.randn(shape, generator=noise) for name, shape in shapes.items()}

    def save(self, directory):
        self.config.save_pretrained(directory)
        added = {"architectures": ["Gemma4DSparkModel"], "target_layer_ids": [0, 2], "num_target_layers": 4}
        added |= {"mask_token_id": MASK, "block_size": self.BLOCK, "markov_rank": WIDTH}
        rewrite(directory, lambda raw: raw | added)
        save_file(self.model.state_dict() | self.heads, directory / "model.safetensors")
        return directory

    @torch.no_grad()
    def logits(self, taps, previous):
        w, rows = self.heads, len(taps) + self.BLOCK
        context = F.rms_norm(taps @ w["fc.weight"].T, (WIDTH,), w["hidden_norm.weight"], self.config.rms_norm_eps)

        def with_context(module, inputs, normed):
            return torch.cat([context[None], normed[:, len(taps) :]], dim=1)

        hooks = [layer.input_layernorm.register_forward_hook(with_context) for layer in self.model.layers]
        ids = torch.tensor([[0] * len(taps) + [previous[0]] + [MASK] * (self.BLOCK - 1)])
        everything = {"full_attention": torch.zeros(1, 1, rows, rows)}
        hidden = self.model(ids, attention_mask=everything, use_cache=False).last_hidden_state[0, len(taps) :]
        for hook in hooks:
            hook.remove()
        bias = w["markov_head.markov_w1.weight"][previous] @ w["markov_head.markov_w2.weight"].T
        return (hidden @ w["lm_head.weight"].T / self.CAP).tanh() * self.CAP + bias
