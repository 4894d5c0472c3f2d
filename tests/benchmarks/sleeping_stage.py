"""Runs `dspark`, but its packed passes only sleep for the time that SmolLM3-3B's layers would take on one core.

Everything else is real: the engine, the embedding, the micro-batches and their links. The logits mean nothing.
"""

import json
import os
import time
from collections import defaultdict

from dspark import cli
from dspark.models.engines.packed.network import PackedNetwork
from dspark_spark.stages import follower
from tests.lab import saved_plots

LAYERS = 36
HIDDEN_SIZE = 2048
PASS_S = 0.090
"""The time that a pass over all layers takes besides that of its tokens, mostly to read the weights."""
TOKEN_S = 0.022
ATTENTION_DOUBLING_TOKENS = 9500
"""The position at which a token's attention takes as long as its products with weights."""
LOG_VARIABLE = "SLEEPING_STAGE_LOG"
"""The environment variable with a file to which every stage appends its passes."""


def sleep_for_pass(network, _cache, segments, _threads):
    work = sum(
        len(one.tokens) * (1 + (one.start + len(one.tokens) / 2) / ATTENTION_DOUBLING_TOKENS) for one in segments
    )
    started_s = time.monotonic()
    time.sleep((PASS_S + TOKEN_S * work) * network.config.layers / LAYERS)
    if log := os.environ.get(LOG_VARIABLE):
        with open(log, "a") as file:
            print(json.dumps([os.getpid(), started_s, time.monotonic(), len(segments[0].tokens)]), file=file)


def draw_passes(log, file):
    """Draw the logged passes with a row for each stage. A micro-batch has the same colour in all rows."""
    from dspark.process.output import plots

    passes_by_stage = defaultdict(list)  # in the order in which the first micro-batch reaches them
    for pid, *timed in map(json.loads, log.read_text().splitlines()):
        passes_by_stage[pid].append(timed)
    rows = list(passes_by_stage.values())
    origin_s = rows[0][0][0]
    figure = plots.new_figure(7.5, 2.8)
    axes = figure.subplots()
    for row, passes in enumerate(rows):
        spans = [(start_s - origin_s, end_s - start_s) for start_s, end_s, _ in passes]
        colours = [saved_plots.RED if number % 8 == 0 else saved_plots.BLUE for number in range(len(passes))]
        axes.broken_barh(spans, (row - 0.4, 0.8), facecolors=colours, edgecolor="white", linewidth=0.5)
    axes.set_yticks(range(len(rows)), [*(f"stage {number}" for number in range(1, len(rows))), "server"])
    axes.invert_yaxis()
    axes.set(xlabel="seconds", xlim=(0, None))
    tokens = [token_count for _, _, token_count in rows[0]]
    axes.set_title(f"A prompt of {sum(tokens):,} tokens in micro-batches of {tokens[0]}", loc="left", fontweight="bold")
    axes.spines[["top", "right"]].set_visible(False)
    method = "A simulation: the real engine and links, with stages that sleep for SmolLM3-3B's times."
    method += " Every eighth micro-batch is red."
    figure.supxlabel(method, x=0.01, ha="left", fontsize=8)
    saved_plots.save(figure, file)


if __name__ == "__main__":
    PackedNetwork._compute = sleep_for_pass
    follower.measure_products_per_s = lambda _threads: 1e9  # the stages stand for equal machines, but share cores
    cli.main()
