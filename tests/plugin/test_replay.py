"""Recordings of made-up vLLM steps, whose drafts come from a worker, and `dspark check --replay` on them."""

import json
import random
import stat
import struct
import zlib

import pytest
import torch
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.app.diagnostics.replay import agreement
from dspark.errors import UserError
from dspark_vllm import recorder, recording
from dspark_vllm.recorder import Recorder, recording_path
from tests.lab.fake_vllm import request_data
from tests.plugin.runner import PROMPT, Runner
from tests.support.worker_thread import serving

pytestmark = pytest.mark.system


def record(parts, path, device="cpu", rounds=12):
    """Record with the plugin in place of vLLM's own drafter. Only the requests a and b are eligible."""
    runner, writer = Runner(parts, device=device), Recorder(path, torch.device(device))
    propose, layers = runner.ranks[0].propose, parts.drafter.config.target_layer_ids

    def recorded(batch, taps, *numbers):
        return writer.step(batch, layers, taps, *numbers[:3], depth=None, draft=lambda: propose(batch, taps, *numbers))

    runner.ranks[0].propose = recorded
    requests = {"a": (PROMPT, 0, 0), "b": (PROMPT[::-1], 0, 0), "hot": (PROMPT, 0, 1.0), "hit": (PROMPT, 16, 0)}
    for slot, (name, (tokens, computed, temperature)) in enumerate(requests.items()):
        runner.add(name, slot, tokens, computed, temperature=temperature)
        data = request_data(name, tokens, temperature)
        data.num_computed_tokens = computed
        writer.add(slot, data)
    runner.step(hot=40, a=40, b=25, hit=24)
    runner.step(a=1, b=15)
    for number in range(rounds):
        runner.step(b=number % 5, hit=0, a=0, hot=1)
    writer.close()
    return runner


@pytest.fixture(scope="module")
def recorded(parts, tmp_path_factory):
    record(parts, path := tmp_path_factory.mktemp("recorded") / "rounds")
    return path


def check(worker, path, *options):
    with serving(worker) as address:
        return CliRunner().invoke(app, ["check", address, "--timeout", "60", "--replay", str(path), *options])


def test_a_recording_is_private_and_has_the_greedy_requests_that_began_at_0(parts, device, tmp_path, caplog):
    runner = record(parts, tmp_path / "rounds", device, rounds=2)
    header, texts = recording.read(tmp_path / "rounds")
    assert header == ([0, 2], 64)
    assert [[*text.tokens, text.rounds[-1].anchor] for text in texts] == [runner.texts[name] for name in "ab"]
    assert [(len(text.rounds), text.rounds[-1].drafts) for text in texts] == [
        (4, runner.drafts["a"]),
        (3, runner.drafts["b"]),
    ]
    assert stat.S_IMODE((tmp_path / "rounds").stat().st_mode) == 0o600
    assert "users' prompts and answers" in caplog.text
    with pytest.raises(UserError, match="File exists: name a new file"):
        Recorder(tmp_path / "rounds", torch.device("cpu"))


@pytest.mark.parametrize(
    ("module", "limit", "value", "rounds"),
    [(recorder, "MAX_ROUNDS", 5, 5), (recording, "MAX_FILE_BYTES", 22_000, 4), (recorder, "LONGEST_TEXT", 43, 6)],
)
def test_a_recording_is_bounded(parts, tmp_path, monkeypatch, module, limit, value, rounds):
    monkeypatch.setattr(module, limit, value)
    record(parts, tmp_path / "rounds", rounds=4)
    assert sum(len(text.rounds) for text in recording.read(tmp_path / "rounds")[1]) == rounds
    assert (tmp_path / "rounds").stat().st_size <= recording.MAX_FILE_BYTES


def test_a_full_disk_ends_the_recording_and_not_vllm(parts, tmp_path, monkeypatch):
    def full(*_):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(recording.RecordingWriter, "add", full)
    record(parts, tmp_path / "rounds", rounds=1).check()
    with pytest.raises(UserError, match=r"has no round: .* temperature 0"):
        recording.read(tmp_path / "rounds")


