"""How much `--remember-answers` raises the acceptance length on prompts that the server has never seen.

One server answers earlier prompts in one scope, and then new ones: in that scope, and each in a scope of its own, which
is what a server that forgets would do. No scope gets a prompt twice.

There are 60 earlier prompts and by default 20 new ones, and all are answered greedily. The prompts are model-written,
from a few templates on which the mixing rule was fitted too. *Prompt overlap* is the share of a new prompt's words in
the nearest earlier prompt. *Repeated 4-grams* is the share of an answer's word 4-grams that earlier answers had.
`--saved docs/images/answers.json` redraws the picture.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from dspark.app.serving import cores
from dspark.bench.peer_servers import ComparedCapacity, DsparkServer, RunningBenchServer
from dspark.bench.streamed_completions import Body, TimedCompletion
from dspark.process.output import plots
from dspark.process.output.tables import as_columns
from dspark.training.held_out import chat
from tests.benchmarks import answer_prompts
from tests.lab import saved_plots

WAVE = 10
"""Earlier prompts that are asked at once. Each wave is a point of the plot."""
MAX_PROMPT_TOKENS = 384
REMEMBERS = "remembers"
FORGETS = "forgets"
NO_DRAFTS = "no drafts"


@dataclass(frozen=True, slots=True)
class AnswerOptions:
    """The workload of the benchmark.

    The server first answers `earlier` prompts, and is then measured on `prompts` new ones. With `timed`, the new ones
    are sent one at a time, and also without drafts. `arguments` go to `dspark serve`.
    """

    traffic: Sequence[str]
    earlier: int
    prompts: int
    max_tokens: int
    timed: bool
    arguments: Sequence[str]


def run(target: str, speculative: str, options: AnswerOptions, log: Callable[[str], None]) -> dict[str, Any]:
    """Measure each kind of traffic on one server, and return the result object. Raises UserError."""
    prompts = {kind: answer_prompts.prompts(kind, options.earlier + options.prompts) for kind in options.traffic}
    capacity = ComparedCapacity(
        WAVE if options.timed else max(WAVE, options.prompts), options.max_tokens + MAX_PROMPT_TOKENS
    )
    long_deadline = ["--draft-deadline-ms", "600000"]  # so that a busy machine changes no count
    server = DsparkServer(
        "dspark", target, speculative, capacity, ["--remember-answers", *long_deadline, *options.arguments]
    )
    try:
        server.start()
        server.wait_until_idle()
        facts = server.facts()
        traffic = {kind: _measure(server, kind, texts, options, log) for kind, texts in prompts.items()}
    finally:
        server.stop()
    sizes = {"earlier": options.earlier, "prompts": options.prompts, "max_tokens": options.max_tokens}
    machine = {"model": facts["model"], "version": facts["version"], "processor": cores.cpu_name()}
    return {**machine, **sizes, "traffic": traffic}


def _measure(
    server: RunningBenchServer, kind: str, prompts: list[str], options: AnswerOptions, log: Callable[[str], None]
) -> dict[str, Any]:
    arms: dict[str, Body] = {REMEMBERS: {"cache_salt": kind}, FORGETS: {}}

    def ask(arm: str, questions: Sequence[str]) -> list[TimedCompletion]:
        bodies = [{**chat(one), "temperature": 0, "max_tokens": options.max_tokens, **arms[arm]} for one in questions]
        _, answers, failures = server.ask(bodies, len(bodies))
        if failures:
            raise server.failed(failures[0])
        return answers

    old = prompts[: options.earlier]
    new = prompts[options.earlier :]
    earlier = list[TimedCompletion]()
    curve = []
    for seen in range(0, len(old), WAVE):
        log(f"{kind}: after {seen} answers")
        earlier += ask(REMEMBERS, old[seen : seen + WAVE])
        curve.append([seen, _tokens_per_step(earlier[seen:])])
    log(f"{kind}: {len(new)} new prompts")
    arms |= {NO_DRAFTS: {"dspark_speculate": False}} if options.timed else {}
    found: dict[str, list[TimedCompletion]] = {arm: [] for arm in arms}
    for repetition, questions in enumerate([[one] for one in new] if options.timed else [new]):
        for arm in [*arms, *arms][repetition % len(arms) :][: len(arms)]:
            found[arm] += ask(arm, questions)
    steps = {arm: _tokens_per_step(found[arm]) for arm in arms}
    texts = [one.text for one in found[REMEMBERS]]
    result = {
        "tokens_per_step": steps,
        "gain": round(steps[REMEMBERS] / steps[FORGETS], 3),
        "by_answers_seen": [*curve, [len(old), steps[REMEMBERS]]],
        "prompt_likeness": round(answer_prompts.word_overlap(new, old), 3),
        "repeated_runs": round(answer_prompts.repeated(texts, [one.text for one in earlier]), 3),
        "steps_without_drafts": {arm: _speculation_total(found[arm], "target_only_steps") for arm in arms},
        "text_differences": sum(one.text != text for arm in arms for one, text in zip(found[arm], texts, strict=True)),
    }
    if options.timed:
        rates = {arm: _rate(found[arm]) for arm in arms}
        result["tok_s"] = {arm: round(rate, 1) for arm, rate in rates.items()}
        result["speed_up"] = {arm: round(rates[arm] / rates[NO_DRAFTS], 3) for arm in (REMEMBERS, FORGETS)}
    return result


def _speculation_total(answers: Sequence[TimedCompletion], name: str) -> int:
    return sum(one.speculation.get(name, 0) for one in answers)


def _tokens_per_step(answers: Sequence[TimedCompletion]) -> float:
    """Return the mean tokens per decode step. An answer's first token comes from its prefill, and does not count."""
    steps = _speculation_total(answers, "rounds") + _speculation_total(answers, "target_only_steps")
    return round(sum(one.completion_tokens - 1 for one in answers) / steps, 3) if steps else 1.0


