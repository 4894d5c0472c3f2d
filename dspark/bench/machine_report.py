"""`dspark bench report`: a one-page report on a machine's speed, for users to share. It runs on every system.

The report holds nothing private: no path, no name of a host or of a model, and only dspark's own prompts. This
process runs no kernel and loads no model, so it survives their crashes and can report them.

It times the default model at each thread count, and then a real server with and without speculative decoding. The
*packed engine* is dspark's CPU engine. A step's *serial time* is its time outside the forward passes.
"""

import os
import platform
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from statistics import median

from dspark import __version__, native, system
from dspark.app.doctor.checks import DoctorVerdict
from dspark.app.serving import cores, default_pair, model_setup, process_setup
from dspark.bench import model_runs
from dspark.bench.isolation import CrashError, call_isolated, log_from_child
from dspark.bench.model_checks import Findings, ModelFinding, check_model, judge_drafts, report_error
from dspark.bench.report import Log, format_figures, milliseconds, repeat_for
from dspark.bench.serial_time import pass_logs
from dspark.bench.served_drafts import ask_both_ways, serve, tabulate_gains
from dspark.bench.streamed_completions import call
from dspark.bench.text_scoring import OWN_TEXT
from dspark.errors import UserError
from dspark.models.engines.engine import ModelEngine
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.segments import Segment
from dspark.native import step_library
from dspark.process.hardware import topology
from dspark.process.memory.host_memory import free_bytes
from dspark.process.output.tables import Rows, as_markdown
from dspark.startup.settings import HttpOptions, ModelOptions

PROMPT_TOKENS = 128
SERIAL_NOTE = "The serial time is the part of a step with drafts that lies outside the passes of both models."
DRAFTS_QUESTION = "Do drafts leave the text unchanged?"


@dataclass(slots=True)
class MachineReport:
    """The measurements as Markdown by their headings, and the findings of the checks."""

    sections: dict[str, str]
    findings: Findings = field(default_factory=dict)

    @property
    def has_failed(self) -> bool:
        return any(finding.verdict is DoctorVerdict.FAILED for finding in self.findings.values())

    def as_page(self) -> str:
        """Return the page in Markdown. The checks come last, where a terminal still shows them."""
        sections = dict(self.sections)
        if self.findings:
            lines = [
                f"- {question} **{question_finding.verdict}**: {question_finding.reason}."
                for question, question_finding in self.findings.items()
            ]
            counts = Counter(finding.verdict for finding in self.findings.values())
            totals = ", ".join(f"{counts[verdict]} {verdict}" for verdict in DoctorVerdict if counts[verdict])
            sections["Checks"] = "\n".join([*lines, "", f"In all: {totals}."])
        body = "".join(f"\n## {heading}\n\n{text}\n" for heading, text in sections.items())
        return f"# dspark {__version__} on one machine\n{body}"


def run(target: str | None, seconds: float, log: Log) -> MachineReport:
    """Measure the machine, and check `target` if there is one. Raises UserError.

    The gain of drafts is measured with `target`, or else with the default model.
    """
    model = None
    if target is not None:
        log("opening the model")
        model = call_isolated(partial(model_runs.prepare, target))
    report = MachineReport({"The machine": as_markdown(describe_machine())})
    try:
        default_sizes, speeds = call_isolated(partial(_time_default_model, 0.3 * seconds))
        report.sections[f"Speed by threads, with {default_sizes}"] = as_markdown(speeds)
    except CrashError as error:
        default_sizes = "the default model"
        report.findings["Does the default model run?"] = report_error(error, "the packed engine", log)
    try:
        gains_section, drafts_finding = _measure_drafts(model, seconds, log)
        report.sections[f"The gain of drafts, with {model.sizes if model else default_sizes}"] = gains_section
    except UserError as error:
        report.findings["Does the server answer?"] = report_error(error, "`dspark serve`", log)
        drafts_finding = ModelFinding(DoctorVerdict.NOT_CHECKED, "this needs the server")
    if model:
        findings, speeds = check_model(model, 0.01 * seconds, log)
        report.sections[f"Speed by engine on the CPU, with {model.sizes}"] = as_markdown(speeds)
        report.findings.update(findings)
        report.findings[DRAFTS_QUESTION] = drafts_finding
    return report


