"""The workers file: what a line means, what is wrong with one, and that an edit holds as a whole or not at all."""

import json
import re
import shutil
import threading
from collections.abc import Sequence
from pathlib import Path

import pytest

from dspark.app.serving import standalone
from dspark.errors import UserError
from dspark.startup.settings import ModelOptions
from dspark.startup.settings.verifier import VerifierOptions
from dspark_spark.build import LoadedVerifier, SparkSettings, build
from dspark_spark.drafting import workers_file
from dspark_spark.drafting.draft_link import DraftLink
from dspark_spark.drafting.draft_pool import DraftPool
from dspark_spark.drafting.workers_file import WorkerLine, WorkersWatch, parse, read
from tests.conftest import TinyPair
from tests.support.rig import plain_settings

PATH = Path("/etc/dspark/workers")


def test_lines_comments_and_directories() -> None:
    text = b"# workers\n\ntcp://a:1   # the first\n  plain+tcp://b:2\tsome dir/v2  \nucx://c:3 /abs\ntcp://d:4 ~/x\n"
    assert parse(text, PATH) == (
        WorkerLine("tcp://a:1"),
        WorkerLine("plain+tcp://b:2", Path("/etc/dspark/some dir/v2")),
        WorkerLine("ucx://c:3", Path("/abs")),
        WorkerLine("tcp://d:4", Path("~/x").expanduser()),
    )
    assert parse(b"", PATH) == ()


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (b"tcp://a:1\ncheckpoints/v2\n", ["line 2", "checkpoints/v2: give tcp://host:port"]),
        (b"# x\ntcp://a:0\n", ["line 2", "tcp://a", "port"]),
        (b"tcp://:7777\n", ["line 1", "tcp://host:port"]),
        (b"tcp://a:70000\n", ["line 1", "65535"]),
        (b"http://a:1\n", ["line 1", "http://a:1", "plain+tcp://"]),
        (b"tcp://a:1\n#\ntcp://a:1 v2\n", ["line 3", "tcp://a:1", "twice"]),
        (b"tcp://a:1\n\xff\xfe\n", ["no UTF-8", "text file"]),
        (b"".join(b"tcp://a:%d\n" % i for i in range(1, 66)), ["65 workers", "at most 64"]),
    ],
)
def test_what_cannot_be_used_names_the_line_and_the_remedy(text: bytes, words: list[str]) -> None:
    with pytest.raises(UserError) as caught:
        parse(text, PATH)
    assert str(caught.value).startswith("--workers-file /etc/dspark/workers: ")
    assert [word for word in words if word not in str(caught.value)] == []


def test_a_file_that_is_not_there_or_too_large(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"--workers-file .*No such file.*one worker address a line"):
        read(tmp_path / "workers")
    large = tmp_path / "large"
    large.write_bytes(b"#" * workers_file.BYTES_MAX)
    assert len(read(large)) == workers_file.BYTES_MAX
    large.write_bytes(b"#" * (workers_file.BYTES_MAX + 1))
    with pytest.raises(UserError, match="more than 65536 bytes"):
        read(large)


class Told:
    """What a watch applied and reported."""

    def __init__(self, path: Path) -> None:
        self.applied: list[list[str]] = []
        self.reported: list[str | None] = []
        self.refusal: str | None = None
        self.event = threading.Event()
        self.watch = WorkersWatch(path, path.read_bytes(), self.apply, self.reported.append, period_s=0.01)

    def apply(self, lines: Sequence[WorkerLine]) -> None:
        if self.refusal:
            raise UserError(self.refusal)
        self.applied.append([line.address for line in lines])
        self.event.set()


@pytest.fixture
def told(tmp_path: Path) -> Told:
    path = tmp_path / "workers"
    path.write_text("tcp://a:1\n")
    return Told(path)


def test_a_change_is_applied_once(told: Told, tmp_path: Path) -> None:
    told.watch.poll_once()
    assert told.applied == []
    (tmp_path / "workers").write_text("tcp://a:1\ntcp://b:2\n")
    for _ in range(4):
        told.watch.poll_once()
    assert told.applied == [["tcp://a:1", "tcp://b:2"]]
    assert told.reported == []


def test_a_file_that_is_being_written_is_left_alone(told: Told, tmp_path: Path) -> None:
    """Truncated, half a line, nothing there at all: nothing of it lasts for two looks."""
    path = tmp_path / "workers"
    for text in ("", "tcp:", "tcp://a:1\ntcp://b:2\n"):
        path.write_text(text)
        told.watch.poll_once()
    path.unlink()
    told.watch.poll_once()
    assert (told.applied, told.reported) == ([], [])
    path.write_text("tcp://b:2\n")
    told.watch.poll_once()
    told.watch.poll_once()
    assert (told.applied, told.reported) == ([["tcp://b:2"]], [])


