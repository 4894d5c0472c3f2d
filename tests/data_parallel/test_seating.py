"""Which replicas of one server get requests. Each mock replica's URL is the digest of its weights."""

from dspark.app.data_parallel import seating
from dspark.errors import UserError


def test_a_restarted_replica_with_other_weights_waits_until_the_old_ones_are_gone(monkeypatch, caplog):
    monkeypatch.setattr(seating.pool_table, "fetch", lambda url: {"weights_digest": url})
    router = seating.Seating()
    router.update({(0, 100): "old", (1, 101): "old"})
    assert router.seats == {0: "old", 1: "old"}
    for _ in range(2):
        router.update({(0, 102): "new", (1, 101): "old"})
    assert router.seats == {1: "old"}
    assert caplog.text.count("replica 0 gets no requests, because its weights differ") == 1
    router.update({(0, 102): "new"})
    assert router.seats == {0: "new"}


def test_a_replica_that_is_slow_to_report_its_weights_is_seated_only_after_that(monkeypatch):
    def refuse(url):
        raise UserError("timed out")

    monkeypatch.setattr(seating.pool_table, "fetch", refuse)
    router = seating.Seating()
    for _ in range(10):
        router.update({(0, 100): "silent"})
    assert not router.seats
    monkeypatch.setattr(seating.pool_table, "fetch", lambda url: {"weights_digest": url})
    router.update({(0, 100): "silent"})
    assert router.seats == {0: "silent"}