@pytest.mark.parametrize("options", [None, {"file": ""}, {"file": 1}, {"file": "a", "workers": "b"}])
def test_the_recorders_option_is_named(options):
    with pytest.raises(UserError, match='"file": "PATH"'):
        recording_path(options)


def test_the_same_drafter_agrees_everywhere(parts, recorded):
    worker = parts.worker(step_deadline_ms=600_000)
    result = check(worker, recorded, "--json")
    found = json.loads(result.stdout)
    assert [found[f"draft_{position}"] for position in (1, 2, 3, 4)] == [{"agreed": 27, "compared": 27}] * 4
    assert (result.exit_code, found["warnings"]) == (0, [])


def test_a_network_whose_markov_head_always_reads_the_anchor_fails_at_the_second_draft(parts, recorded, monkeypatch):
    right = parts.network.draft_logits
    monkeypatch.setattr(
        parts.network, "draft_logits", lambda block, ids, *more: right(block, ids[:1] * len(ids), *more)
    )
    result = check(parts.worker(step_deadline_ms=600_000), recorded)
    assert result.exit_code == 1
    assert "fewer than 80% of its drafts" in result.stdout
    assert "draft_1           27 of 27 agree (100%)" in result.stdout


def test_a_worker_whose_context_is_too_short_is_named(parts, recorded, monkeypatch):
    monkeypatch.setattr("dspark_workers.slots.LONGEST_TEXT", 32)  # as in releases whose windows did not move
    result = check(parts.worker(step_deadline_ms=600_000), recorded)
    assert (result.exit_code, "--max-context" in result.stdout) == (1, True)


def test_drafts_behind_a_disagreement_are_not_compared():
    assert agreement([([1, 2, 3], [1, 2, 4]), ([1, 2, 3], [0, 2, 3]), ([1, 2, 3], [1])]) == [(2, 3), (1, 1), (0, 1)]


def framed(header=b'{"layers": [0, 2], "width": 64}', numbers=(0, 0, 1, 5, 1), ids=(7, 8), width=128):
    step = struct.pack(f"<{len(numbers) + len(ids)}i", *numbers, *ids) + bytes(2 * width)
    return recording.MAGIC + b"".join(struct.pack("<II", len(one), zlib.crc32(one)) + one for one in (header, step))


@pytest.mark.parametrize(
    ("changes", "said"),
    [({"header": b'{"layers": [1, 2], "width": 64}'}, "has read [1, 2]"), ({"ids": (288, 8)}, "id 288")],
)
def test_a_recording_of_another_model_is_named(parts, tmp_path, changes, said):
    (tmp_path / "rounds").write_bytes(framed(**changes))
    result = check(parts.worker(), tmp_path / "rounds")
    assert (result.exit_code, said in result.stdout) == (1, True)


def test_every_damage_is_a_clear_error(recorded, tmp_path):
    whole, path, rng = recorded.read_bytes(), tmp_path / "damaged", random.Random(0)
    flipped = [
        whole[:at] + bytes([whole[at] ^ 64]) + whole[at + 1 :]
        for at in (*range(90), *rng.sample(range(len(whole)), 30))
    ]
    headers = [b"[]", b"{", b"[" * 100_000, b'{"layers": 3, "width": 64}', b'{"layers": [0, 2], "width": -64}']
    steps = [(0, 1, 1, 5, 1), (0, 0, 2, 5, 1), (0, 0, 1, -1, 1), (0, 0, 3, 5, -1), (0,)]
    forged = [*map(framed, headers), *(framed(numbers=numbers) for numbers in steps), framed(ids=(-1, 8))]
    for data in (*flipped, *forged, whole[:-1], whole + b"\0", b""):
        path.write_bytes(data)
        with pytest.raises(UserError, match=r"is damaged .* record anew|is no recording"):
            recording.read(path)
    with pytest.raises(UserError, match="Is a directory"):
        recording.read(tmp_path)
