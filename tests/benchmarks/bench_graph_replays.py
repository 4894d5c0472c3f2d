"""Counts the target's passes that could replay a CUDA graph, in the real engine on the clock of an assumed GPU.

    python -m tests.benchmarks.bench_graph_replays [--default-model]

llama.cpp replays a pass only if the two before it had the same number of tokens and the same padded context length.
The pair is a tiny Qwen3.5 with its MTP head. With `--default-model`, the 135M drafts real chats for the 360M, at a
head's depth and threshold. Prompt lookup is on, and prefill passes count too.
"""

import sys
from copy import replace
from pathlib import Path
from statistics import mean
from tempfile import TemporaryDirectory

from dspark.app.serving.default_pair import TARGET
from dspark.drafters.mtp.kind import STOP_BELOW
from dspark.random_models.tiny_pair import write_target_with_mtp_head
from dspark.startup.speculative import PromptLookupSettings
from dspark.targets.loading import load_for_serving
from dspark.targets.source import open_target
from dspark.training.held_out import PROMPT_SETS
from tests.dspark.drafters.mtp.heads import parts_of
from tests.support.rig import Parts, build_rig, plain_settings, with_draft_model

STEP_S = 0.02
TOKEN_STEPS = 0.1
DRAFTING_STEPS = 0.15
CONTEXT_PADDING = 256
MAX_CONTEXT = 512
ANSWER_TOKENS = 400


class Gpu:
    """A clock on which the two passes after a change of shape lose `change_steps` together."""

    def __init__(self, change_steps):
        self._change_steps = change_steps
        self._shapes = [None, None]
        self.replays = []
        self.now_s = 0.0

    def run_pass(self, size, context=1):
        shape = (size, (context - 1) // CONTEXT_PADDING)
        self.replays.append(self._shapes == [shape, shape])
        self._shapes = [self._shapes[1], shape]
        lost_steps = 0 if self.replays[-1] else self._change_steps / 2
        seconds = STEP_S * (1 + TOKEN_STEPS * (size - 1) + lost_steps)
        self.now_s += seconds
        return seconds


class TargetOnGpu:
    """A real target whose passes move the clock of `gpu`."""

    def __init__(self, model, gpu, reuses_graph):
        self._model = model
        self._gpu = gpu
        self.description = replace(model.description, reuses_graph=reuses_graph)

    def __getattr__(self, name):
        return getattr(self._model, name)

    def forward(self, cache, segments, **wanted):
        size = sum(len(segment.tokens) for segment in segments)
        self._gpu.run_pass(size, size + sum(segment.start for segment in segments))
        return self._model.forward(cache, segments, **wanted)


def serve_on_gpu(parts, change_steps=0.3, *, reuses_graph=True, lookup=True):
    """Return a rig and its GPU. Without `reuses_graph`, the planner is not told that changes of size cost anything."""
    gpu = Gpu(change_steps)
    parts = replace(parts, model=TargetOnGpu(parts.model, gpu, reuses_graph))
    rig = build_rig(
        parts,
        worker=parts.worker(length=MAX_CONTEXT, step_deadline_ms=600_000),
        settings=replace(plain_settings(slots=2, max_context=MAX_CONTEXT), adaptive_depth=True),
        copies=PromptLookupSettings() if lookup else None,
        pass_seconds=Gpu(change_steps).run_pass,
    )
    core = rig.engine.core
    run_stage = core.run_stage

    def run_on_this_clock(events, _real_ns):
        if core.stopwatch.lap == "link":
            gpu.now_s += DRAFTING_STEPS * STEP_S
        return run_stage(events, round(gpu.now_s * 1e9))

    core.run_stage = run_on_this_clock
    return rig, gpu


def report(parts, prompts, **params):
    for change_steps, reuses_graph in ((0.3, False), (0.3, True), (0.1, True)):
        rig, gpu = serve_on_gpu(parts, change_steps, reuses_graph=reuses_graph)
        answers = [
            rig.answer(prompt, max_tokens=ANSWER_TOKENS, seed=seed, **params) for seed, prompt in enumerate(prompts)
        ]
        tokens = sum(len(answer.ids) for answer in answers)
        print(
            f"a change costs {change_steps} steps, which the planner {'measures' if reuses_graph else 'ignores'}: "
            f"{mean(gpu.replays):.1%} of {len(gpu.replays)} passes replay, {tokens / len(gpu.replays):.2f} tokens "
            f"per pass, {tokens / gpu.now_s:.1f} tokens/s",
            flush=True,
        )


def report_default_model():
    source = open_target(TARGET)
    model, _ = load_for_serving(
        source, device="cpu", dtype="packed", quantization="int8", max_positions=2 * MAX_CONTEXT, threads=1
    )
    tokenizer = source.tokenizer()
    parts = with_draft_model(Parts(model, tokenizer, None, None, None, None), TARGET, "embedded", 3, STOP_BELOW)
    chats = [f"<|im_start|>user\n{prompt}<|im_end|>\n<|im_start|>assistant\n" for prompt in PROMPT_SETS["people"][:4]]
    report(parts, [tokenizer.encode(chat) for chat in chats], ignore_eos=False)


def main():
    if "--default-model" in sys.argv:
        report_default_model()
    else:
        with TemporaryDirectory() as folder:
            tiny = parts_of(write_target_with_mtp_head(Path(folder)), stop_below=None)
            report(tiny, [range(first, first + 20) for first in range(4)], temperature=0.8)


if __name__ == "__main__":
    main()
