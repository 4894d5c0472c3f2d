"""The router's policy, with a fake clock, and what it reads from a request."""

import random

import pytest
from starlette.datastructures import Headers

from dspark.app.router import scheduler as policy
from dspark.app.router.model_vote import ServedModel
from dspark.app.router.scheduler import LoadReport, RouterScheduler, RoutingTicket
from dspark.app.router.tickets import read_ticket
from dspark.models.identity import ENCODER, PARTS, TEMPLATE, WEIGHTS, ModelIdentity


class Rig:
    """A scheduler whose replicas have these slots, by their URLs, and compute 100 prompt tokens a second."""

    def __init__(self, **slots):
        self.now_s = 0.0
        self.slots = slots
        self.placed = []
        self.scheduler = RouterScheduler(self.placed.append, lambda: self.now_s)
        self.scheduler.set_replicas(enumerate(slots))
        for url in slots:
            self.report(url)

    def report(self, url, running=0, waiting=0):
        self.scheduler.record_report(self.scheduler.replicas[url], LoadReport(self.slots[url], running, waiting, 0.01))

    def wait(self, seconds, **load):
        self.now_s += seconds
        self.report(next(iter(self.slots)), **load)

    def submit(self, slots=1, **fields):
        self.now_s += 1e-6
        ticket = RoutingTicket(slots, arrived_s=self.now_s, **fields)
        self.scheduler.submit(ticket)
        return ticket

    def fill(self, count, **fields):
        return [self.submit(**fields) for _ in range(count)]


def url_of(ticket):
    return ticket.replica and ticket.replica.url


def test_a_larger_replica_gets_more_and_the_first_free_slot_takes_the_queue_in_order():
    rig = Rig(small=2, large=6)
    assert sorted(map(url_of, rig.fill(4))) == ["large"] * 3 + ["small"]
    running = rig.fill(4)
    first, second = rig.fill(2)
    assert (first.replica, second.replica) == (None, None)
    rig.scheduler.release(running[0])
    assert (url_of(first), second.replica) == (url_of(running[0]), None)


def test_a_request_waits_only_for_requests_of_its_own_size():
    rig = Rig(a=8)
    bulk, next_bulk = rig.fill(2, slots=2048)
    rig.wait(0.2, running=8, waiting=bulk.slots - 8)
    assert (url_of(bulk), url_of(next_bulk), url_of(rig.submit(slots=20))) == ("a", None, "a")
    assert list(map(url_of, rig.fill(9))) == ["a"] * 8 + [None]


def test_idle_replicas_take_turns():
    rig = Rig(a=4, b=4)
    for _ in range(4):
        rig.scheduler.release(rig.submit())
    assert list(map(url_of, rig.placed)) == ["a", "b", "a", "b"]


def test_each_choice_takes_a_slot_and_a_request_that_generates_nothing_never_waits():
    rig = Rig(a=4)
    assert url_of(rig.submit(slots=4)) == "a"
    assert rig.submit().replica is None
    assert url_of(rig.submit(slots=0)) == "a"


def test_the_requests_of_others_take_slots_but_a_late_report_of_its_own_does_not():
    rig = Rig(a=2)
    for ticket in rig.fill(2):
        rig.scheduler.release(ticket)
    for _ in range(2):
        rig.report("a", running=2)
        assert rig.scheduler.replicas["a"].foreign_slots == 0
    rig.report("a", running=2)
    first, second = rig.fill(2)
    assert first.replica is None
    rig.wait(policy.SECOND_CHOICE_AFTER_S, running=2)
    assert (url_of(first), second.replica) == ("a", None), "a busier router must not starve this one"


def test_a_replica_with_a_full_kv_cache_comes_last():
    rig = Rig(a=16, b=2)
    rig.report("a", running=1, waiting=1)
    assert [url_of(ticket) for ticket in rig.fill(3)] == ["b", "b", "a"]


def test_the_queue_is_in_the_order_of_priority_then_moves_then_arrival():
    rig = Rig(a=1)
    running = rig.submit(priority=-1)
    low, old, moved, urgent = (rig.submit(**one) for one in ({"priority": 1}, {}, {"is_moved": True}, {"priority": -1}))
    for expected in (urgent, moved, old, low):
        rig.scheduler.release(running)
        running = rig.placed[-1]
        assert running is expected


def test_a_request_takes_the_slot_of_a_lower_priority_only_if_none_is_empty():
    rig = Rig(a=1, b=1)
    low = rig.submit(priority=5)
    assert [url_of(ticket) for ticket in (low, *rig.fill(3))] == ["a", "b", "a", None]
    assert rig.submit(priority=-1).replica is not None


