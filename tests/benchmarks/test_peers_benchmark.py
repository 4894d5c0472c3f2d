"""`dspark bench peers`: a mock of llama-server against `dspark serve` with the tiny pair, and the arithmetic."""

import json
import signal
import subprocess
import sys
import time
from copy import replace
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from dspark.bench.peer_servers import ComparedCapacity
from dspark.bench.record import CpuTimeUsage, Repetition
from dspark.bench.runner import BenchRunner
from dspark.bench.streamed_completions import _read
from dspark.errors import UserError
from tests.benchmarks import peers as peers_benchmark
from tests.benchmarks import peers_report
from tests.benchmarks.far_side import Spreading
from tests.benchmarks.llama_servers import IK, LLAMA, LlamaServer, Peer, peer_modes
from tests.benchmarks.peers import CASES, PeersOptions, chosen_cases, peer_files
from tests.benchmarks.peers_plot import Panel
from tests.benchmarks.server_memory import MemoryRecord
from tests.conftest import TinyPair
from tests.support.process_status import peak_rss_kib, process_state, rss_kib
from tests.support.stand_in_peer import stand_in

pytestmark = pytest.mark.system

CAPACITY = ComparedCapacity(2, 128)


@pytest.fixture(scope="session")
def gguf(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """What the mock takes for a model."""
    path = tmp_path_factory.mktemp("models") / "tiny.gguf"
    path.write_bytes(b"GGUF")
    return path


@pytest.fixture
def options(packed_pair: TinyPair, tmp_path: Path, gguf: Path) -> PeersOptions:
    return PeersOptions(
        [Peer(LLAMA, str(stand_in(tmp_path)))],
        str(packed_pair.target),
        [gguf],
        packed_pair.speculative(3),
        ("hello there", "and you", "what"),
        peer_threads=1,
        repetitions=2,
        max_tokens=6,
        capacity=CAPACITY,
        cases=[CASES[0], replace(CASES[2], streams=2), replace(CASES[4], prefill=40), CASES[6]],
        serve_arguments=("--threads", "1"),
    )


def with_peer(options: PeersOptions, **changes) -> PeersOptions:
    return replace(options, peers=[replace(options.peers[0], **changes)])


@pytest.mark.expensive
def test_every_case_has_its_ratio_and_its_raw_figures(options: PeersOptions, gguf: Path) -> None:
    lines: list[str] = []
    other = gguf.with_name("other.gguf")
    other.write_bytes(b"GGUF")
    modes = peer_modes(LLAMA, ["draft-simple"], other)
    result = peers_benchmark.run(replace(with_peer(options, modes=modes), peer_models=[gguf, other]), lines.append)
    peers = ["llama-server with tiny.gguf", "llama-server with other.gguf"]
    assert json.loads(json.dumps(result)) == result
    raw, memory, idle = result["raw"], result["memory_mib"], result["idle_cores"]
    assert isinstance(raw, dict)
    assert isinstance(memory, dict)
    assert isinstance(idle, dict)
    assert list(raw) == ["1_t0", "4_t0", "prefill_330", "target_only"]
    for case, servers in raw.items():
        drafting = [f"{peer}, draft-simple" for peer in peers if case.endswith("_t0")]
        assert list(servers) == ["dspark, target alone" if case == "target_only" else "dspark", *peers, *drafting]
        assert {len(values) for figures in servers.values() for values in figures.values()} == {2}
        assert min(value for figures in servers.values() for key in ("tok_s", "ttft_ms") for value in figures[key]) > 0
        assert (result[f"decode_ratio_{case}"] is None) == (case == "prefill_330")
        assert result[f"peer_{case}"] in [*peers, *drafting]
        assert isinstance(result[f"ratio_{case}"], float)
    assert result["ratio_prefill"] == result["ratio_prefill_330"]
    assert (len(memory["dspark"]), len(memory["dspark, target alone"]), len(memory[peers[0]])) == (2, 1, 1)
    assert idle.keys() == memory.keys()
    assert {one["arm"] for one in result["text_differences"]} >= set(peers), "the mock writes nothing but x"
    assert result["peer_version"] == "b1-straw"
    table = peers_report.as_table(result).splitlines()
    for case in raw:
        (line,) = (line for line in table if line.startswith(case))
        assert f"{result[f'ratio_{case}']:.2f}" in line
    assert "starting dspark" in lines
    panel = Panel.of(result)
    assert [pair.ratio for pair in panel.pairs.values()] == [result[f"ratio_{case}"] for case in raw]
    assert "llama.cpp b1-straw" in panel.method
    assert "ran on torch in fp32" in peers_report.as_table(result | {"dtype": "fp32"})


@pytest.mark.expensive
def test_two_peers_that_are_started_one_at_a_time(options: PeersOptions, monkeypatch: pytest.MonkeyPatch) -> None:
    started, start = [], BenchRunner.start

    def start_alone(runner, server):
        if server not in runner._servers:
            assert not any(process_state(pid) for _, pid in started)
            start(runner, server)
            started.append((server.name, server.child.pid))

    monkeypatch.setattr(BenchRunner, "start", start_alone)
    peers = [*options.peers, Peer(IK, options.peers[0].program)]
    result = peers_benchmark.run(
        replace(options, peers=peers, cases=CASES[6:], repetitions=3, starts=2), lambda line: None
    )
    ik = "ik_llama.cpp with tiny.gguf"
    names = ["dspark, target alone", "llama-server with tiny.gguf", ik, f"{ik}, repacked"]
    assert [name for name, _ in started] == [*names, *names[1:], names[0]]
    rates = {name: arm["tok_s"] for name, arm in result["raw"]["target_only"].items()}
    assert {name: len(repetitions) for name, repetitions in rates.items()} == dict.fromkeys(names, 3)
    assert result["peer_target_only"] == max(names[1:], key=lambda name: sorted(rates[name])[1])
    assert result["greedy_texts_compared"] == 9
    for name in names[1:]:
        over = result["memory_over_file"][name]
        assert over["steady"] == pytest.approx(result["memory_mib"][name][0] * 2**20 / len(b"GGUF"))
        assert over["peak"] >= 0.9 * over["steady"]
    assert "times the file" in peers_report.as_table(result)
    panel = Panel.of(result | {"peer_target_only": names[3], "target": "tiny.gguf"})
    assert panel.pairs["target_only"].peer == "ik_llama.cpp, repacked"
    assert "llama.cpp b1-straw, ik_llama.cpp b1-straw" in panel.method


def test_the_peak_of_memory_outlasts_the_memory() -> None:
    program = "b'x' * (64 << 20) if input() else 0; print(flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", program], stdin=-1, stdout=-1, bufsize=0) as child:
        child.stdin.write(b"go\n")
        child.stdout.readline()
        assert peak_rss_kib(child.pid) > rss_kib(child.pid) + 50_000
        child.stdin.write(b"\n")
    assert peak_rss_kib(child.pid) == 0


