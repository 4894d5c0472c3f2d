"""Measures what a draft model's savings gain in time and cost in acceptance, with shuffled arms in one process.

    python -m tests.benchmarks.bench_draft_model pass
    python -m tests.benchmarks.bench_draft_model replay --target FILE --answers answers.json
    python -m tests.benchmarks.bench_draft_model coverage --target FILE --answers languages.json

`pass` times one draft of a random model with Qwen3-0.6B's sizes. `replay` lets SmolLM2-135M draft the target's greedy
answers round by round. Those are generated once, and kept in the file of `--answers`. The arm `plain` drafts as dspark
0.6.0 does. `coverage` has questions of its own, in more languages. It counts the tokens of their answers that the
shortlist of an MTP head or a draft model would lack, which bounds the loss of acceptance, and the ids of the mean list,
which decide a draft's time. The vocabulary may also be that of another GGUF, named by `--vocabulary`.
"""

import argparse
import json
import math
import random
import shutil
import tempfile
import time
from collections import Counter
from copy import replace
from pathlib import Path
from statistics import median, quantiles

import gguf
import numpy as np

from dspark.drafters import draft_model
from dspark.drafters.kind import DraftChain, DraftPolicy, LoadSettings
from dspark.drafters.mtp.kind import DEFAULT_DEPTH
from dspark.drafters.mtp.round_cost import estimate_logit_cost
from dspark.drafters.small_model.shortlist import RECENT_TOKENS, Shortlists
from dspark.models import families
from dspark.models.engines.engine import ModelEngineOptions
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
from dspark_workers.chain import ChainSampler, ProposalBuilder