def test_a_later_turn_follows_its_conversation_and_a_first_turn_the_load():
    rig = Rig(a=4, b=4)
    rig.scheduler.release(rig.submit(conversation=1))
    rig.submit(conversation=2, excluded_urls={"b"})
    turn = rig.submit(conversation=1, is_later_turn=True)
    assert url_of(turn) == "a"
    assert url_of(rig.submit(conversation=1)) == "b"


@pytest.mark.parametrize("home_frees_a_slot", [True, False])
def test_a_turn_waits_for_its_home_as_long_as_its_prompt_takes_once_another_has_room(home_frees_a_slot):
    rig = Rig(a=1, b=1)
    at_home = rig.submit(conversation=1)
    elsewhere = rig.submit()
    turn = rig.submit(conversation=1, is_later_turn=True, prompt_tokens=300)
    rig.wait(100)
    rig.scheduler.release(elsewhere)
    younger = rig.submit()
    assert url_of(younger) == "b"
    rig.scheduler.release(younger)
    rig.wait(2.9)
    assert turn.replica is None
    if home_frees_a_slot:
        rig.scheduler.release(at_home)
    rig.wait(0.2)
    assert url_of(turn) == rig.scheduler.homes[1] == ("a" if home_frees_a_slot else "b")


@pytest.mark.parametrize("slots", [64, None], ids=["dspark", "vLLM"])
def test_equal_openings_do_not_pile_up_on_one_replica(slots):
    rig = Rig(a=slots, b=slots)
    urls = [url_of(ticket) for ticket in rig.fill(40, conversation=1, is_later_turn=True)]
    assert 12 <= urls.count("a") <= 28


def test_a_replica_that_has_failed_a_request_is_its_second_choice():
    rig = Rig(a=1, b=1)
    assert url_of(rig.submit(avoided_urls={"a"})) == "b"
    never, later = rig.submit(excluded_urls={"a"}), rig.submit(avoided_urls={"a"})
    assert later.replica is None
    rig.wait(policy.SECOND_CHOICE_AFTER_S)
    assert (never.replica, url_of(later)) == (None, "a")


def test_a_withdrawn_replica_finishes_its_requests_and_a_new_replica_takes_the_queue():
    rig = Rig(a=1)
    running, turn = rig.fill(2, conversation=1, is_later_turn=True, prompt_tokens=9000)
    rig.scheduler.set_replicas([(1, "b")])
    rig.scheduler.record_report(rig.scheduler.replicas["b"], LoadReport(1))
    assert url_of(turn) == "b"
    assert list(rig.scheduler.replicas) == ["a", "b"]
    rig.scheduler.release(running)
    assert list(rig.scheduler.replicas) == ["b"]


@pytest.mark.parametrize(
    "event",
    [
        lambda rig: rig.scheduler.set_replicas([]),
        lambda rig: rig.scheduler.stop_queueing(),
        lambda rig: rig.wait(policy.MAX_WAIT_S + 1),
    ],
    ids=["the last replicas leave", "the router stops", "the wait is too long"],
)
def test_the_queue_is_divided_among_the_replicas(event):
    rig = Rig(a=1, b=1)
    tickets = rig.fill(8)
    event(rig)
    assert sorted(map(url_of, tickets)) == ["a"] * 4 + ["b"] * 4


def test_only_the_latest_conversations_are_kept(monkeypatch):
    monkeypatch.setattr(policy, "MAX_CONVERSATIONS", 2)
    rig = Rig(a=None)
    for conversation in (1, 2, 1, 3):
        rig.submit(conversation=conversation)
    assert list(rig.scheduler.homes) == [1, 3]


@pytest.mark.parametrize("seed", range(5))
def test_no_slot_is_overbooked_idle_or_leaked(seed):
    rng = random.Random(seed)
    rig = Rig(a=1, b=3, c=5)
    tickets = []
    for _ in range(2000):
        if tickets and rng.random() < 0.49:
            rig.scheduler.release(tickets.pop(rng.randrange(len(tickets))))
        else:
            tickets.append(rig.submit(conversation=rng.randrange(9), is_later_turn=rng.random() < 0.5))
        assert all(replica.open_requests <= rig.slots[url] for url, replica in rig.scheduler.replicas.items())
        assert len(rig.scheduler.queue) == max(0, len(tickets) - 9)
    while tickets:
        rig.scheduler.release(tickets.pop())
    assert not any(replica.given_slots for replica in rig.scheduler.replicas.values())