def test_ratios_are_taken_inside_a_turn_and_against_the_fastest_format() -> None:
    """Drift that slows every server of a turn changes no ratio."""
    repetitions = {
        "dspark": [Repetition(60 / slow, 0.1 * slow) for slow in (1, 2, 4)],
        "slow": [Repetition(20 / slow, 0.3) for slow in (1, 2, 4)],
        "fast": [Repetition(40 / slow, 0.2) for slow in (1, 2, 4)],
    }
    record = MemoryRecord(
        {"1_t0": repetitions, "prefill_330": repetitions}, memory={"dspark": [300, 100], "slow": [200], "fast": [500]}
    )
    record.repetitions["prefill_1250"] = {**repetitions, "slow": [Repetition(120 / slow, 0.3) for slow in (1, 2, 4)]}
    result = peers_report.result_of(record)
    assert (result["ratio_1_t0"], result["peer_1_t0"]) == (1.5, "fast")
    assert result["quartiles"]["ratio_1_t0"] == [1.5, 1.5]  # type: ignore[index]
    assert (result["tok_s_1_t0"], result["peer_tok_s_1_t0"]) == (30, 20)
    assert (result["ttft_ms_1_t0"], result["peer_ttft_ms_1_t0"]) == (200, 200)
    assert (result["ratio_prefill_330"], result["ratio_prefill_1250"], result["ratio_prefill"]) == (1.5, 0.5, 0.5)
    assert result["peer_prefill_1250"] == "slow"
    assert result["ratio_memory"] == 2


