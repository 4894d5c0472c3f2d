"""`dspark bench compute`: one machine against two that split the target, over links of several rates and latencies.

The machines are network namespaces with half of the cores each. All servers run throughout, and the cable is set
before each request, so that the rows answer in a shuffled order and no model is loaded twice.

The requests are greedy, and go through HTTP, with drafts and TLS. It needs Linux, root and iproute2. The machines share
the computer's memory bandwidth, and their cores also do the work of the emulated network. By default there are 20
chats, and ten prompts of 512 tokens for prefill, which `--prefills 0` leaves out. `compute_servers` says how each row
is made. The entries of `rows` have these keys:

- `chat`: tokens per second after the first token, with the `ratio` to one machine and its standard `error`
- `prefill`: the same for a prompt's tokens over its TTFT
- `tokens_per_step`: the acceptance length. A split model writes other texts, so it varies between rows.
- `announced`, in `chat` and `prefill`: the server's own estimate of that ratio. It is missing where one server ran over
  several `--links`.
- `step_rate`: the `ratio` and `error` of decode steps per second, which depend less on the text
- `request_ms`: the `total` time of a mean request, prompt included, and its parts on the first machine: `computing`,
  `drafting`, `rank_0_waits` and `other`. `rank_1_waits` is the second machine's wait within passes. Only paired ranks
  report waits.
- `drafts_per_step`, `step_ms`: the verified drafts and the duration of a decode step
- `drafters`: where the drafts came from at the end
- `draft_wait_ms`: the time of a step that is spent waiting for drafts, in which the second machine idles
- `bytes_per_token_and_layer`: what one machine sends during prefill, counted at the interface with all headers and
  acknowledgements
- `memory_mib`: the resident memory of all of dspark's processes on each machine, the drafter included
- `status`: what the server itself has estimated and decided
"""

import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import replace
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

from dspark import __version__
from dspark.app.serving.cores import cpu_name
from dspark.bench.cases import BenchCase, BenchPrompts
from dspark.bench.metrics_reading import MetricsReading
from dspark.bench.peer_servers import ComparedCapacity, DsparkServer, download_models
from dspark.bench.processes import bound_to
from dspark.bench.record import Repetition, format_optional, pooled, pooled_ratio
from dspark.bench.remote_pair import split_cores
from dspark.bench.runner import BenchArm, BenchRunner
from dspark.errors import UserError
from dspark.process.output import plots, tables
from dspark.training.held_out import PROMPT_SETS
from tests.benchmarks import compute_servers, server_memory
from tests.benchmarks.compute_servers import CABLE_BYTES, EXCHANGE_SECONDS, ComputePair, FirstSide, SecondSide, Testbed
from tests.benchmarks.llama_servers import Peer
from tests.benchmarks.spread_servers import SpreadServer
from tests.lab import saved_plots
from tests.lab.two_hosts import Cable, TwoHosts