DRAFT_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TOKENIZER_MODEL = "HuggingFaceTB/SmolLM3-3B"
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
COVERAGE_ANSWER_TOKENS = 176
COVERAGE_PROMPTS = {
    "English": PROMPT_SETS["people"][5:13],
    "code": PROMPT_SETS["code"][:3],
    "German": (
        *PROMPTS["German"],
        "Was waren die Ursachen der Französischen Revolution?",
        "Wie funktioniert eine Wärmepumpe?",
        "Plane eine dreitägige Reise ans Meer für eine Familie.",
        "Was sollte ich bedenken, bevor ich einen Hund aufnehme?",
        "Explain in German how vaccines train the immune system.",
    ),
    "Chinese": (
        *PROMPT_SETS["foreign"][::2],
        "什么是通货膨胀。它对普通人有什么影响。",
        "讲一个关于灯塔看守人的小故事。",
        "给第一次参加面试的人五条建议。",
        "比较一下坐火车和坐飞机旅行的优缺点。",
        "学习第二门语言有哪些好处。",
        "详细介绍一下印刷术的历史。",
        "Explain in Chinese how a search engine finds web pages.",
    ),
    "Russian": ("Почему осенью листья меняют цвет?", "Как научиться планировать семейный бюджет?"),
    "Hindi": PROMPT_SETS["foreign"][1:4:2],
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
_QWEN3_5_ATTENTION = {"head_dim": 256, "num_key_value_heads": 4}
MTP_MODELS = {
    "4B": (32, _QWEN3_5_ATTENTION | {"hidden_size": 2560, "intermediate_size": 9216}),
    "27B": (64, _QWEN3_5_ATTENTION | {"hidden_size": 5120, "intermediate_size": 17_408, "num_attention_heads": 24}),
}
"""The number of layers of two Qwen3.5 models, and their sizes."""


def load_arms(model, target, threads):
    """Return a sampler for each arm."""

    def load(shortlist, quantization, guesses_drafts):
        options = ModelEngineOptions(draft_quantization=quantization)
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
    draft = ProposalBuilder(DraftChain(0, depth, GREEDY, [text[position]]), position, Keys(0, 0, 0))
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
    shutil.copy(open_outline(TOKENIZER_MODEL).files.path("tokenizer.json"), folder)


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


def generate_answers(target, threads, prompts, max_tokens):
    """Return the tokens of each prompt and of its greedy answer, by the kind of text."""
    source = open_target(target)
    tokenizer = source.tokenizer()
    model, _ = load_for_serving(source, device="cpu", dtype="packed", max_positions=512, threads=threads)
    chats = {}
    for kind, questions in prompts.items():
        messages = [{"role": "user", "content": question} for question in questions]
        chats[kind] = [(tokenizer.encode_chat([message], enable_thinking=False), []) for message in messages]
    running = dict(enumerate(chat for of_kind in chats.values() for chat in of_kind))
    cache = model.new_cache(len(running), 512)
    columns = zip(*(prompt for prompt, _ in running.values()), strict=False)
    template_tokens = next(index for index, tokens in enumerate(columns) if len(set(tokens)) > 1)
    model.forward(cache, [Segment(0, 0, running[0][0][:template_tokens])], logit_rows=())
    for slot, (prompt, answer) in running.items():
        if slot:
            model.copy_kv(cache, 0, slot, template_tokens)
        question = Segment(slot, template_tokens, prompt[template_tokens:])
        answer.extend(model.forward(cache, [question], logit_rows=[len(question.tokens) - 1]).argmax_ids)
    while running:
        steps = [Segment(slot, len(prompt + answer) - 1, answer[-1:]) for slot, (prompt, answer) in running.items()]
        for (slot, (_, answer)), token in zip(
            list(running.items()), model.forward(cache, steps).argmax_ids, strict=True
        ):
            answer.append(token)
            if token in tokenizer.eos_ids or len(answer) >= max_tokens:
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


def load_answers(options, prompts, max_tokens):
    if not options.answers.exists():
        options.answers.write_text(json.dumps(generate_answers(options.target, options.threads, prompts, max_tokens)))
    return json.loads(options.answers.read_text())


def make_shortlists(vocab_size):
    """Return the shortlists to compare, by name. Those of MTP heads depend on the model's sizes."""
    arms = {"used pages only": Shortlists(vocab_size, None)}
    for name, (layers, sizes) in MTP_MODELS.items():
        head = replace(families.from_hf(QWEN3_0_6B | sizes), layers=1, vocab_size=vocab_size, attention_gate=True)
        logit_cost = estimate_logit_cost(head, layers, DEFAULT_DEPTH)
        arms[f"MTP head, {name}"] = Shortlists(vocab_size, None, logit_cost=logit_cost)
    return arms | {"draft model": Shortlists(vocab_size, draft_model.SHORTLIST, falls_back=True)}


def print_coverage(chats_by_kind, vocab_size):
    print("text     shortlist         tokens  missing  mean ids")
    for kind, chats in chats_by_kind.items():
        for name, lists in make_shortlists(vocab_size).items():
            missing = []
            sizes = []
            for prompt, answer in chats:
                # The first token comes from the prefill, and a shortlist holds for a whole round.
                for start in range(1, len(answer), DEFAULT_DEPTH):
                    ids = lists.choose((prompt + answer[:start])[-RECENT_TOKENS:], lists.minimal).ids
                    missing += [token not in ids for token in answer[start : start + DEFAULT_DEPTH]]
                    sizes.append(len(ids))
            print(f"{kind:9}{name:18}{len(missing):6}{np.mean(missing):9.1%}{np.mean(sizes):10,.0f}")


def measure_coverage(options):
    written_with = open_target(options.target).tokenizer()
    tokenizer = GgufSource("", options.vocabulary).tokenizer() if options.vocabulary else written_with
    chats_by_kind = {
        kind: [[tokenizer.encode(written_with.decode(tokens)) for tokens in chat] for chat in chats]
        for kind, chats in load_answers(options, COVERAGE_PROMPTS, COVERAGE_ANSWER_TOKENS).items()
    }
    print_coverage(chats_by_kind, tokenizer.vocab_size)


def measure_replay(options):
    arms = load_arms(DRAFT_MODEL, open_outline(options.target), options.threads)
    print("text     arm      tokens  acceptance length  drafts a round  drafting a round, ms")
    for kind, chats in load_answers(options, PROMPTS, ANSWER_TOKENS).items():
        totals = {name: Counter() for name in arms}
        for prompt, answer in chats:
            for name in random.sample(list(arms), len(arms)):
                totals[name] += replay(arms[name], prompt, answer)
        for name, total in totals.items():
            length, drafts, round_ms = (total[key] / total["rounds"] for key in ("tokens", "drafts", "ms"))
            print(f"{kind:9}{name:9}{total['tokens']:6}{length:19.3f}{drafts:16.2f}{round_ms:22.1f}")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--threads", type=int)
    measurements = {"pass": measure_pass, "replay": measure_replay, "coverage": measure_coverage}
    parser.add_argument("measurement", choices=measurements)
    parser.add_argument("--target", default="HuggingFaceTB/SmolLM2-1.7B-Instruct")
    parser.add_argument("--answers", type=Path, default=Path("answers.json"))
    parser.add_argument("--vocabulary", type=Path)
    arguments = parser.parse_args()
    measurements[arguments.measurement](arguments)


if __name__ == "__main__":
    main()
