"""From the first machine's pair to a worker on the second one, whose cache is empty."""

import json
import shutil
import socket
import threading
from contextlib import ExitStack, closing, suppress
from copy import replace
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
from huggingface_hub import constants

from dspark.app.pairing import fetching, task_files, task_runner
from dspark.app.pairing.drafting_guests import DraftingGuests
from dspark.app.pairing.joined import JoinClient
from dspark.app.pairing.network.host import GuestState
from dspark.app.pairing.offering import TaskPublisher
from dspark.app.pairing.task_cache import TaskCache
from dspark.app.serving import standalone
from dspark.drafters.blocks.stored_drafter import StoredDrafter
from dspark.drafters.mtp.stored import head_of, with_shared_matrices
from dspark.hub import hub_api
from dspark.models.files.weight_digests import END_BYTES
from dspark.process.children.restart import RestartPolicy
from dspark.random_models import tiny_hybrid
from dspark.startup.settings import AnswerMemoryOptions, DraftingOptions, ModelOptions
from dspark.targets.identity import tokenizer_hash
from dspark.targets.outline import SourceOutline, open_outline
from dspark.targets.source import open_target
from dspark_proto.join.messages import DRAFTS, PIECE, Status
from dspark_workers.server import build
from tests.dspark.drafters.mtp import qwen4_head
from tests.dspark.drafters.packed_serving import served_with_worker
from tests.dspark.hub.local_hub import hub  # noqa: F401 (a fixture)
from tests.dspark.models.hybrid_files import write_gguf
from tests.support import rotated_models
from tests.support.processes import wait_until
from tests.support.servers import build_spark
from tests.support.settings import worker_settings

pytestmark = pytest.mark.system

OPTIONS = ModelOptions(dtype="packed", threads=1, slots=2, max_context=256)


class Two:
    """A host and a guest.

    `sent` lists the size of each chunk that the host has served. If `cut_after` is set, only that many more bytes pass.
    """

    def __init__(self, machines, stack):
        self.sent, self.cut_after, self.host, self.guest = [], None, None, None
        self._machines, self._serving = machines, stack.enter_context(ExitStack())
        self._joining = stack.enter_context(ExitStack())

    def serve(self, target, speculative, options=OPTIONS, **drafting):
        self._serving.close()
        options, self.offer = replace(options, target=str(target)), TaskPublisher()
        self.pair = standalone.open_pair(options, json.dumps(speculative), lambda line: None)
        is_new = not self._machines.first.pairings()
        self.host = self._serving.enter_context(closing(self._machines.host({PIECE: self._counted}, invite=is_new)))
        offered = self.offer.publish(
            self.host, standalone.resolve_model(options, self.pair), DraftingOptions(**drafting), AnswerMemoryOptions()
        )
        self._serving.enter_context(offered)

    def join(self):
        self._joining.close()
        store = self._machines.second
        self.guest = self._joining.enter_context(closing(JoinClient(store, ModelOptions(threads=1), TaskCache(1))))
        self.guest.guest.start(self.host.code or store.pairings()[0], self._machines.place)

    def until(self, condition):
        def turned():
            for _ in range(50):
                self.guest.step()
                if condition():
                    return True
                if self.guest.status.phase != "fetching":
                    break
            return False

        wait_until(turned, interval_s=0.01)

    def wait_for_phase(self, phase):
        """Run the guest until the host sees it in this phase."""

        def is_there():
            seen = [(guest.status.task, guest.status.phase) for guest in self.host.guests]
            assert phase == "failed" or self.guest.status.phase != "failed", self.guest.status.reason
            return self.offer.task and seen == [(self.offer.task.number, phase)]

        self.until(is_there)

    def _counted(self, request):
        source, (own, far) = self.offer.services[PIECE](request), socket.socketpair()

        def copy():
            with source, own, suppress(OSError):
                while data := source.recv(1 << 16)[: self.cut_after]:
                    self.cut_after = self.cut_after and self.cut_after - len(data)
                    self.sent.append(len(data))
                    own.sendall(data)

        threading.Thread(target=copy, daemon=True).start()
        return far