def test_a_file_that_makes_no_sense_changes_nothing_and_is_reported_once(told: Told, tmp_path: Path) -> None:
    path = tmp_path / "workers"
    path.write_text("tcp://a:1\nrubbish!\n")
    for _ in range(3):
        told.watch.poll_once()
    assert told.applied == []
    assert len(told.reported) == 1
    assert "line 2" in (told.reported[0] or "")
    path.unlink()
    for _ in range(3):
        told.watch.poll_once()
    assert "No such file" in (told.reported[1] or "")
    path.write_text("tcp://b:2\n")
    for _ in range(3):
        told.watch.poll_once()
    assert told.applied == [["tcp://b:2"]]
    assert told.reported[2:] == [None]


def test_what_cannot_be_applied_is_reported(told: Told, tmp_path: Path) -> None:
    told.refusal = "tcp://b:2: no such library"
    (tmp_path / "workers").write_text("tcp://b:2\n")
    for _ in range(4):
        told.watch.poll_once()
    assert told.reported == ["tcp://b:2: no such library"]


def test_it_looks_by_itself_until_it_is_stopped(told: Told, tmp_path: Path) -> None:
    told.watch.start()
    (tmp_path / "next").write_text("tcp://c:3\n")
    (tmp_path / "next").replace(tmp_path / "workers")
    assert told.event.wait(20)
    told.watch.stop()
    told.watch.stop()
    (tmp_path / "workers").write_text("tcp://d:4\n")
    assert told.applied == [["tcp://c:3"]]


# -- the rank that is built of it ------------------------------------------------------------------------------


def build_with(pair: TinyPair, path: Path | None, worker: Sequence[str] = ()) -> LoadedVerifier:
    opened = standalone.open_pair(ModelOptions(str(pair.target), dtype="fp32", threads=1), pair.speculative(3))
    return build(
        opened,
        SparkSettings(
            VerifierOptions(worker_addresses=[worker] if isinstance(worker, str) else worker or (), workers_file=path),
            engine=plain_settings(slots=2, max_context=128),
        ),
    )


@pytest.fixture
def other(tiny_pair: TinyPair, tmp_path: Path) -> Path:
    """Another checkpoint of the same shape."""
    from safetensors.torch import load_file, save_file

    directory = shutil.copytree(tiny_pair.drafter, tmp_path / "v2")
    tensors = load_file(directory / "model.safetensors")
    save_file(
        {name: tensor * 0.5 if name == "fc.weight" else tensor for name, tensor in tensors.items()},
        directory / "model.safetensors",
    )
    return directory


def test_several_named_workers_are_a_pool_and_a_lone_one_is_a_link(tiny_pair: TinyPair) -> None:
    addresses = ["tcp://127.0.0.1:9", "tcp://127.0.0.1:10"]
    pool, link, none = (build_with(tiny_pair, None, addresses[:n]).engine.link for n in (2, 1, 0))
    assert isinstance(pool, DraftPool)
    assert isinstance(link, DraftLink)
    assert none is None
    for source, count in ((pool, 2), (link, 1)):
        assert [(w.address, w.state, w.leases) for w in source.workers] == [
            (address, "connecting", 0) for address in addresses[:count]
        ]
        source.close()


def test_members_have_the_identity_of_their_own_checkpoint(tiny_pair: TinyPair, tmp_path: Path, other: Path) -> None:
    path = tmp_path / "workers"
    path.write_text(f"tcp://127.0.0.1:9\ntcp://127.0.0.1:10 {other.name}\n")
    spark = build_with(tiny_pair, path)
    pool = spark.engine.link
    assert isinstance(pool, DraftPool)
    assert [status.address for status in pool.workers] == ["tcp://127.0.0.1:9", "tcp://127.0.0.1:10"]
    first, second = [worker.member.parameters for worker in pool._workers]
    assert first.compatibility.draft_identity != second.compatibility.draft_identity
    assert first.compatibility.target_identity == second.compatibility.target_identity
    assert first.epoch != second.epoch
    assert first.max_depth == second.max_depth == 3
    pool.close()