@pytest.mark.parametrize(("new_target", "serving"), [("old", ["bcd", "cd", "abc", "abcd"]), ("new", ["abcd"] * 4)])
def test_a_rollout_mixes_weights_only_if_it_changes_the_target(new_target, serving):
    scheduler = Rig(a=1, b=1, c=1, d=1).scheduler
    replicas = scheduler.replicas
    for replica in replicas.values():
        scheduler.record_report(replica, LoadReport(model=ServedModel("old", ModelIdentity.parse("weights=z"), 0)))
    for replica, expected in zip(replicas.values(), serving, strict=True):
        scheduler.record_report(replica, None)
        assert scheduler.count_ready_replicas()
        scheduler.record_report(replica, LoadReport(model=ServedModel(new_target, ModelIdentity.parse("weights=a"), 1)))
        assert "".join(url for url in replicas if replicas[url].is_up) == expected


def test_image_encoders_are_compared_only_among_the_replicas_that_have_one():
    scheduler = Rig(a=1, b=1, c=1).scheduler
    replicas = scheduler.replicas
    for started_s, (replica, encoder) in enumerate(zip(replicas.values(), (None, "x", "y"), strict=True)):
        identity = ModelIdentity.of({WEIGHTS: "z", ENCODER: encoder})
        scheduler.record_report(replica, LoadReport(model=ServedModel("chat", identity, started_s)))
    assert [url for url in replicas if replicas[url].is_up] == ["a", "b"]


@pytest.mark.parametrize("part", PARTS, ids=lambda part: part.name)
@pytest.mark.parametrize("has_own_template", [False, True])
def test_any_part_outvotes_a_replica_unless_its_options_ask_for_the_difference(part, has_own_template):
    scheduler = Rig(a=1, b=1).scheduler
    first, second = scheduler.replicas.values()
    identity = ModelIdentity.of(dict.fromkeys(PARTS, "same"))
    options = {TEMPLATE.name: "chat_template_file=own"} if has_own_template else {}
    scheduler.record_report(first, LoadReport(model=ServedModel("chat", identity, 0)))
    scheduler.record_report(second, LoadReport(model=ServedModel("chat", identity.replacing({part: "x"}), 1, options)))
    assert first.is_up
    assert second.outvoted_part == (None if has_own_template and part is TEMPLATE else part)


def read(fields, **headers):
    return read_ticket(Headers({name.replace("_", "-"): value for name, value in headers.items()}), fields, 0)


def test_each_question_and_each_reranked_document_takes_a_slot():
    assert (
        read({"questions": {"a": {}, "b": {}}}).sequences
        == read({"query": "q", "documents": ["a", "b"]}).sequences
        == 2
    )
    assert (
        read({"query": "q", "texts": ["a", "b"]}).sequences
        == read({"text_1": "q", "text_2": ["a", "b"]}).sequences
        == 2
    )
    assert read({"messages": [], "documents": [{}, {}]}).sequences == 1


QUESTION = {"role": "user", "content": "Why?"}
MARKED_QUESTION = {"role": "user", "content": [{"type": "text", "text": "Why?", "cache_control": {}}]}


@pytest.mark.parametrize(
    ("first", "later"),
    [
        ({"messages": [MARKED_QUESTION]}, {"messages": [QUESTION, {"role": "assistant"}, QUESTION]}),
        ({"input": "Why?"}, {"input": [QUESTION, {"type": "function_call"}]}),
        ({"input": [{"role": "system", "content": "1"}, QUESTION]}, {"input": [QUESTION, {"type": "reasoning"}]}),
    ],
)
def test_the_turns_of_a_conversation_are_recognised_within_one_key(first, later):
    assert (read(first).is_later_turn, read(later).is_later_turn) == (False, True)
    assert read(first).conversation == read(later).conversation != read({"input": "How?"}).conversation
    assert read(first).conversation != read(later, x_api_key="another").conversation


def test_a_session_header_names_the_conversation_of_a_plain_completion():
    assert read({"prompt": "a"}).conversation is None
    first, second = (read({"prompt": prompt}, x_session_id="1") for prompt in "ab")
    assert second.is_later_turn
    assert first.conversation == second.conversation != read({}, x_session_id="2").conversation


@pytest.mark.parametrize(
    ("fields", "slots"),
    [
        ({"prompt": [1, 2, 3], "n": 2}, 2),
        ({"prompt": ["a", "b"], "n": 3}, 6),
        ({"n": 10**30}, 10**30),
        ({"prompt": [], "n": -1, "priority": "high", "messages": [1, {"role": []}, {"role": "user", "content": 2}]}, 1),
    ],
)
def test_any_body_gets_a_ticket(fields, slots):
    assert (read(fields).sequences, read(fields).priority) == (slots, 0)


def test_whole_floats_count_as_a_replica_counts_them():
    ticket = read({"prompt": [1.0, 2.0, 3.0], "n": 2.0, "priority": -1.0})
    assert (ticket.sequences, ticket.priority) == (2, -1)