def describe_machine() -> Rows:
    """Return a table of this machine's system, cores, memory and usable kernels."""
    all_cores = topology.cores()
    return [
        ["", "this machine"],
        ["system", f"{platform.system()} {platform.machine()}, Python {platform.python_version()}"],
        ["processor", cores.cpu_name()],
        [
            "cores",
            f"{len(all_cores)}, {len(topology.fastest(all_cores))} of them fast, {len(system.allowed_cpus())} CPUs",
        ],
        ["quota of cores", topology.cpu_quota() or "none"],
        ["threads chosen", step_library.threads()],
        ["memory", f"{free_bytes(steady=True) / 2**30:.0f} GiB"],
        ["usable kernels", ", ".join(step_library.usable_instructions())],
        ["sampling kernels", "compiled" if native.choice().library else "numpy"],
    ]


def thread_counts(chosen: int, physical: int, cpus: int) -> list[int]:
    """Return the thread counts to time: dspark's default, the physical cores, the CPUs, and the powers of two."""
    return sorted({chosen, physical, cpus, *(1 << n for n in range(cpus.bit_length()))})


def _time_default_model(seconds: float) -> tuple[str, Rows]:
    """Return the default model's sizes, and its speed by threads."""
    options, _ = default_pair.choose(ModelOptions(default_pair.TARGET), HttpOptions(), "{}", lambda name: False)
    process_setup.prepare(options)
    engine = model_setup.open_engine(options)
    return model_runs.describe_sizes(engine), _tabulate_speed_by_threads(engine, seconds, log_from_child)


def _tabulate_speed_by_threads(engine: ModelEngine, seconds: float, log: Log) -> Rows:
    """Time prefill and decode for each thread count. The counts alternate, so that drift of the machine cancels."""
    # The last 6 tokens are for a pass that verifies 5 drafts.
    token_ids = engine.source.tokenizer().encode(OWN_TEXT.read_text("utf-8"))[: PROMPT_TOKENS + 6]
    if not isinstance(model := engine.load(len(token_ids)), PackedTarget):
        raise UserError("the compiled kernels are missing: `dspark doctor` says how to get them")
    cache = model.new_cache(1, len(token_ids))
    weight_bytes = model.read_weights()
    workloads: list[Callable[[], object]] = [
        # A segment is (slot, first position, tokens).
        lambda: model.forward(cache, [Segment(0, 0, token_ids[:PROMPT_TOKENS])], logit_rows=()),
        lambda: model.forward(cache, [Segment(0, PROMPT_TOKENS, token_ids[PROMPT_TOKENS:][:1])]),
        lambda: model.forward(cache, [Segment(0, PROMPT_TOKENS, token_ids[PROMPT_TOKENS:])]),
        model.read_weights,
    ]
    counts = thread_counts(step_library.threads(), len(topology.cores()), len(system.allowed_cpus()))
    log(f"timing passes on {', '.join(map(str, counts))} threads, for {seconds:.0f} s")
    times_by_threads: dict[int, list[list[float]]] = {threads: [] for threads in counts}
    for _ in repeat_for(seconds):
        for threads in counts:
            model.use_threads(threads)
            times_by_threads[threads].append([milliseconds(workload) / 1000 for workload in workloads])
    rows: list[Sequence[object]] = [
        ["threads", "prefill, tokens/s", "decode, tokens/s", "time of 6 tokens / 1", "GB/s read"]
    ]
    for threads, repetitions in times_by_threads.items():
        prefill_s, one_token_s, six_tokens_s, read_weights_s = map(median, zip(*repetitions, strict=True))
        figures = format_figures(1 / one_token_s, six_tokens_s / one_token_s, weight_bytes / 1e9 / read_weights_s)
        rows.append([threads, round(PROMPT_TOKENS / prefill_s), *figures])
    return rows


def _measure_drafts(model: model_runs.PreparedModel | None, seconds: float, log: Log) -> tuple[str, ModelFinding]:
    """Serve the model. Return the section on the gain of drafts, and whether they have left the text unchanged."""
    is_chat = model is None or model.has_chat_template
    arguments = ["--target", model.target] if model else []
    with pass_logs() as logs, serve(arguments, log, logs.add_to(os.environ)) as url:
        facts = call(url, "/version")["engine"]
        answers = {temperature: ask_both_ways(url, temperature, is_chat, 0.3 * seconds, log) for temperature in (0, 1)}
        gains = as_markdown(tabulate_gains(answers, logs))
    engine_summary = ", ".join(
        f"{key} {facts[key]}" for key in ("engine", "kernels", "dtype", "num_speculative_tokens")
    )
    greedy_arms = answers[0]  # temperature 0; its keys say whether drafts were used
    finding = judge_drafts(greedy_arms[False], greedy_arms[True], facts["engine"], facts["dtype"])
    return f"{engine_summary}\n\n{gains}\n\n{SERIAL_NOTE}", finding
