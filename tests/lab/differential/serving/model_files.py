"""Tiny models whose text proves which one has answered, and the folders and the hub's cache that hold them.

Each version of each model has a letter of its own. At temperature 0 it repeats that letter for ever, by the
construction of its weights. So the right answer is known without running any of dspark's code.
"""

import hashlib
import json
import os
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
from safetensors.numpy import save
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

EOS_TEXT = "<|end|>"
EOS_ID = 256
VOCABULARY_SIZE = 288
HIDDEN_SIZE = 64
CHAT_TEMPLATE = (
    "{% for message in messages %}{{ message.role }}: {{ message.content }}<|end|>{% endfor %}"
    "{% if add_generation_prompt %}assistant: {% endif %}"
)
LONG_CONTEXT_TOKENS = 262_144
"""An answer of this length takes many minutes, so it runs until its client leaves."""
SHORT_CONTEXT_TOKENS = 256
"""A conversation fills this within two or three turns."""

DAMAGES = {
    "a broken tokenizer": ("tokenizer.json", lambda content: b"{broken"),
    "a wrong generation config": ("generation_config.json", lambda content: b'{"temperature": "x"}'),
    "truncated weights": ("model.safetensors", lambda content: content[:-1000]),
    "a missing layer": ("config.json", lambda content: content.replace(b'layers": 1', b'layers": 2')),
}
"""For each kind of damage, the file that it changes, and how."""


def build_tokenizer():
    """Return a tokenizer with one token for each byte."""
    vocabulary = {character: index for index, character in enumerate(sorted(pre_tokenizers.ByteLevel.alphabet()))}
    tokenizer = Tokenizer(models.BPE(vocabulary, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens([EOS_TEXT])
    return tokenizer


def build_weights(favorite_id):
    """Return a Llama of one layer whose best token is always `favorite_id`. The other logits depend on the prompt."""
    random = np.random.default_rng(favorite_id)

    def draw_matrix(rows):
        return random.normal(0, 0.05, (rows, HIDDEN_SIZE)).astype(np.float32)

    # The first dimension dominates every hidden state, and only the favorite's row of the head has much of it.
    embeddings = draw_matrix(VOCABULARY_SIZE)
    embeddings[:, 0] = 8
    head = draw_matrix(VOCABULARY_SIZE)
    head[favorite_id, 0] = 1
    weights = {"model.embed_tokens.weight": embeddings, "lm_head.weight": head}
    for name in ("norm", "layers.0.input_layernorm", "layers.0.post_attention_layernorm"):
        weights[f"model.{name}.weight"] = np.ones(HIDDEN_SIZE, np.float32)
    for name in ("mlp.gate", "mlp.up", "mlp.down", "self_attn.q", "self_attn.k", "self_attn.v", "self_attn.o"):
        weights[f"model.layers.0.{name}_proj.weight"] = draw_matrix(HIDDEN_SIZE)
    return weights


def build_files(letter, context_tokens):
    """Return the files of the model that repeats `letter`, by their names."""
    tokenizer = build_tokenizer()
    config = {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "num_hidden_layers": 1,
        "vocab_size": VOCABULARY_SIZE,
        "hidden_size": HIDDEN_SIZE,
        "intermediate_size": HIDDEN_SIZE,
        "num_attention_heads": 2,
        "max_position_embeddings": context_tokens,
        "rms_norm_eps": 1e-6,
        "hidden_act": "silu",
        "tie_word_embeddings": False,
        "eos_token_id": EOS_ID,
    }
    return {
        "config.json": json.dumps(config).encode(),
        "generation_config.json": json.dumps({"eos_token_id": EOS_ID}).encode(),
        "tokenizer.json": tokenizer.to_str().encode(),
        "tokenizer_config.json": json.dumps({"chat_template": CHAT_TEMPLATE, "eos_token": EOS_TEXT}).encode(),
        "model.safetensors": save(build_weights(tokenizer.token_to_id(letter))),
    }


@dataclass(eq=False)
class StoredModel:
    """A model's files in `folder`, which is a plain folder or a repository of the hub's cache."""

    name: str
    """The name under which the gateway lists it."""
    folder: Path
    hiding_place: Path
    context_tokens: int
    letters: list[str] = field(default_factory=list)
    """The letter of each version so far. The last is the one on disk."""
    is_damaged: bool = False
    is_hidden: bool = False

    @property
    def is_intact(self):
        return not (self.is_damaged or self.is_hidden)

    def update(self, letter):
        """Replace the files by those of a new version, which also repairs them."""
        self.letters.append(letter)
        self.is_damaged = False
        self._write(build_files(letter, self.context_tokens))

    def damage(self, kind):
        file_name, change = DAMAGES[kind]
        files = build_files(self.letters[-1], self.context_tokens)
        files[file_name] = change(files[file_name])
        self.is_damaged = True
        self._write(files)

    def hide(self):
        """Move the files away, as if their disk were unmounted."""
        self.folder.rename(self.hiding_place)
        self.is_hidden = True

    def bring_back(self):
        self.hiding_place.rename(self.folder)
        for config in self.folder.rglob("config.json"):
            config.touch()  # only changed files end the gateway's refusal of a model that has failed meanwhile
        self.is_hidden = False

    def _write(self, files):
        if self.folder.name.startswith("models--"):
            add_commit(self.folder, files)
            return
        self.folder.mkdir(parents=True, exist_ok=True)
        for name, content in files.items():
            (self.folder / name).unlink(missing_ok=True)  # a server may have mapped the old file
            (self.folder / name).write_bytes(content)


def add_commit(repository, files):
    """Store a new commit in the hub's cache, as the hub's client does."""
    commit = hashlib.sha1(b"".join(files.values())).hexdigest()
    snapshot = repository / "snapshots" / commit
    for folder in (snapshot, repository / "blobs", repository / "refs"):
        folder.mkdir(parents=True, exist_ok=True)
    for name, content in files.items():
        blob = repository / "blobs" / hashlib.sha256(content).hexdigest()
        if not blob.exists():
            blob.write_bytes(content)
        if not (snapshot / name).exists():
            (snapshot / name).symlink_to(os.path.relpath(blob, snapshot))
    (repository / "refs/main").write_text(commit)
