"""Shows why a DSpark drafter loses acceptance in a long chat, by replaying greedy answers with several contexts.

    python -m tests.benchmarks.bench_long_chat FILE

The target answers each question twice: in a short chat that has nothing else, and after the history of
`dspark bench spec --case behind_TOKENS`. The drafter then drafts these answers from different selections of the taps.
Each answer is also teacher-forced in the other chat, which separates the effect of its text from that of the taps.
Drafts are counted and not timed, so the machine need not be idle.
"""

import argparse
import sys
from dataclasses import dataclass
from itertools import count

import numpy as np

from dspark.bench.history import history
from dspark.drafters.blocks import dspark_checkpoint
from dspark.drafters.draft_window import window_of
from dspark.drafters.kind import DraftChain, LoadSettings
from dspark.models.segments import Segment
from dspark.sampling.philox import Keys
from dspark.startup import speculative
from dspark.targets.loading import load_for_serving
from dspark.targets.source import open_target
from dspark.training.held_out import PROMPT_SETS
from dspark_workers.chain import ChainSampler, ProposalBuilder
from tests.benchmarks.bench_draft_model import GREEDY

ANSWER_TOKENS = 64
MAX_TURN_TOKENS = 256
CHUNK_TOKENS = 256
WINDOW_SIZES = (64, 128, 256, 512)


@dataclass
class Chat:
    """A finished chat. It has taps for all its tokens but the last."""

    tokens: list
    answer_start: int
    taps: np.ndarray


class TappedTarget:
    """Answers questions after one history, which it prefills only once."""

    def __init__(self, model, tokenizer, tap_layers, history_tokens):
        self._model = model
        self._tokenizer = tokenizer
        self._tap_layers = tap_layers
        self._history = history(history_tokens, lambda messages: len(tokenizer.encode_chat(messages)))
        self._cache = model.new_cache(1, history_tokens + MAX_TURN_TOKENS)
        prompt = self._encode("Why?")
        other_prompt = self._encode("How?")
        self.question_start = next(index for index in count() if prompt[index] != other_prompt[index])
        shared = prompt[: self.question_start]
        starts = range(0, len(shared), CHUNK_TOKENS)
        self._shared_taps = [self._forward(start, shared[start : start + CHUNK_TOKENS])[1] for start in starts]

    def answer(self, question):
        tokens = self._encode(question)
        answer_start = len(tokens)
        taps = list(self._shared_taps)
        computed_tokens = self.question_start
        for _ in range(ANSWER_TOKENS):
            logits, new_taps = self._forward(computed_tokens, tokens[computed_tokens:])
            computed_tokens = len(tokens)
            taps.append(new_taps)
            tokens.append(int(logits.argmax()))
            if tokens[-1] in self._tokenizer.eos_ids:
                break
        return Chat(tokens, answer_start, np.concatenate(taps))

    def force_answer(self, question, other_chat):
        """Return this history's chat with the answer of `other_chat`."""
        prompt = self._encode(question)
        tokens = prompt + other_chat.tokens[other_chat.answer_start :]
        _, taps = self._forward(self.question_start, tokens[self.question_start : -1])
        return Chat(tokens, len(prompt), np.concatenate([*self._shared_taps, taps]))

    def _encode(self, question):
        return self._tokenizer.encode_chat([*self._history, {"role": "user", "content": question}])

    def _forward(self, start, tokens):
        """Return copies of the last token's logits and of all taps."""
        segments = [Segment(0, start, tokens)]
        output = self._model.forward(self._cache, segments, logit_rows=[len(tokens) - 1], tap_layers=self._tap_layers)
        return np.array(output.logits[0]), np.array(output.taps)


def select_window(window):
    """Return a function that lists the positions which `window` holds of a context of a given length."""

    def select(length):
        first = window.first_kept_position(length)
        return np.r_[: min(window.opening, first), first:length]

    return select