def _rate(answers: Sequence[TimedCompletion]) -> float:
    return sum(one.completion_tokens for one in answers) / sum(one.total_s for one in answers)


def as_table(result: dict[str, Any]) -> str:
    rows: list[list[object]] = [
        ["traffic", "acceptance length", "without remembered answers", "ratio", "prompt overlap", "repeated 4-grams"]
    ]
    lines = []
    for kind, one in result["traffic"].items():
        figures = (*(one["tokens_per_step"][arm] for arm in (REMEMBERS, FORGETS)), one["gain"])
        shares = one["prompt_likeness"], one["repeated_runs"]
        rows.append([kind, *(f"{x:.2f}" for x in figures), *(f"{100 * x:.0f} %" for x in shares)])
        if speed := one.get("speed_up"):
            lines.append(
                f"{kind}: {speed[REMEMBERS]:.2f} times as fast as without drafts; forgetting, {speed[FORGETS]:.2f}"
            )
    differences = sum(one["text_differences"] for one in result["traffic"].values())
    lines.append(f"{result['prompts']} new model-written prompts after {result['earlier']} answers")
    return "\n".join([as_columns(rows), *lines, f"texts that differ between the arms: {differences}"])


def draw(result: dict[str, Any], file: Path) -> None:
    """Plot tokens per step against the number of answers seen, with a panel for each kind of traffic."""
    traffic = result["traffic"]
    figure = plots.new_figure(max(5, 3 * len(traffic)), 3.3)
    panels = figure.subplots(1, len(traffic), sharey=True, squeeze=False)[0]
    for axes, (kind, one) in zip(panels, traffic.items(), strict=True):
        axes.plot(
            *zip(*one["by_answers_seen"], strict=True), "o-", color=saved_plots.BLUE, label="with --remember-answers"
        )
        forgets = one["tokens_per_step"][FORGETS]
        axes.axhline(forgets, color=plots.GREY, linestyle="--", label="without, on the last point's prompts")
        axes.set(title=f"{kind}: {one['gain']:.2f} times after {result['earlier']}", xlabel="answers seen")
        axes.spines[["top", "right"]].set_visible(False)
    panels[0].set(ylabel="acceptance length", ylim=(1, 1.05 * panels[0].get_ylim()[1]))
    panels[0].legend(loc="lower right", frameon=False, fontsize="small")
    figure.supxlabel(f"{result['model']}. Each point has new, model-written prompts.", fontsize="small")
    saved_plots.save(figure, file)
