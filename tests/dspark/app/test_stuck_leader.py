"""Rank 0 exits if its engine hangs in a group that has ended. The group and the engine are mocks."""

from queue import Queue
from unittest import mock

from dspark.app.serving import groups, placed_ranks, rank_process, split_server
from dspark_spark.engine.runner import EngineRunner
from dspark_spark.engine.settings import EngineSettings


def test_the_clients_get_the_reason_before_the_process_exits(monkeypatch):
    events = Queue()
    place = mock.Mock(rank=0, is_pipeline=False, options=mock.Mock(local_rank=0))
    process = rank_process.RankProcess(place, [], "cpu", {}, b"")
    monkeypatch.setattr(groups, "verifier_process", lambda *_: process)
    monkeypatch.setattr(rank_process.RankProcess, "_rendezvous", mock.Mock())
    monkeypatch.setattr(rank_process, "RankGroup", mock.MagicMock())
    monkeypatch.setattr(rank_process, "_LEADER_GRACE_S", 0)
    monkeypatch.setattr(rank_process, "_exit", lambda reason: events.put("exit"))
    monkeypatch.setattr(split_server, "open_placeholder", mock.Mock())
    monkeypatch.setattr(split_server, "LAST_ANSWERS_S", 0)
    monkeypatch.setattr(EngineRunner, "alive", True)
    engine = EngineRunner(mock.MagicMock(settings=EngineSettings()), mock.Mock())
    engine.on_hang.append(lambda error: events.put(str(error)))
    ranks = placed_ranks.PlacedRanks(place, mock.Mock())
    server = split_server.SplitServer(ranks, mock.Mock(), mock.Mock())
    server._spark = mock.Mock(engine=engine)
    with ranks.form_group(server) as placement:
        (on_end,) = placement.group.heartbeats.on_end.call_args.args
        on_end("a GPU hangs")
        assert events.get(timeout=60) == "a GPU hangs"
        assert events.get(timeout=60) == "exit"