ALONE = "one machine"
EQUAL = "an equal server"
SPLIT = "split"
FAST = Cable()
PEER_CABLE = Cable(300)
"""The link on which other ways to split are compared."""
WIFI = Cable(30, 20)


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The options of the command, which explains them."""

    target: str
    speculative: str
    cables: Sequence[Cable]
    control: bool
    slow_partner: bool
    wifi: bool
    gathers: bool
    llama: Peer | None
    rpc_server: str
    prompts: int
    max_tokens: int
    prefills: int
    prefill_tokens: int


@dataclass(frozen=True, slots=True)
class _Row:
    """A server, and the conditions under which it is measured. It starts on `start_cable`."""

    server: SpreadServer
    cable: Cable = FAST
    is_slow: bool = False
    start_cable: Cable = FAST

    @property
    def name(self) -> str:
        return f"{self.server.name}, {self.cable}" if self.server.far else self.server.name

    def prepare(self, testbed: Testbed) -> None:
        testbed.hosts.set_cable(self.cable)
        testbed.set_slow(self.is_slow)


def run(options: Options, log: Callable[[str], None]) -> dict[str, Any]:
    """Run the benchmark, and return its result. Raises UserError."""
    layers = download_models(options.target, options.speculative).engine.source.config.layers
    cores = split_cores(share=2)
    capacity = ComparedCapacity(slots=1, context=max(options.prefill_tokens, options.max_tokens) + 512)
    with BenchRunner(log) as runner:
        folder = Path(runner.enter_context(tempfile.TemporaryDirectory(prefix="dspark-")))
        testbed = Testbed(TwoHosts(runner), cores, folder, options.target, options.speculative, capacity)
        runner.callback(testbed.set_slow, False)
        runner.enter_context(testbed.hosts.first.enter())
        runner.enter_context(bound_to(cores.target))
        alone = FirstSide(ALONE, testbed)
        rows = [_Row(alone), *_list_rows(options, testbed, layers)]
        if options.control:
            rows.append(_Row(FirstSide(EQUAL, testbed)))
            rows.append(_Row(compute_servers.ControlSide(testbed, alone)))
        for row in rows:
            replace(row, cable=row.start_cable).prepare(testbed)
            runner.start(row.server)
            row.server.wait_until_idle()
        rows[0].prepare(testbed)

        arms = [BenchArm(row.name, row.server, prepare=partial(row.prepare, testbed)) for row in rows]
        prompts = BenchPrompts(alone.tokenize, PROMPT_SETS["people"], options.max_tokens, ignore_eos=True)
        chats = runner.measure(BenchCase("chat", 1), arms, prompts, options.prompts)
        prefills = runner.measure(
            BenchCase("prefill", 1, prefill=options.prefill_tokens), arms, prompts, options.prefills
        )
        servers = [row.server for row in rows]
        return {
            "model": Path(alone.facts()["model"]).name,
            "version": __version__,
            "processor": cpu_name(),
            "threads": len(cores.worker),
            "speculative_config": options.speculative,
            "chat": f"{options.prompts} answers of {options.max_tokens} tokens",
            "prefill": f"{options.prefills} prompts of {options.prefill_tokens} tokens",
            "rows": {
                row.name: _summarize(row, chats, prefills, layers, has_own_server=servers.count(row.server) == 1)
                for row in rows
            },
            "other_programs_cores": runner.record.others.used,
        }


def _list_rows(options: Options, testbed: Testbed, layers: int) -> Iterator[_Row]:
    if options.cables:
        split = ComputePair(SPLIT, testbed, "always")  # or it would give up the split on the slowest cables
        yield from (_Row(split, cable) for cable in options.cables)
    if options.slow_partner:
        yield _Row(ComputePair("partner of half the speed", testbed, "auto"), is_slow=True)
    if options.wifi:
        yield _Row(ComputePair("offered", testbed, "auto"), WIFI, start_cable=WIFI)
    if options.gathers:
        yield _Row(compute_servers.create_gathering_group("--nnodes 2", testbed), PEER_CABLE)
    if options.llama:
        for offloaded_layers in (layers // 2, None):
            server = compute_servers.create_llama_server(testbed, options.llama, options.rpc_server, offloaded_layers)
            yield _Row(server, PEER_CABLE)


def _summarize(
    row: _Row,
    chats: Mapping[str, list[Repetition]],
    prefills: Mapping[str, list[Repetition]],
    layers: int,
    *,
    has_own_server: bool,
) -> dict[str, Any]:
    """Return one row's figures. Its server must still be running."""

    def compare(repetitions: Mapping[str, list[Repetition]], work: Callable[[Repetition], Any]) -> dict[str, Any]:
        if not repetitions[row.name]:
            return dict.fromkeys(("tok_s", "ratio", "error"))
        measured = [work(one) for one in repetitions[row.name]]
        ratio, error = pooled_ratio(measured, [work(one) for one in repetitions[ALONE]])
        return {"tok_s": pooled(measured), "ratio": ratio, "error": error}

    server = row.server
    figures: dict[str, Any] = {
        "server": server.name,
        **asdict(row.cable),
        "chat": compare(chats, lambda one: (one.decoded, one.seconds - one.ttft_s)),
        "prefill": compare(prefills, lambda one: one.work),
    }
    if isinstance(server, DsparkServer):
        figures["tokens_per_step"] = pooled([(one.decoded, one.steps) for one in chats[row.name]])
        figures["drafts_per_step"] = pooled([(one.speculation_total("verified"), one.steps) for one in chats[row.name]])
        figures["step_ms"] = pooled([(1000 * (one.seconds - one.ttft_s), one.steps) for one in chats[row.name]])
        figures["draft_wait_ms"] = pooled([(_sum_draft_wait_ms(one), one.steps) for one in chats[row.name]])
        figures["step_rate"] = compare(chats, lambda one: (one.steps, one.seconds - one.ttft_s))
        del figures["step_rate"]["tok_s"]
        figures["request_ms"] = {"chat": _break_down(chats[row.name]), "prefill": _break_down(prefills[row.name])}
        figures["drafters"] = [worker["place"] for worker in server.facts().get("workers", ()) if worker["is_used"]]
        figures["memory_mib"] = [round(sum(server_memory.resident_mib(server)))]
        if isinstance(server.far, SecondSide):
            figures["memory_mib"].append(round(server.far.resident_mib()))
    if server.far and prefills[row.name] and not row.cable.round_trip_ms:
        traffic = [(one.counts[CABLE_BYTES] / 2, one.answers[0].prompt_tokens * layers) for one in prefills[row.name]]
        figures["bytes_per_token_and_layer"] = pooled(traffic)
    if isinstance(server, ComputePair):
        figures["status"] = server.status()
        if has_own_server:  # an estimate over several links would belong to none of them
            for case in ("chat", "prefill"):
                figures[case]["announced"] = figures["status"][f"{case}_gain"]
        if server.name == SPLIT and figures["status"]["state"] != "computing":
            raise UserError(f"the model did not stay split: {figures['status']['note']}")
    return figures