@pytest.fixture
def two(machines, tmp_path, monkeypatch):
    """The tiny files are as large, beside these ends, as real ones."""
    monkeypatch.setattr(constants, "HF_ASSETS_CACHE", str(tmp_path / "assets"))
    monkeypatch.setattr(task_files, "END_BYTES", 4096)
    monkeypatch.setattr("dspark.models.files.weight_digests.END_BYTES", 4096)
    monkeypatch.setattr(fetching, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(task_runner, "POLL_INTERVAL_S", 0.01)
    with ExitStack() as stack:
        yield Two(machines, stack)


@pytest.fixture
def workers(monkeypatch):
    """Mocks of the processes. Each has its options by their names."""

    class Worker(dict):
        def __init__(self, arguments, environment, **_):
            super().__init__(zip(arguments, [*arguments[1:], None], strict=True), **environment)
            self.is_stopped, self.failure = False, None
            started.append(self)

        def start(self):
            pass

        def is_ready(self):
            if self.failure:
                raise self.failure
            return True

        def stop(self):
            self.is_stopped = True

    started = []
    monkeypatch.setattr(task_runner, "LocalWorker", Worker)
    return started


def assert_matches(two, worker):
    """HELLO is the verifier's, and no tensor that the worker reads is a hole."""
    spec, outline, whole = two.pair.drafter.config, two.pair.outline, "--digest-whole-files" in worker
    target, drafter = worker["--target"], worker["--drafter"]
    settings = worker_settings(
        "tcp://127.0.0.1:1", target, Path(drafter), max_context=64, slots=1, dtype="packed", digest_whole_files=whole
    )
    wanted = spec.compatibility(outline, tokenizer_hash(outline.tokenizer()))
    settings = replace(settings, draft_turns=tuple(json.loads(worker["--draft-turns"])))
    assert build(settings).parameters.compatibility == wanted

    def read(target, drafter):
        if drafter.startswith("mtp:"):
            return with_shared_matrices(head_of(open_outline(drafter.removeprefix("mtp:"))), open_outline(target))
        if spec.tap_width:
            return StoredDrafter(Path(drafter)).with_embedding(open_outline(target))
        return dict(open_target(drafter).stored())

    ours, theirs = read(target, drafter), read(str(outline.path), str(spec.location))
    assert ours.keys() == theirs.keys()
    assert all(np.array_equal(ours[name].data, theirs[name].data) for name in theirs)
    return sum(tensor.data.nbytes for tensor in theirs.values())


@pytest.fixture(scope="module")
def hybrid(tmp_path_factory):
    return tiny_hybrid.write(tmp_path_factory.mktemp("hybrid"))


@pytest.mark.parametrize("kind", ["dspark", "draft model", "head", "head in a GGUF", "companion", "head elsewhere"])
def test_a_guest_gets_what_its_worker_reads_and_little_else(
    kind, two, workers, packed_pair, sibling_pair, hybrid, tmp_path, monkeypatch
):
    def gguf(name, keep=lambda name: True):
        monkeypatch.setattr(SourceOutline, "tokenizer", lambda outline: bytes(32))  # these files have none
        return write_gguf(hybrid, tmp_path / name, keep=keep)

    layers = open_outline(str(hybrid)).config.layers
    if kind == "companion":
        gguf("mtp-m.gguf", lambda name: name.startswith((f"blk.{layers}.", "output", "token")))
    target, speculative = {
        "dspark": lambda: (packed_pair.target, {"model": str(packed_pair.drafter)}),
        "draft model": lambda: (sibling_pair.target, {"model": str(sibling_pair.drafter)}),
        "head": lambda: (hybrid, {"method": "mtp"}),
        "head in a GGUF": lambda: (gguf("no suffix"), {"method": "mtp"}),
        "companion": lambda: (gguf("m.gguf", lambda name: f"blk.{layers}." not in name), {"method": "mtp"}),
        "head elsewhere": lambda: (gguf("m.gguf"), {"model": f"mtp:{hybrid}"}),
    }[kind]()
    two.serve(target, speculative)
    two.join()
    two.wait_for_phase("ready")
    tensors = assert_matches(two, workers[0])
    assert 0.9 * tensors < sum(two.sent) < tensors + 100_000
    assert workers[0]["HF_HUB_OFFLINE"] == "1"


@pytest.mark.parametrize("is_gguf", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_guest_gets_qwen4s_head_without_the_ngram_table(is_gguf, two, workers, tmp_path, request):
    if is_gguf:
        request.getfixturevalue("with_llama_cpp")
        target = qwen4_head.write_gguf(tmp_path)
    else:
        target = qwen4_head.write_often_right(tmp_path / "target", ngram_vocab_size_base=5000)  # a table of 2.6 MB
    two.serve(target, {})
    two.join()
    two.wait_for_phase("ready")
    tensors = assert_matches(two, workers[0])
    assert 0.9 * tensors < sum(two.sent) < tensors + 100_000


def test_a_guests_head_drafts_for_a_ternary_target_with_a_hadamard_rotation(two, workers, tmp_path):
    source = rotated_models.write_hybrid(tmp_path, **rotated_models.TERNARY_SIZES)
    target = rotated_models.write_copy(source, tmp_path / "rotated.gguf", kind="legacy Q2_0")
    two.serve(target, {})
    two.join()
    two.wait_for_phase("ready")
    assert_matches(two, workers[0])
    with served_with_worker(target, workers[0]["--drafter"], "packed", workers_target=workers[0]["--target"]) as server:
        answers = server.answers([1, 2, 3], [4], [5, 6])
    assert (
        sum(answer.last.stats.accepted for answer in answers) >= 8
    )  # of 144 tokens, where noise would give hardly one


def test_identities_of_whole_files_match_too(two, workers, packed_pair):
    two.serve(packed_pair.target, {"model": str(packed_pair.drafter)}, replace(OPTIONS, digest_whole_files=True))
    two.join()
    two.wait_for_phase("ready")
    assert_matches(two, workers[0])


def test_a_real_worker_answers_over_the_link_and_outlasts_the_hosts_restart(
    two, machines, packed_pair, monkeypatch, capsys
):
    monkeypatch.setattr(task_files, "END_BYTES", END_BYTES)  # as the child has them
    monkeypatch.setattr("dspark.models.files.weight_digests.END_BYTES", END_BYTES)
    for _ in range(2):
        two.serve(packed_pair.target, {"model": str(packed_pair.drafter)})
        if two.guest is None:
            two.join()
        two.wait_for_phase("ready")
        address = two.host.endpoint_for(two.host.guests[0].key, DRAFTS)
        speculative = json.dumps({"model": str(packed_pair.drafter)})
        engine = build_spark(replace(OPTIONS, target=str(packed_pair.target)), speculative, address, 2000).engine
        engine.start()
        try:
            assert engine.link.wait_up(60)
            two.until(lambda: two.guest.format_activity() == f"drafting for {machines.second.pairings()[0].name}: idle")
        finally:
            engine.stop()
    assert capsys.readouterr().out.count("loading the drafter") == 1


def test_nothing_is_digested_before_a_guest_is_there_nor_again_after_a_restart(two, workers, packed_pair, monkeypatch):
    for file in packed_pair.target.iterdir():
        file.chmod(file.stat().st_mode)  # gives it a version that no earlier test has digested
    digested, hash_range = [], task_files.hash_range
    monkeypatch.setattr(task_files, "hash_range", lambda *piece: digested.append(piece) or hash_range(*piece))
    monkeypatch.setattr("dspark.app.pairing.offering.POLL_INTERVAL_S", 0.001)
    two.serve(packed_pair.target, {"model": str(packed_pair.drafter)})
    looks, guests = [], type(two.host).guests
    monkeypatch.setattr(type(two.host), "guests", property(lambda host: looks.append(1) or guests.fget(host)))
    wait_until(lambda: len(looks) > 3)
    assert (digested, two.offer.task) == ([], None)
    two.join()
    two.wait_for_phase("ready")
    first, count = two.offer.task, len(digested)
    two.serve(packed_pair.target, {"model": str(packed_pair.drafter)})
    two.wait_for_phase("ready")
    assert (two.offer.task, len(digested), len(workers)) == (first, count, 1)
    assert count > 0


def test_a_guest_follows_the_host_and_fetches_nothing_twice(two, workers, packed_pair, sibling_pair):
    two.serve(packed_pair.target, {"model": str(packed_pair.drafter)})
    two.join()
    two.wait_for_phase("ready")
    two.serve(packed_pair.target, {"method": "suffix"})
    two.wait_for_phase("idle")
    assert "without a drafter" in two.offer.task.reason
    assert workers[0].is_stopped
    two.serve(packed_pair.target, {"model": str(sibling_pair.drafter), "draft_reach": 128}, copy=False, stop_below=0.5)
    two.wait_for_phase("ready")
    assert_matches(two, workers[1])
    wanted = {"--draft-reach": "128", "--stop-below": "0.5", "--slots": "2", "--max-context": "256", "--threads": "1"}
    assert workers[1].items() >= wanted.items()
    assert "--no-copy" in workers[1]
    two.sent.clear()
    two.serve(packed_pair.target, {"model": str(packed_pair.drafter)})
    two.wait_for_phase("ready")
    assert (two.sent, workers[2]) == ([], workers[0])


@pytest.mark.parametrize("restarted", ["host", "guest"])
def test_a_fetch_goes_on_at_the_byte_where_it_was_cut(restarted, two, workers, sibling_pair):
    two.cut_after = 200_000
    two.serve(sibling_pair.target, speculative := {"model": str(sibling_pair.drafter)})
    two.join()
    root = TaskCache(1).root
    two.until(lambda: two.cut_after == 0 and written(root, two) == 200_000)
    if restarted == "guest":
        two.join()
    else:
        two.serve(sibling_pair.target, speculative)
    two.cut_after = None
    two.wait_for_phase("ready")
    assert_matches(two, workers[0])
    assert sum(two.sent) == distinct(two.offer.task)


def distinct(task):
    return sum({piece.digest: piece.size for _, file in task.files() for piece in file.pieces}.values())


def written(root, two):
    """The bytes of whole pieces, and of the one under way."""
    if (folder := next(root.glob("*-0"), None)) is None:
        return 0
    whole = {
        piece.digest: piece.size
        for model, file in two.offer.task.files()
        for piece in file.pieces
        if fetching._contains_piece(folder / model / file.name, piece)
    }
    return sum(whole.values()) + sum(file.stat().st_size for file in folder.iterdir() if file.is_file())


@pytest.mark.parametrize("trouble", [None, "refusal", "other bytes", "no ranges", "cached"])
def test_the_hub_comes_first_and_sees_no_token(trouble, two, workers, packed_pair, hub, monkeypatch):  # noqa: F811
    hub.files = {file.name: file.read_bytes() for file in packed_pair.target.iterdir()}
    two.serve("org/Tiny", {"model": str(packed_pair.drafter)})
    if trouble != "cached":
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(hub.cache.with_name("empty")))
    monkeypatch.setenv("HF_TOKEN", "hf_of_the_guest")
    tokens, hub.sent, hub.has_ranges = [], [], trouble != "no ranges"
    hub.answer = lambda request: tokens.append(request.headers["Authorization"])
    hub.status = (403, "") if trouble == "refusal" else hub.status
    hub.files["model.safetensors"] = hub.files["model.safetensors"][:: -1 if trouble == "other bytes" else 1]
    two.join()
    two.wait_for_phase("ready")
    assert_matches(two, workers[0])
    elsewhere = sum(piece.size for _, file in two.offer.task.files() if not file.origin for piece in file.pieces)
    assert 0 < elsewhere < two.offer.task.size - 50_000
    assert set(tokens) == (set() if trouble == "cached" else {None})
    assert (sum(two.sent) == elsewhere) == (trouble in (None, "cached"))
    if trouble is None:
        assert sum(hub.sent) == two.offer.task.size - elsewhere
        hub_api.listing("org/Tiny")
        assert tokens[-1] == "Bearer hf_of_the_guest"


def test_a_worker_that_has_ended_is_reported_and_started_again(two, workers, packed_pair, monkeypatch):
    monkeypatch.setattr(task_runner, "RESTART_POLICY", RestartPolicy(delays_s=(0.02,)))
    two.serve(packed_pair.target, {"model": str(packed_pair.drafter)})
    two.join()
    two.wait_for_phase("ready")
    workers[0].failure = task_runner.WorkerStartError("the drafter worker ended at start:\nno memory")
    two.until(lambda: two.guest.status.phase == "failed")
    assert two.guest.status.reason == "no memory"
    two.until(lambda: two.guest.status.phase == "ready")
    assert [worker.is_stopped for worker in workers] == [True, False]


@pytest.mark.parametrize("change", [Path.unlink, lambda file: file.write_bytes(b"short")])
def test_a_file_that_the_host_has_lost_is_reported(change, two, workers, packed_pair, tmp_path, monkeypatch):
    target = shutil.copytree(packed_pair.target, tmp_path / "target")
    two.serve(target, {"model": str(packed_pair.drafter)})
    two.join()
    wait_until(lambda: two.offer.task)
    change(target / "model.safetensors")
    asked, open_stream = [], two.guest.guest.open

    def counted(service, digest, offset):
        asked.append(digest)
        assert asked.count(digest) < 20, "it asks for ever"
        return open_stream(service, digest, offset)

    monkeypatch.setattr(two.guest.guest, "open", counted)
    two.wait_for_phase("failed")
    assert "if it has changed there, serve again" in two.guest.status.reason


@pytest.mark.parametrize("pair", ["sibling_pair", "stranger_pair"])
def test_a_guest_compiles_no_template_of_the_host(two, workers, pair, request, tmp_path, monkeypatch):
    pair, template = request.getfixturevalue(pair), "{% for m in messages %}{{ 9 ** 9 }}{{ m.content }}{% endfor %}"
    drafter = shutil.copytree(pair.drafter, tmp_path / "drafter")
    (drafter / "tokenizer_config.json").write_text(json.dumps({"chat_template": template}))
    (drafter / "chat_template.jinja").write_text(template)
    two.serve(pair.target, {"model": str(drafter)})
    two.join()
    two.wait_for_phase("ready")
    monkeypatch.setattr("dspark.models.text.chat_template._environment", lambda uncover: pytest.fail("compiled"))
    assert "9 ** 9" in Path(workers[0]["--drafter"], "tokenizer_config.json").read_text()
    assert json.loads(workers[0]["--draft-turns"]) == [str(9**9)] * 3 + [""]
    assert_matches(two, workers[0])


def test_the_host_gives_no_byte_beyond_its_pieces(two, workers, packed_pair):
    two.serve(packed_pair.target, {"model": str(packed_pair.drafter)})
    two.join()
    two.wait_for_phase("ready")
    piece = next(file for file in two.offer.task.target_files if len(file.pieces) > 1).pieces[0]

    def given(digest, offset):
        with two.guest.guest.open(PIECE, digest, offset) as stream, stream.makefile("rb") as reader:
            return len(reader.read())

    asked = [
        (piece.digest, piece.size - 1),
        (piece.digest, piece.size),
        (piece.digest, 2**62),
        (bytes(32), 0),
        (None, 0),
    ]
    assert [given(*one) for one in asked] == [1, 0, 0, 0, 0]


def test_a_worker_that_does_not_load_in_time_fails(two, sibling_pair, monkeypatch):
    monkeypatch.setattr("dspark.app.pairing.task_runner.LOAD_TIMEOUT_S", 0)
    two.serve(sibling_pair.target, {"method": "draft_model", "model": str(sibling_pair.drafter)})
    two.join()
    two.wait_for_phase("failed")
    assert "has not loaded within" in two.guest.status.reason


def report_until(two, guests, reason, condition):
    def is_met():
        guests()[0].on_verdict(reason)
        return condition(guests()[0])

    two.until(is_met)


def test_a_guest_says_why_it_is_not_used(two, workers, sibling_pair, monkeypatch):
    two.serve(sibling_pair.target, {"model": str(sibling_pair.drafter)})
    two.join()
    two.wait_for_phase("ready")
    guests = DraftingGuests(two.host, two.pair)
    two.until(lambda: guests()[0].endpoint)
    lines = []
    monkeypatch.setattr("dspark.app.pairing.joined.say", lines.append)
    report_until(two, guests, "it is slow", lambda machine: lines)
    report_until(two, guests, None, lambda machine: len(lines) > 1)
    assert lines == ["this drafter is not used, because it is slow", "this drafter is in use"]


@pytest.mark.parametrize("phase", ["idle", "fetching", "failed"])
def test_a_guest_without_a_worker_is_not_told_how_its_earlier_one_fared(phase):
    guest = GuestState("laptop", b"key", "127.0.0.1", status=Status(task=5, phase=phase))
    host = mock.Mock(guests=[guest], task=mock.Mock(number=5))
    (machine,) = DraftingGuests(host, mock.Mock(companion_method=None))()
    assert machine.on_verdict is None
