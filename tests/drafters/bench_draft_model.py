"""Measures what a draft model's savings gain in time and cost in acceptance, with shuffled arms in one process.

    python -m tests.drafters.bench_draft_model pass
    python -m tests.drafters.bench_draft_model replay --target FILE --answers answers.json
    python -m tests.drafters.bench_draft_model coverage --target FILE --answers answers.json

`pass` times one draft of a random model with Qwen3-0.6B's sizes. `replay` lets SmolLM2-135M draft the target's greedy
answers round by round. Those are generated once, and kept in the file of `--answers`. The arm `plain` drafts as dspark
0.6.0 does. `coverage` counts the tokens of those answers that a sibling's shortlist would lack. That bounds its loss of
acceptance for a large vocabulary, which may also be that of another GGUF, named by `--vocabulary`.
"""

import argparse
import json
import math
import random
import shutil
import tempfile
import time
from collections import Counter
from pathlib import Path
from statistics import median, quantiles

import gguf
import numpy as np

from dspark.drafters import draft_model
from dspark.drafters.kind import Chain, DraftPolicy, LoadSettings
from dspark.drafters.small_model.shortlist import RECENT, Shortlists
from dspark.models import families
from dspark.models.engines.engine import Options
from dspark.models.files import safetensors_file
from dspark.models.files.gguf_target import GgufSource
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.segments import Segment
from dspark.models.shapes import target_shapes
from dspark.sampling.philox import Keys
from dspark.targets.loading import load_for_serving
from dspark.targets.outline import open_outline
from dspark.targets.source import open_target
from dspark.training.held_out import PROMPT_SETS
from dspark_proto import Lane
from dspark_workers.chain import ChainSampler, Draft

GREEDY = DraftPolicy(0, 1, Lane.GREEDY)
DEPTH = 8
ANSWER_TOKENS = 96
PROMPTS = {
    "English": PROMPT_SETS["people"][:12],
    "code": PROMPT_SETS["code"][:6],
    "German": (
        "Erkläre auf Deutsch, warum das Meer salzig ist.",
        "Schreibe eine E-Mail an meine Chefin, dass ich nächste Woche drei Tage Urlaub brauche.",
        "Gib mir fünf Ratschläge für einen guten Schlaf.",
        "Erzähle eine kurze Geschichte über einen Bauern und seinen Ochsen.",
    ),
    "Chinese": PROMPT_SETS["foreign"][:4:2],
}
QWEN3_0_6B = {
    "architectures": ["Qwen3ForCausalLM"],
    "model_type": "qwen3",
    "vocab_size": 151_936,
    "hidden_size": 1024,
    "intermediate_size": 3072,
    "num_hidden_layers": 28,
    "num_attention_heads": 16,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "max_position_embeddings": 40_960,
    "rms_norm_eps": 1e-6,
    "rope_theta": 1e6,
    "tie_word_embeddings": True,
    "eos_token_id": 0,
}


def load_arms(model, target, threads):
    """Return a sampler for each arm."""

    def load(shortlist, quantization, guesses_drafts):
        options = Options(draft_quantization=quantization)
        loading = LoadSettings("cpu", "packed", 1, 768, threads, shortlist=shortlist, engine_options=options)
        drafter = draft_model.load(Path(model), target, loading)
        drafter.guesses_drafts = guesses_drafts
        drafter.ngram_guesser = None  # it would lengthen the chains; `bench_guesses` measures it
        return ChainSampler(drafter, target.config.vocab_size)

    return {
        "plain": load(shortlist=0, quantization="int8", guesses_drafts=False),
        "8 bits": load(shortlist=None, quantization="int8", guesses_drafts=True),
        "5 bits": load(shortlist=None, quantization="int5", guesses_drafts=True),
    }


def prefill(sampler, prompt):
    sampler.drafter.open(0, None)
    sampler.drafter.add_tokens(0, 0, prompt)
    while sampler.drafter.catch_up():
        pass


def time_round(sampler, text, position, depth):
    """Return the drafts after the anchor at `position`, and the milliseconds that they took."""
    sampler.drafter.add_tokens(0, 0, text[:position])
    draft = Draft(Chain(0, depth, GREEDY, [text[position]]), position, Keys(0, 0, 0))
    started_s = time.perf_counter()
    sampler.sample([draft])
    elapsed_ms = 1e3 * (time.perf_counter() - started_s)
    assert draft.error is None, draft.error
    return draft.proposal.tokens[: draft.drawn], elapsed_ms


def write_random_qwen(folder):
    """Write the model in bf16. SmolLM3's tokenizer gives English text nearly the ids that Qwen's does."""
    bf16 = gguf.GGMLQuantizationType.BF16
    values = gguf.quantize(np.random.default_rng(0).normal(0, 0.02, 100_003).astype(np.float32), bf16)
    tensors = {
        name: StoredTensor(int(bf16), np.resize(values, 2 * math.prod(shape)).reshape(*shape[:-1], -1), shape)
        for name, shape in target_shapes(families.from_hf(QWEN3_0_6B)).items()
    }
    safetensors_file.write(Path(folder, "model.safetensors"), tensors)
    Path(folder, "config.json").write_text(json.dumps(QWEN3_0_6B))
    shutil.copy(open_outline("HuggingFaceTB/SmolLM3-3B").files.path("tokenizer.json"), folder)