def test_an_edit_reaches_the_pool_and_a_bad_one_is_shown(tiny_pair: TinyPair, tmp_path: Path, other: Path) -> None:
    path = tmp_path / "workers"
    path.write_text("tcp://127.0.0.1:9\n")
    spark = build_with(tiny_pair, path)
    pool, watch = spark.engine.link, spark.watch
    assert isinstance(pool, DraftPool)
    assert watch is not None

    def after(text: str) -> list[str]:
        path.write_text(text)
        watch.poll_once()
        watch.poll_once()
        pool.pump()
        return [status.address for status in pool.workers]

    assert after("tcp://127.0.0.1:9\ntcp://127.0.0.1:10\n") == ["tcp://127.0.0.1:9", "tcp://127.0.0.1:10"]
    kept = pool._workers[1]
    assert after("tcp://127.0.0.1:10\n") == ["tcp://127.0.0.1:10"]
    assert pool._workers == [kept]
    for text, words in [
        ("tcp://127.0.0.1:10\nx!\n", "line 2"),
        ("tcp://127.0.0.1:10\ntls+tcp://127.0.0.1:11\n", "TLS certificates"),
        ("tcp://127.0.0.1:10 /nonexistent\n", "config.json"),
        ("tcp://127.0.0.1:10 ~checkpoints/v2\n", "~checkpoints"),
    ]:
        assert after(text) == ["tcp://127.0.0.1:10"]
        assert words in (pool.last_error or "")
    assert after(f"tcp://127.0.0.1:10 {other}\n") == ["tcp://127.0.0.1:10"]
    assert pool._workers != [kept]  # the same address, but another checkpoint
    assert pool.trouble is None
    pool.close()


def test_a_checkpoint_with_other_taps_is_left_out(tiny_pair: TinyPair, tmp_path: Path, other: Path) -> None:
    config = other / "config.json"
    config.write_text(json.dumps({**json.loads(config.read_text()), "target_layer_ids": [0]}))
    path = tmp_path / "workers"
    path.write_text(f"tcp://127.0.0.1:9 {other}\n")
    pool = build_with(tiny_pair, path).engine.link
    assert not pool.workers
    assert re.search(r"taps target layers \[0\].*start another verifier", pool.last_error)
    pool.close()


@pytest.mark.parametrize("lost_file", ["config.json", "model.safetensors"])
def test_a_checkpoint_that_is_lost_at_the_start_blocks_no_other_line(tiny_pair, tmp_path, other, lost_file):
    (other / lost_file).rename(tmp_path / lost_file)
    canary_line = f"tcp://127.0.0.1:8 {other}\n"
    path = tmp_path / "workers"
    path.write_text(f"{canary_line}tcp://127.0.0.1:9\n")
    spark = build_with(tiny_pair, path)
    pool = spark.engine.link

    def edit(text):
        path.write_text(text)
        spark.watch.poll_once()
        spark.watch.poll_once()
        pool.pump()
        return [status.address for status in pool.workers]

    assert [status.address for status in pool.workers] == ["tcp://127.0.0.1:9"]
    assert edit(f"{canary_line}tcp://127.0.0.1:10 /misspelt\n") == ["tcp://127.0.0.1:9"]
    assert "/misspelt" in pool.trouble
    assert edit(f"{canary_line}tcp://127.0.0.1:10\n") == ["tcp://127.0.0.1:10"]
    assert str(other) in pool.trouble

    (tmp_path / lost_file).rename(other / lost_file)
    assert sorted(edit(path.read_text())) == ["tcp://127.0.0.1:10", "tcp://127.0.0.1:8"]
    assert pool.trouble is None
    pool.close()


def test_a_missing_certificate_still_ends_the_start(tiny_pair, tmp_path, other):
    path = tmp_path / "workers"
    path.write_text(f"tls+tcp://127.0.0.1:9 {other}\n")
    with pytest.raises(UserError, match="TLS certificates"):
        build_with(tiny_pair, path)


@pytest.mark.parametrize("is_configured", [True, False])
def test_an_edit_holds_after_the_checkpoint_of_an_unchanged_line_was_deleted(
    tiny_pair: TinyPair, tmp_path: Path, other: Path, is_configured: bool
) -> None:
    old = shutil.copytree(tiny_pair.drafter, tmp_path / "v1")
    unchanged_line = "tcp://127.0.0.1:9\n" if is_configured else f"tcp://127.0.0.1:9 {old}\n"
    path = tmp_path / "workers"
    path.write_text(unchanged_line)
    spark = build_with(TinyPair(tiny_pair.target, old) if is_configured else tiny_pair, path)
    pool = spark.engine.link
    shutil.rmtree(old)

    def edit(text: str) -> list[str]:
        path.write_text(text)
        spark.watch.poll_once()
        spark.watch.poll_once()
        pool.pump()
        return [status.address for status in pool.workers]

    new_line = f"tcp://127.0.0.1:10 {other}\n"
    assert edit(new_line + unchanged_line) == ["tcp://127.0.0.1:9", "tcp://127.0.0.1:10"]
    assert edit(new_line) == ["tcp://127.0.0.1:10"]
    assert pool.trouble is None

    # A line that returns is read again, since its directory may hold another checkpoint by then.
    assert edit(new_line + unchanged_line) == ["tcp://127.0.0.1:10"]
    assert str(old) in pool.trouble
    pool.close()
