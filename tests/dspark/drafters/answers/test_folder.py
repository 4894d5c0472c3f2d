"""Answers in a folder: they outlast a restart, stay private, and no file can stop a start."""

import os
import random
import shutil
import stat
import threading

import numpy as np
import pytest

from dspark.drafters.answers import folder
from dspark.drafters.answers.folder import AnswerFile
from dspark.drafters.answers.memory import START, AnswerMemory
from dspark.errors import UserError

ANSWERS = {2**64 - 1: [START, 1, 2, START, 3], 7: [START, 4, 5]}


def opened(where, role="verifier", target="tiny", answers=()):
    memory = AnswerMemory(scopes=4, tokens=64)
    file = AnswerFile(where, role, target, memory)
    for scope in answers:
        memory.add(scope, np.array(answers[scope], np.int32))
    return file, memory


def restarted(where, **how):
    file, memory = opened(where, **how)
    file.close()
    return file, {scope: tokens.tolist() for scope, tokens in memory.contents()}


def test_answers_and_the_secret_outlast_a_restart_in_private_files(tmp_path):
    first, _ = restarted(tmp_path / "new", answers=ANSWERS)
    second, found = restarted(tmp_path / "new")
    assert (second.secret, list(found.items())) == (first.secret, list(ANSWERS.items()))
    assert [stat.S_IMODE(path.stat().st_mode) for path in (first.path.parent, first.path)] == [0o700, 0o600]
    assert restarted(tmp_path / "other")[0].secret != first.secret


def test_a_crash_keeps_the_secret_and_what_was_written_in_the_background(tmp_path, monkeypatch):
    monkeypatch.setattr(folder, "SAVE_AFTER_S", 0.0)
    first, memory = opened(tmp_path)
    assert first.secret in first.path.read_bytes()
    written, write = threading.Event(), first._write
    first._write = lambda: (write(), written.set())
    memory.add(7, np.array(ANSWERS[7], np.int32))
    assert written.wait(60)
    first._lock_file.close()
    assert restarted(tmp_path)[1] == {7: ANSWERS[7]}


def test_a_damaged_or_foreign_file_is_ignored(tmp_path, caplog):
    first, _ = restarted(tmp_path, answers=ANSWERS)
    sound, dice = first.path.read_bytes(), random.Random(0)
    foreign = restarted(tmp_path, target="another", answers=ANSWERS)[0].path.read_bytes()
    assert restarted(tmp_path)[1] == ANSWERS
    flipped = [sound[:at] + bytes([sound[at] ^ 1]) + sound[at + 1 :] for at in dice.sample(range(len(sound)), 8)]
    for content in (foreign, b"", sound[:40], sound[:-1], sound + b"0", *flipped):
        caplog.clear()
        first.path.write_bytes(content)
        file, found = restarted(tmp_path)
        assert (found, file.secret == first.secret) == ({}, False)
        assert "is ignored" in caplog.text


def test_links_pipes_and_the_files_of_other_users_are_not_read(tmp_path, monkeypatch):
    path = restarted(tmp_path, answers=ANSWERS)[0].path
    with monkeypatch.context() as patch:
        patch.setattr(os, "geteuid", lambda: path.stat().st_uid + 1)
        assert restarted(tmp_path)[1] == {}
    restarted(tmp_path, answers=ANSWERS)
    sound = path.rename(tmp_path / "elsewhere").read_bytes()
    for make in (lambda: path.symlink_to("elsewhere"), lambda: os.mkfifo(path)):
        make()
        assert restarted(tmp_path)[1] == {}
        path.unlink()
    assert (tmp_path / "elsewhere").read_bytes() == sound


def test_a_write_that_fails_leaves_the_old_file_whole(tmp_path, monkeypatch, caplog):
    def full(_descriptor):
        raise OSError(28, "No space left on device")

    restarted(tmp_path, answers=ANSWERS)
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", full)
        restarted(tmp_path, answers={9: [START, 1, 1]})
    assert "No space left" in caplog.text
    assert restarted(tmp_path)[1] == ANSWERS


def test_workers_share_a_folder_and_verifiers_do_not(tmp_path):
    files = [opened(tmp_path, role)[0] for role in ("verifier", "worker", "worker")]
    assert len({file.path for file in files}) == 3
    with pytest.raises(UserError, match="another verifier is using it"):
        opened(tmp_path)
    with pytest.raises(UserError, match="name a folder that you can write"):
        opened(files[0].path)
    for file in files:
        file.close()


def test_a_folder_that_is_removed_comes_back(tmp_path):
    file, _ = opened(tmp_path / "answers", answers=ANSWERS)
    shutil.rmtree(tmp_path / "answers")
    file.close()
    assert restarted(tmp_path / "answers")[1] == ANSWERS