def test_our_prediction_is_no_peer_and_each_rate_has_its_own_fastest() -> None:
    repetitions = {
        "dspark": [Repetition(30, 1, 60)],
        "alone": [Repetition(15, 1, 16)],
        "drafting": [Repetition(10, 2, 20)],
        "dspark with prediction": [Repetition(45, 1, 100)],
    }
    result = peers_report.result_of(MemoryRecord({"t0": repetitions}, memory={"dspark": [1], "alone": [1]}))
    assert (result["peer_t0"], result["ratio_t0"], result["decode_ratio_t0"]) == ("alone", 2, 3)
    assert result["arms"]["t0"]["dspark with prediction"]["decode_ratio"] == 5


def test_a_lender_is_no_peer_and_round_trips_count_for_each_pass() -> None:
    def repetition(rate: float, trips: int | None = None, **speculation: int) -> list[Repetition]:
        answer = SimpleNamespace(completion_tokens=10, speculation=speculation)
        return [Repetition(rate, 0.1, rate, 1.0, [answer], {} if trips is None else {peers_report.ROUND_TRIPS: trips})]

    repetitions = {
        "dspark": repetition(10, 6, rounds=3, target_only_steps=1),
        "peer": repetition(8, 10),
        peers_report.OWN_LENT: repetition(9),
    }
    result = peers_report.result_of(MemoryRecord({"case": repetitions}, memory={"dspark": [2], "peer": [1]}))
    ours, theirs, lent = result["arms"]["case"].values()
    assert (result["ratio_case"], result["ratio_lender"]) == (1.25, 0.9)
    assert (ours["round_trips_a_pass"], ours["round_trips_a_token"], theirs["round_trips_a_token"]) == (1.2, 0.6, 1)
    assert [key for key in (*theirs, *lent) if key.startswith("round_trips")] == ["round_trips_a_token"]
    with pytest.raises(UserError, match=r"give both --rpc-server, .* and --rpc-layers"):
        Spreading.of(None, 0, 2.0)


def test_the_peer_s_ways_to_speculate(gguf: Path) -> None:
    assert peer_modes(LLAMA, [], None) == {}
    assert peer_modes(IK, [], gguf)["draft"] == ["--spec-type", "draft", "-md", str(gguf)]
    assert list(peer_modes(LLAMA, [], gguf)) == ["draft-simple", "ngram-simple", "ngram-mod"]
    assert list(peer_modes(LLAMA, ["ngram-mod", "draft-simple --spec-draft-n-max 7"], gguf).values()) == [
        ["--spec-type", "ngram-mod"],
        ["--spec-type", "draft-simple", "--spec-draft-n-max", "7", "-md", str(gguf)],
    ]
    for named, file, message in (
        (["draft-simple"], None, "needs a draft model"),
        ([""], gguf, "begin with a --spec-type"),
        (["ngram-mod 'a"], gguf, "No closing quotation"),
        ([], gguf.with_name("none"), "no such file"),
    ):
        with pytest.raises(UserError, match=message):
            peer_modes(LLAMA, named, file)


def test_ik_speculates_with_one_slot_and_for_one_request(gguf: Path) -> None:
    servers = Peer(IK, "ik", modes=peer_modes(IK, ["ngram-mod"], None)).servers(gguf, 1, CAPACITY, in_huge_pages=False)
    assert [server.child.command[server.child.command.index("-np") + 1] for server in servers] == ["2", "2", "1", "1"]
    peers = [[arm.server for arm in peers_benchmark._arms(CASES[n], servers[0], servers)[1:-1]] for n in (0, 2)]
    assert peers == [servers, servers[:2]]