def _break_down(repetitions: Sequence[Repetition]) -> dict[str, float]:
    """Return the mean milliseconds of a whole request by what the first machine does, and the second one's waits."""
    totals_ms: dict[str, float] = defaultdict(float)
    for one in repetitions:
        passes_ms = 1000 * MetricsReading(dict(one.counts)).total("round_stage_seconds_sum", stage="verify")
        first_waits_ms, second_waits_ms = (1000 * one.counts.get(name, 0.0) for name in EXCHANGE_SECONDS)
        drafting_ms = _sum_draft_wait_ms(one)
        totals_ms["total"] += 1000 * one.seconds
        totals_ms["computing"] += passes_ms - first_waits_ms
        totals_ms["drafting"] += drafting_ms
        totals_ms["other"] += 1000 * one.seconds - passes_ms - drafting_ms
        totals_ms["rank_0_waits"] += first_waits_ms
        totals_ms["rank_1_waits"] += second_waits_ms
    return {name: round(total_ms / len(repetitions), 1) for name, total_ms in totals_ms.items()}


def _sum_draft_wait_ms(repetition: Repetition) -> float:
    """Return the time in which no rank computed because drafts were due."""
    increases = MetricsReading(dict(repetition.counts))
    return 1000 * sum(increases.total("round_stage_seconds_sum", stage=stage) for stage in ("send", "drafter", "link"))


def as_table(result: Mapping[str, Any]) -> str:
    """Format the result as text."""
    table = [["", "chat tok/s", "ratio", "announced", "prefill tok/s", "ratio", "announced"]]
    table[0] += ["steps/s ratio", "tokens/step", "bytes/token/layer", "MiB"]
    notes = {}
    for name, row in result["rows"].items():
        cells = [name]
        for case in (row["chat"], row["prefill"]):
            cells += [format_optional(case["tok_s"]), _format_ratio(case), format_optional(case.get("announced"))]
        cells.append(_format_ratio(row["step_rate"]) if "step_rate" in row else "-")
        cells += [format_optional(row.get("tokens_per_step")), format_optional(row.get("bytes_per_token_and_layer"), 0)]
        table.append([*cells, " + ".join(map(str, row.get("memory_mib", "-")))])
        if "status" in row:
            notes[row["server"]] = f"{row['server']}: {row['status']['note']}"
    others = f"other programs, and the emulation, used {result['other_programs_cores']:.2f} cores"
    title = f"{result['model']}: {_describe_method(result)}"
    return "\n".join([title, tables.as_columns(table), "", _format_request_times(result), "", *notes.values(), others])


def _format_ratio(figure: Mapping[str, Any]) -> str:
    return (
        "-" if figure["ratio"] is None else f"{format_optional(figure['ratio'])} +- {format_optional(figure['error'])}"
    )


def _format_request_times(result: Mapping[str, Any]) -> str:
    parts = result["rows"][ALONE]["request_ms"]["chat"]
    table = [["ms per request", *(part.replace("_", " ") for part in parts)]]
    for case in ("chat", "prefill"):
        for name, row in result["rows"].items():
            if times_ms := row.get("request_ms", {}).get(case):
                table.append([f"{case}: {name}", *(format_optional(times_ms[part], 0) for part in parts)])
    return tables.as_columns(table)


def draw(result: Mapping[str, Any], file: Path) -> None:
    """Plot the gain against the link's rate. The link without a limit is drawn as the last step. Raises UserError."""
    rows = [row for row in result["rows"].values() if not row["round_trip_ms"] and row["server"] == SPLIT]
    unlimited_x = 3 * max(row["mbit_per_s"] for row in rows) or 1
    rows.sort(key=lambda row: row["mbit_per_s"] or unlimited_x)
    rates = [row["mbit_per_s"] or unlimited_x for row in rows]
    figure = plots.new_figure(7.5, 4.0)
    axes = figure.subplots()
    for case, other, colour in (("chat", "prefill", saved_plots.BLUE), ("prefill", "chat", saved_plots.RED)):
        gains = [row[case]["ratio"] for row in rows]
        axes.errorbar(rates, gains, [row[case]["error"] or 0 for row in rows], fmt="o-", color=colour, label=case)
        for rate, gain, row in zip(rates, gains, rows, strict=True):
            offset = (5, 7 if gain > row[other]["ratio"] else -14)
            axes.annotate(f"{gain:.2f}", (rate, gain), offset, textcoords="offset points", color=colour)
    axes.axhline(1, color=plots.GREY, zorder=0)
    axes.set(xscale="log", xlabel="rate of the link in Mbit/s", ylabel="speed of two machines over one", ylim=(0, 2.2))
    axes.set_xticks(rates, [str(row["mbit_per_s"] or "no limit") for row in rows])
    axes.minorticks_off()
    axes.set_title(result["model"], loc="left", fontweight="bold")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(loc="lower right", frameon=False)
    figure.supxlabel(f"dspark bench compute: {_describe_method(result)}", x=0.01, ha="left", fontsize=8)
    saved_plots.save(figure, file)


def _describe_method(result: Mapping[str, Any]) -> str:
    return (
        "dspark {version} on {processor}, in two network namespaces with --threads {threads} each;\n"
        "{chat}, and {prefill}"
    ).format(**result)