def measure_pass(options):
    with tempfile.TemporaryDirectory() as folder:
        write_random_qwen(folder)
        outline = open_outline(folder)
        text = outline.tokenizer().encode("\n".join(PROMPT_SETS["people"]))
        arms = load_arms(folder, outline, options.threads)
    positions = range(200, 260)
    times_ms = {name: [] for name in arms}
    for sampler in arms.values():
        prefill(sampler, text[: positions.start])
    for position in positions:
        for name in random.sample(list(arms), len(arms)):
            times_ms[name].append(time_round(arms[name], text, position, depth=1)[1])
    for name, times in times_ms.items():
        ratios = quantiles(np.divide(times, times_ms["plain"]))
        print(f"{name:8}{median(times):6.1f} ms; quartiles of its ratio to plain:", *(f"{one:.3f}" for one in ratios))


def generate_answers(target, threads):
    """Return the tokens of each prompt and of its greedy answer, by the kind of text."""
    source = open_target(target)
    tokenizer = source.tokenizer()
    model, _ = load_for_serving(source, device="cpu", dtype="packed", max_positions=512, threads=threads)
    chats = {}
    for kind, questions in PROMPTS.items():
        messages = [{"role": "user", "content": question} for question in questions]
        chats[kind] = [(tokenizer.encode_chat([message], enable_thinking=False), []) for message in messages]
    running = dict(enumerate(chat for of_kind in chats.values() for chat in of_kind))
    cache = model.new_cache(len(running), 512)
    for slot, (prompt, answer) in running.items():
        answer.extend(model.forward(cache, [Segment(slot, 0, prompt)], logit_rows=[len(prompt) - 1]).best)
    while running:
        steps = [Segment(slot, len(prompt + answer) - 1, answer[-1:]) for slot, (prompt, answer) in running.items()]
        for (slot, (_, answer)), token in zip(list(running.items()), model.forward(cache, steps).best, strict=True):
            answer.append(token)
            if token in tokenizer.eos_ids or len(answer) >= ANSWER_TOKENS:
                del running[slot]
    return chats


def replay(sampler, prompt, answer):
    """Draft one answer as if the target verified every draft, and return the totals."""
    prefill(sampler, prompt)
    text = prompt + answer
    position = len(prompt)
    totals = Counter(tokens=len(answer) - 1)
    while position < len(text) - 1:
        drafts, elapsed_ms = time_round(sampler, text, position, DEPTH)
        totals.update(rounds=1, drafts=len(drafts), ms=elapsed_ms)
        position += 1
        while drafts and text[position : position + 1] == [drafts.pop(0)]:
            position += 1
    return totals


def load_answers(options):
    if not options.answers.exists():
        options.answers.write_text(json.dumps(generate_answers(options.target, options.threads)))
    return json.loads(options.answers.read_text())


def measure_coverage(options):
    written_with = open_target(options.target).tokenizer()
    tokenizer = GgufSource("", options.vocabulary).tokenizer() if options.vocabulary else written_with
    arms = {
        "MTP head": Shortlists(tokenizer.vocab_size, None),
        "draft model": Shortlists(tokenizer.vocab_size, draft_model.SHORTLIST, falls_back=True),
    }
    print("text     shortlist    tokens  missing  share of the vocabulary")
    for kind, chats in load_answers(options).items():
        encoded = [[tokenizer.encode(written_with.decode(tokens)) for tokens in chat] for chat in chats]
        for name, lists in arms.items():
            missing = []
            shares = []
            for prompt, answer in encoded:
                for index, token in enumerate(answer):
                    anchor_index = index - index % 3  # a shortlist holds for a whole round
                    ids = lists.after((prompt + answer[:anchor_index])[-RECENT:], lists.minimal).ids
                    missing.append(token not in ids)
                    shares.append(len(ids) / tokenizer.vocab_size)
            print(f"{kind:9}{name:13}{len(missing):6}{np.mean(missing):9.1%}{np.mean(shares):25.0%}")


def measure_replay(options):
    arms = load_arms("HuggingFaceTB/SmolLM2-135M-Instruct", open_outline(options.target), options.threads)
    print("text     arm      tokens  acceptance length  drafts a round  drafting a round, ms")
    for kind, chats in load_answers(options).items():
        totals = {name: Counter() for name in arms}
        for prompt, answer in chats:
            for name in random.sample(list(arms), len(arms)):
                totals[name] += replay(arms[name], prompt, answer)
        for name, total in totals.items():
            length, drafts, round_ms = (total[key] / total["rounds"] for key in ("tokens", "drafts", "ms"))
            print(f"{kind:9}{name:9}{total['tokens']:6}{length:19.3f}{drafts:16.2f}{round_ms:22.1f}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--threads", type=int)
    measurements = {"pass": measure_pass, "replay": measure_replay, "coverage": measure_coverage}
    parser.add_argument("measurement", choices=measurements)
    parser.add_argument("--target", default="HuggingFaceTB/SmolLM2-1.7B-Instruct")
    parser.add_argument("--answers", type=Path, default=Path("answers.json"))
    parser.add_argument("--vocabulary", type=Path)
    arguments = parser.parse_args()
    measurements[arguments.measurement](arguments)
