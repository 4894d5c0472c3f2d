"""A tiny Qwen3.5 that is trained together with its MTP head. transformers computes the trunk, `plain_head` the head.

Its text is made of a few words, each of which mostly follows from the two before it by a random table. The head's
queries and keys stay random, or it would look the earlier word up itself: so it needs both the token and the hidden
state that it is given. It is taught to mistake one word for another, so that drafts are rejected too.
"""

import math

import torch
import transformers
from safetensors.torch import save_file
from torch.nn import functional as F

from dspark.random_models import tiny_hybrid
from tests.dspark.drafters.mtp import plain_head
from tests.dspark.drafters.mtp.heads import published

# llama.cpp's converter takes only tokenizers that it knows by their digest.
KNOWN_TOKENIZER = "HuggingFaceTB/SmolLM2-135M-Instruct"
WORDS = " red green blue black cat dog bird fish runs eats sees likes"
STRANGERS = 200
"""Other tokens that stand in its texts, so that it goes on with its words behind any prompt."""
STEPS, TEXTS, LENGTH, NOISE = 400, 12, 64, 0.1
_TRUNK = "model.language_model."


def train(directory):
    """Writes it in the published layout, in bf16."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(KNOWN_TOKENIZER)
    sizes = {"vocab_size": len(tokenizer), "num_hidden_layers": 2, "full_attention_interval": 2, "eos_token_id": 2}
    tiny_hybrid.write(directory, intermediate_size=256, **sizes)
    (directory / "tokenizer_config.json").unlink()
    tokenizer.save_pretrained(directory)
    weights, config = published(directory)
    words = torch.tensor(tokenizer.encode(WORDS))
    seen = torch.cat([words, torch.arange(10_000, 10_000 + STRANGERS)])
    trunk = transformers.Qwen3_5TextModel(transformers.Qwen3_5TextConfig(**config))
    trunk.load_state_dict({name.removeprefix(_TRUNK): one for name, one in weights.items() if _TRUNK in name})
    trunk.embed_tokens.requires_grad_(False)
    head = {name: one for name, one in weights.items() if name.startswith("mtp.")}
    for name, one in head.items():
        one.requires_grad_(not name.startswith(("mtp.layers.0.self_attn.q", "mtp.layers.0.self_attn.k")))
    rows = torch.zeros(len(words), config["hidden_size"], requires_grad=True)
    _fit(trunk, head, rows, config, seen)
    weights |= {_TRUNK + name: one for name, one in trunk.state_dict().items()}
    # Exact zeros in the other rows would look like an interrupted copy.
    weights["lm_head.weight"] = torch.full_like(weights["lm_head.weight"], 1e-6).index_copy(0, words, rows)
    rounded = {name: one.detach().to(torch.bfloat16) for name, one in weights.items()}
    save_file(rounded, directory / "model.safetensors", metadata={"format": "pt"})
    return directory


def _fit(trunk, head, rows, config, seen):
    """Train the trunk and the head. `rows` are the words' rows of the LM head, whose other rows are about zero."""
    random, count = torch.Generator().manual_seed(0), len(rows)
    table = torch.stack([torch.randperm(count, generator=random) for _ in range(count)], 1)
    trained = [one for one in (*trunk.parameters(), *head.values(), rows) if one.requires_grad]
    optimizer = torch.optim.AdamW(trained, 1e-2, (0.9, 0.95), weight_decay=0)
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 1e-2, STEPS, pct_start=0.1, cycle_momentum=False)
    weights, others = head | {plain_head.EMBEDDING: trunk.embed_tokens.weight}, math.log(config["vocab_size"])

    def loss(hidden, following):
        logits = F.pad(hidden @ rows.T, (0, 1), value=others)
        return F.cross_entropy(logits.flatten(0, 1), following.where(following < count, -100).flatten())

    for _ in range(STEPS):
        texts = _texts(table, random)
        hidden = trunk(seen[texts[:, :-1]], use_cache=False).last_hidden_state
        total = loss(hidden, texts[:, 1:])
        for depth in (1, 2):
            hidden = plain_head.hidden_states(weights, config, hidden[:, :-1], seen[texts[:, depth:-1]])
            total = total + loss(hidden, texts[:, depth + 1 :].clamp(min=1)) / depth**2
        optimizer.zero_grad()
        total.backward()
        torch.nn.utils.clip_grad_norm_(trained, 1.0)
        optimizer.step()
        schedule.step()


def _texts(table, random):
    count, shape = len(table), (TEXTS, LENGTH + 1)
    texts, chances = torch.randint(count, shape, generator=random), torch.rand(shape, generator=random)
    for at in range(2, LENGTH + 1):
        texts[:, at] = table[texts[:, at - 2], texts[:, at - 1]].where(chances[:, at] > NOISE, texts[:, at])
    return texts.where(chances > NOISE / 3, count + torch.randint(STRANGERS, shape, generator=random))
