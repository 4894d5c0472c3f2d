"""Measures what guessing a draft model's next tokens saves, with shuffled arms in one process.

    python -m tests.benchmarks.bench_guesses --target FILE --answers answers.json

SmolLM2-135M drafts the target's greedy answers round by round, as in `bench_draft_model replay`, which shares the file
of `--answers`. The arms differ in the source of the guesses, and the last also has the lower default of `--stop-below`
that n-gram guesses allow. Passes and their tokens are counted at the model.
"""

import argparse
import random
from collections import Counter
from pathlib import Path

from dspark.drafters import draft_model
from dspark.drafters.kind import LoadSettings
from dspark.models.engines.engine import ModelEngineOptions
from dspark.targets.outline import open_outline
from dspark_workers.chain import ChainSampler
from tests.benchmarks.bench_draft_model import ANSWER_TOKENS, PROMPTS, load_answers, replay

DRAFT_MODEL = Path("HuggingFaceTB/SmolLM2-135M-Instruct")


class Arm:
    """A draft model, with the totals of what it has drafted."""

    def __init__(self, target, options, stop_below):
        engine_options = ModelEngineOptions(draft_quantization=options.quantization)
        loading = LoadSettings(
            "cpu", "packed", 1, 768, options.threads, stop_below=stop_below, engine_options=engine_options
        )
        self.drafter = draft_model.load(DRAFT_MODEL, target, loading)
        self.sampler = ChainSampler(self.drafter, target.config.vocab_size)
        self.totals = Counter()
        self.drafter.ngram_guesser.guess_continuation([0])  # builds the index, which no round should be charged
        model = self.drafter._contexts._model
        self._forward = model.forward
        model.forward = self._count_pass

    def _count_pass(self, cache, segments, logit_rows):
        if logit_rows:  # a prompt's prefill asks for none
            self.totals.update(passes=1, rows=len(segments[0].tokens))
        return self._forward(cache, segments, logit_rows=logit_rows)


def load_arms(options):
    target = open_outline(options.target)
    default = Arm(target, options, stop_below=None)
    usual_stop_below = default.drafter.stop_below
    lookup = Arm(target, options, usual_stop_below)
    lookup.drafter.ngram_guesser = None
    return {"lookup": lookup, "n-grams": Arm(target, options, usual_stop_below), "default": default}


def measure(options):
    arms = load_arms(options)
    print("text     arm      rounds  acceptance length  drafts  passes  their tokens  ms a round")
    for kind, chats in load_answers(options, PROMPTS, ANSWER_TOKENS).items():
        for prompt, answer in chats:
            for arm in random.sample(list(arms.values()), len(arms)):
                arm.totals.update(replay(arm.sampler, prompt, answer))
        for name, arm in arms.items():
            rounds = arm.totals["rounds"]
            length, drafts, passes, rows, round_ms = (
                arm.totals[key] / rounds for key in ("tokens", "drafts", "passes", "rows", "ms")
            )
            print(f"{kind:9}{name:9}{rounds:6}{length:19.3f}{drafts:8.2f}{passes:8.2f}{rows:14.2f}{round_ms:12.1f}")
            arm.totals.clear()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--threads", type=int)
    parser.add_argument("--target", default="HuggingFaceTB/SmolLM2-1.7B-Instruct")
    parser.add_argument("--answers", type=Path, default=Path("answers.json"))
    parser.add_argument("--quantization", choices=("int5", "int8"), default="int5")
    measure(parser.parse_args())


if __name__ == "__main__":
    main()
