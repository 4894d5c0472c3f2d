"""Runs the real engine on the clock of an assumed GPU, and counts the passes that could replay a CUDA graph.

llama.cpp replays a pass only if the two before it had the same number of tokens and the same padded context length.
"""

from copy import replace

from dspark.startup.speculative import PromptLookupSettings
from tests.support.rig import build_rig, plain_settings

STEP_S = 0.02
TOKEN_STEPS = 0.1
DRAFTING_STEPS = 0.15
CONTEXT_PADDING = 256
MAX_CONTEXT = 512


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