def test_the_table_names_what_disturbed() -> None:
    repetitions = {"dspark": [Repetition(2, 1)], "peer": [Repetition(1, 1)]}
    facts = {"target": "t", "cores": 2, "turns": 1, "max_tokens": 9, "peer_version": "b1", "peer_threads": 2}
    lists = {"instruction_sets": ["avx2"], "peer_models": ["m"]}
    quiet = MemoryRecord({"1_t0": repetitions}, memory={"dspark": [1], "peer": [1]})
    quiet.idle, quiet.others = {"peer": CpuTimeUsage(0.1, 10)}, CpuTimeUsage(0.2, 10)
    loud = replace(quiet, idle={"peer": CpuTimeUsage(5, 10)}, others=CpuTimeUsage(12, 10))
    tables = [peers_report.as_table({**facts, **lists, **peers_report.result_of(one)}) for one in (quiet, loud)]
    assert ["nothing to do" in table for table in tables] == [False, True]
    assert "peer used 0.50 cores" in tables[1]
    assert ["other programs used 1.20 cores" in table for table in tables] == [False, True]


@pytest.mark.expensive
def test_a_spinning_peer_is_seen(options: PeersOptions) -> None:
    spinning = replace(with_peer(options, arguments=["--spin"]), cases=[CASES[6]], repetitions=4, max_tokens=40)
    idle = peers_benchmark.run(spinning, lambda line: None)["idle_cores"]
    assert isinstance(idle, dict)
    assert idle["llama-server with tiny.gguf"] > idle["dspark, target alone"]


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--die-at", "3"], r"(?s)tiny.gguf ended with 3 while it answered.*out of memory, say"),
        (["--short"], r"wrote 5, where \d+ and 6 were asked for"),
        (["--cached"], "took 5 prompt tokens from a cache"),
        (["--no-such-option"], r"(?s)tiny.gguf ended at start.*unrecognized arguments"),
    ],
)
def test_a_peer_that_cannot_be_compared(
    options: PeersOptions, arguments: list[str], message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[int] = []
    original = BenchRunner.start

    def start(runner, *servers):
        for server in servers:
            original(runner, server)
            started.append(server.child.pid)

    monkeypatch.setattr(BenchRunner, "start", start)
    with pytest.raises(UserError, match=message):
        peers_benchmark.run(replace(with_peer(options, arguments=arguments), cases=CASES[6:]), lambda line: None)
    assert [process_state(pid) for pid in started] == [""] * len(started)


def test_models_that_a_side_refuses(options: PeersOptions, tmp_path: Path) -> None:
    text = tmp_path / "text.gguf"
    text.write_text("no model", "utf-8")
    with pytest.raises(UserError, match=r"(?s)text.gguf ended at start.*invalid magic"):
        peers_benchmark.run(replace(options, peer_models=[text]), lambda line: None)
    with pytest.raises(UserError, match=r"(?s)dspark ended at start.*is no GGUF file that can be read"):
        peers_benchmark.run(replace(options, target=str(text)), lambda line: None)


def test_programs_files_and_cases_that_are_not_there(tmp_path: Path, packed_pair: TinyPair, gguf: Path) -> None:
    with pytest.raises(UserError, match=r"--llama-server .*no program there"):
        Peer.of(LLAMA, str(tmp_path / "llama-server"), "", (), None)
    with pytest.raises(UserError, match="give --ik-server"):
        Peer.of(IK, None, "-muge", (), None)
    with pytest.raises(UserError, match="give --llama-server, --ik-server or both"):
        PeersOptions([], "embedded", [gguf], "", ())
    with pytest.raises(UserError, match="--starts 9: each start needs a repetition"):
        PeersOptions([Peer(IK, "ik")], "embedded", [gguf], "", (), starts=9)
    broken = tmp_path / "broken"
    broken.write_bytes(b"\x7fELF?")
    broken.chmod(0o755)
    with pytest.raises(UserError, match=r"tiny.gguf cannot be started: "):
        LlamaServer(Peer(LLAMA, str(broken)), gguf, 1, CAPACITY).start()
    with pytest.raises(UserError, match="--peer-model"):
        peer_files(str(packed_pair.target), [])
    assert peer_files(str(packed_pair.target), [gguf]) == [gguf]
    with pytest.raises(UserError, match="the same name"):
        peer_files(str(gguf), [gguf])
    with pytest.raises(UserError, match="--case 2_t: write"):
        chosen_cases(["1_t0", "2_t"])
    assert [case.name for case in chosen_cases(["1_t1", "prefill", "1_t1"])] == ["1_t1", "prefill_330", "prefill_1250"]
    assert chosen_cases([]) == list(CASES)


@pytest.mark.expensive
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_the_servers_end_with_the_benchmark(options: PeersOptions, number: signal.Signals, gguf: Path) -> None:
    command = [sys.executable, "-m", "dspark.cli", "bench", "peers", "--llama-server", options.peers[0].program]
    command += ["--model", options.target, "--peer-model", str(gguf), "--speculative-config", options.speculative]
    command += ["--turns", "100000", "--case", "target_only", "--max-tokens", "8", "--slots", "1"]
    command += ["--max-context", "128", "--serve-args", "--threads 1"]
    process = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
    assert process.stderr is not None
    seen = ""
    while "starting dspark" not in seen:
        seen = process.stderr.readline()
        assert seen, "the benchmark ended"
    (peer, *_) = children = _children(process.pid)
    assert process_state(peer) in (psutil.STATUS_RUNNING, psutil.STATUS_SLEEPING)
    process.send_signal(number)
    process.communicate(timeout=60)
    assert process.returncode not in (0, None)
    assert [process_state(pid) for pid in children] == [""] * len(children)


@pytest.mark.parametrize(("name", "number"), [("load", signal.SIGTERM), ("ranks --", signal.SIGHUP)])
def test_the_other_benchmarks_leave_no_server_either(options: PeersOptions, name: str, number: signal.Signals) -> None:
    start = "import signal; signal.signal(signal.SIGHUP, signal.SIG_DFL); from dspark.cli import main; main()"
    command = [sys.executable, "-c", start, "bench", *name.split(), "--target", options.target]
    with subprocess.Popen([*command, "--speculative-config", options.speculative]) as process:
        while not (servers := psutil.Process(process.pid).children()):
            assert process.poll() is None
            time.sleep(0.02)
        process.send_signal(number)
    left = [server for server in servers if server.is_running()]
    for server in left:
        server.kill()
    assert (process.returncode, left) == (128 + number, [])


def _children(pid: int) -> list[int]:
    return [int(text) for text in Path(f"/proc/{pid}/task/{pid}/children").read_text("utf-8").split()]


def test_the_first_token_is_no_keepalive_and_no_half_event() -> None:
    usage = {"prompt_tokens": 3, "completion_tokens": 2}
    choices = ({"text": text, "finish_reason": None, "dspark": {"token_ids": [ord(text)]}} for text in "ab")
    first, last = ({"choices": [choice], "usage": None} for choice in choices)
    events = [f"data: {json.dumps(event)}\n\n".encode() for event in (first, last, {"choices": [], "usage": usage})]
    pieces = [b": keepalive\n\n", events[0][:9], events[0][9:], events[1] + events[2], b"data: [DONE]\n\n"]
    answer = _read(10.0, [(11.0 + at, piece) for at, piece in enumerate(pieces)])
    assert (answer.ttft_s, answer.total_s, answer.token_ids) == (3.0, 5.0, (97, 98))
    assert (answer.prompt_tokens, answer.completion_tokens, answer.cached_tokens) == (3, 2, 0)


def test_a_head_in_the_models_file_needs_no_draft_model():
    assert peer_modes(LLAMA, ["draft-mtp"], None) == {"draft-mtp": ["--spec-type", "draft-mtp"]}