def replay(sampler, chat, select_positions, depth):
    """Draft one answer as if the target verified every draft, and return the accepted drafts and the steps."""
    drafter = sampler.drafter
    position = chat.answer_start
    steps = 0
    while position < len(chat.tokens) - 1:
        taps = chat.taps[select_positions(position)]
        drafter.open(0, None)
        drafter.add_tokens(0, 0, chat.tokens[:position])
        drafter.slide_window(0, position - len(taps))
        drafter.add_taps(0, position - len(taps), taps)
        draft = ProposalBuilder(DraftChain(0, depth, GREEDY, [chat.tokens[position]]), position, Keys(0, 0, 0))
        sampler.sample([draft])
        assert draft.error is None, draft.error
        steps += 1
        position += 1
        for token in draft.proposal.tokens[: draft.drawn]:
            if position == len(chat.tokens) - 1 or token != chat.tokens[position]:
                break
            position += 1
    return position - chat.answer_start - steps, steps


def print_acceptance(counts_by_arm):
    """Print each arm's accepted drafts per step, and its ratio to the first arm with a bootstrap's standard error."""
    counts = np.array(list(counts_by_arm.values()))  # [arm, question, (accepted, steps)]
    question_count = counts.shape[1]

    def compute_rates(questions):
        accepted, steps = counts[:, questions].sum(axis=1).T
        return accepted / steps

    rates = compute_rates(np.arange(question_count))
    samples = np.random.default_rng(0).integers(question_count, size=(2000, question_count))
    sampled_rates = np.array([compute_rates(questions) for questions in samples])
    errors = (sampled_rates / sampled_rates[:, :1]).std(axis=0)
    print(f"{question_count} questions")
    for name, rate, error in zip(counts_by_arm, rates, errors, strict=True):
        print(f"{name:36}{rate:.3f} accepted drafts a step, ratio {rate / rates[0]:.3f} ± {error:.3f}")


def measure(options):
    source = open_target(options.target)
    spec = speculative.read_drafter(speculative.parse(options.speculative_config), options.target, source.config).config
    drafter = dspark_checkpoint.load(spec.location, source, LoadSettings("cpu", "packed", 1, max(WINDOW_SIZES)))
    sampler = ChainSampler(drafter, source.config.vocab_size)
    max_positions = options.history_tokens + MAX_TURN_TOKENS
    model, _ = load_for_serving(source, device="cpu", dtype="packed", max_positions=max_positions)
    short = TappedTarget(model, source.tokenizer(), spec.target_layer_ids, 0)
    long = TappedTarget(model, source.tokenizer(), spec.target_layer_ids, options.history_tokens)

    def select_last_turn(length):
        """The system prompt and the last turn: the drafter sees the same prompt as in the short chat."""
        return np.r_[: short.question_start, long.question_start : length]

    windows = {size: select_window(window_of(spec, size)) for size in WINDOW_SIZES}
    default_window = select_window(window_of(spec, spec.draft_window))
    counts_by_arm = {}
    for number, question in enumerate(PROMPT_SETS["people"][: options.prompts], start=1):
        print(f"question {number}", file=sys.stderr)
        short_chat = short.answer(question)
        long_chat = long.answer(question)
        arms = {
            "short chat": (short_chat, default_window),
            **{f"long chat, window of {size}": (long_chat, window) for size, window in windows.items()},
            "long chat, only the last turn": (long_chat, select_last_turn),
            "long chat, the short one's answer": (long.force_answer(question, short_chat), default_window),
            "short chat, the long one's answer": (short.force_answer(question, long_chat), default_window),
        }
        for name, (chat, select_positions) in arms.items():
            counts_by_arm.setdefault(name, []).append(replay(sampler, chat, select_positions, spec.default_depth))
    print_acceptance(counts_by_arm)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("target", help="a model for which dspark ships a drafter")
    parser.add_argument("--speculative-config", default="{}", help="names another DSpark drafter, as for a server")
    parser.add_argument("--prompts", type=int, default=48)
    parser.add_argument("--history-tokens", type=int, default=7000)
    measure(parser.parse_args())


if __name__ == "__main__":
    main()
