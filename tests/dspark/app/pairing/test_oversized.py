"""A server whose model fits no single machine: what it waits for. The guests are mocks."""

import socket
from copy import replace
from unittest import mock

import pytest

from dspark.app.pairing.compute import oversized
from dspark.parallel import paired
from dspark.process.health import progress
from dspark.process.memory import host_memory
from dspark.startup.settings import ComputeMode, JoiningOptions, ModelOptions
from tests.dspark.parallel import pipelines


def test_a_server_that_cannot_be_the_last_stage_says_so_and_waits_for_nobody(monkeypatch, capsys):
    engine = pipelines.open_engine(pipelines.make_source(pipelines.FAMILIES["smollm3"]))
    engine.name = "packed"
    monkeypatch.setattr(host_memory, "memory_limits", lambda: [1000])
    joining = replace(JoiningOptions(), compute=ComputeMode.STAGES)
    assert oversized.wait_for_guests(mock.Mock(), engine, ModelOptions(), joining, has_image_encoder=False) is None
    assert "the server itself needs" in "".join(capsys.readouterr())


def test_a_stage_that_freezes_during_the_load_is_lost_after_the_progress_deadline(monkeypatch):
    monkeypatch.setattr(progress, "read_deadline_s", lambda: 0.2)
    with socket.create_server(("127.0.0.1", 0)) as listener:  # it accepts nothing, as if it were frozen
        sockets = (socket.create_connection(listener.getsockname()), socket.create_connection(listener.getsockname()))
        group = paired.form_stages(0, [sockets], hosts=["a", "b"], epoch="0", load_deadline_s=900, step_deadline_s=0.1)
        group.heartbeats.ended.wait(20)
        group.close()
    assert (group.heartbeats.reason, group.heartbeats.rank_at_fault) == ("rank 1 on b has been silent for 0.2 s", 1)


@pytest.mark.parametrize(("mode", "waits"), [(ComputeMode.STAGES, True), (ComputeMode.AUTO, False)])
def test_a_forced_layout_waits_a_while_if_other_programs_hold_the_memory(monkeypatch, mode, waits):
    engine = pipelines.open_engine(pipelines.make_source(pipelines.FAMILIES["smollm3"]))
    engine.name = "packed"
    free_bytes = int(1.2 * engine.weight_bytes())
    monkeypatch.setattr(oversized.memory, "free_memory", lambda device, total=False: 2**40 if total else free_bytes)
    monkeypatch.setattr(oversized.probes, "measure_speed", lambda threads: oversized.probes.MachineSpeed(1e9, 1e9))
    monkeypatch.setattr(oversized, "PATIENCE_S", 0)
    asleep = mock.Mock(allowed=["compute"], services=(), last_services=(), address=None)
    guests = mock.Mock(host=mock.Mock(code=None, guests=[asleep]))
    report_wait = mock.Mock()
    with mock.patch.object(oversized, "say") as say:
        joining = replace(JoiningOptions(), compute=mode)
        split = oversized.wait_for_guests(guests, engine, ModelOptions(), joining, report_wait, has_image_encoder=False)
    assert split is None
    assert any("waiting" in call.args[0] for call in say.call_args_list) == waits
