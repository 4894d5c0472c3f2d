"""The router in front of real engines on a tiny model. One server plays all replicas, and breaks them by a script."""

import asyncio
import copy
import gzip
import json
import re
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import datetime
from itertools import count

import httpx
import pytest

from dspark.app.router import loss_guard
from dspark.app.router.fleet import RouterTiming
from dspark.models.identity import ModelIdentity
from dspark.models.text import chat_template
from dspark.startup.settings import ModelOptions
from dspark_spark.engine.api import EngineUnavailableError
from dspark_spark.engine.async_engine import EngineBridge
from dspark_spark.http import EndpointSettings, build_app, completions
from dspark_spark.requests.defaults import SamplingDefaults
from dspark_spark.requests.errors import json_response, unavailable
from dspark_spark.requests.router_protocol import WAITING, format_entry
from tests.dspark.app.router.fleet import die
from tests.dspark.app.router.routers import SECRET, router_in_thread
from tests.spark.http.conftest import serve_in_thread
from tests.support.processes import wait_until
from tests.support.servers import build_spark
from tests.support.settings import endpoint_settings

pytestmark = pytest.mark.system

CHAT = "/v1/chat/completions"
MESSAGES = [{"role": "user", "content": "abc abc abc"}]
SCHEMA = {
    "type": "object",
    "properties": {"colours": {"type": "array", "items": {"enum": ["red", "green"]}, "minItems": 3, "maxItems": 4}},
    "required": ["colours"],
    "additionalProperties": False,
}
TOOL = {"name": "paint", "parameters": SCHEMA}
SEEDED = {"temperature": 0.9, "seed": 7}
PLAIN = {"messages": MESSAGES, "max_tokens": 30, "temperature": 0, "ignore_eos": True}
REQUESTS = {
    "greedy": (CHAT, PLAIN | {"stream_options": {"include_usage": True}}),
    "progress": (
        CHAT,
        PLAIN
        | {"messages": [{"role": "user", "content": "abc " * 150}], "n": 2, "max_tokens": 3, "return_progress": True},
    ),
    "penalties": (CHAT, PLAIN | SEEDED | {"frequency_penalty": 1, "repetition_penalty": 1.3, "logprobs": True}),
    "schema": (
        CHAT,
        {
            "messages": MESSAGES,
            "response_format": {"type": "json_schema", "json_schema": {"name": "x", "schema": SCHEMA}},
        }
        | SEEDED,
    ),
    "choices": (
        "/v1/completions",
        {"prompt": ["abc", "de"], "n": 2, "max_tokens": 5, "echo": True, "logprobs": 2} | SEEDED,
    ),
    "tool": (
        CHAT,
        {"messages": MESSAGES, "tools": [{"type": "function", "function": TOOL}], "tool_choice": "required"}
        | {"parallel_tool_calls": False, "chat_template_kwargs": {"enable_thinking": False}}
        | SEEDED,
    ),
    "reasoning and tool in Responses": (
        "/v1/responses",
        {"input": "abc", "tools": [{"type": "function", **TOOL}], "tool_choice": "required", "temperature": 0}
        | {"parallel_tool_calls": False},
    ),
    "reasoning and tool in Messages": (
        "/v1/messages",
        {"messages": MESSAGES, "tools": [{"name": "paint", "input_schema": SCHEMA}], "max_tokens": 200}
        | {"tool_choice": {"type": "any", "disable_parallel_tool_use": True}, "temperature": 0},
    ),
}
TEMPLATE = (
    "{{ strftime_now('%S.%f') }}{% for message in messages %}{{ message.role }}: {{ message.content }}\n{% endfor %}"
    "{% if add_generation_prompt %}assistant: <think>{% if enable_thinking is false %}</think>{% endif %}{% endif %}"
)
"""It shows the time, so a replica that reads its own clock computes another prompt."""
NOW = datetime(2027, 1, 1, 12, 0, 1)
SMALL_CONTEXT = 128
UNDRAFTED = PLAIN | {"dspark_speculate": False}
REPLICA_COUNT = 4
BUSY = unavailable("busy", "server_busy", 1).response()


@dataclass
class Turn:
    """What happens to one request: it goes to `app`, and after `writes` its replica dies, freezes or fails."""

    app: object
    writes: int | None = None
    fault: str = "dies"


class Rig:
    """A client, the router, and the replicas' server, which plays one `Turn` for each request."""

    def __init__(self, spark, stack, moves_streams=True, **timeouts):
        self.spark = spark
        self.app = self.build_app()
        self.turns = deque()
        self.request_count = 0
        self.open_count = 0
        port, _ = stack.enter_context(serve_in_thread(self.route, router_secret=SECRET))
        self.direct = stack.enter_context(httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=60))
        timeouts = {
            "max_silence_s": 5,
            "move_timeout_s": 2,
            "retry_interval_s": 0.01,
            "no_replica_timeout_s": 5,
        } | timeouts
        self.timing = RouterTiming(report_interval_s=0.01, **timeouts)
        urls = [f"dspark://127.0.0.1:{port}/{number}" for number in range(REPLICA_COUNT)]
        router = router_in_thread(urls, EndpointSettings(), timing=self.timing, moves_streams=moves_streams)
        router_port, _, self.fleet = stack.enter_context(router)
        self.client = stack.enter_context(httpx.Client(base_url=f"http://127.0.0.1:{router_port}", timeout=60))

    def build_app(self, facts=None, bridge=None, **settings):
        facts = self.spark.facts | (facts or {})
        bridge = bridge or EngineBridge(self.spark.engine, "tiny", facts)
        settings["identify_model"] = lambda: ModelIdentity.from_facts(facts)
        settings = {"router_secret": SECRET, "reasoning_parser": "deepseek_r1", "reasoning_budget": 6} | settings
        return build_app(
            bridge, self.spark.tokenizer.with_template(TEMPLATE), self.spark.metrics, endpoint_settings(**settings)
        )

    async def route(self, scope, receive, send):
        if scope["path"] == "/ready":
            await json_response({"engine": {}})(scope, receive, send)
            return
        self.request_count += 1
        turn = self.turns.popleft() if self.turns else Turn(self.app)
        writes = count()
        has_broken = asyncio.Event()

        async def send_until_fault(message):
            if message["type"] == "http.response.body" and next(writes) == turn.writes:
                if turn.fault == "fails":
                    for generation in list(scope["dspark.open_generations"]._generations):
                        generation.interrupt()
                else:
                    await send(message | {"body": message["body"][:-2], "more_body": True})
                    has_broken.set()
                    await asyncio.Future()
            await send(message)

        self.open_count += 1
        answering = asyncio.create_task(turn.app(scope, receive, send if turn.app is die else send_until_fault))
        breaking = asyncio.create_task(has_broken.wait())
        await asyncio.wait((answering, breaking), return_when=asyncio.FIRST_COMPLETED)
        if turn.fault == "freezes":
            await answering  # until the router hangs up
        answering.cancel()
        breaking.cancel()
        await asyncio.gather(answering, breaking, return_exceptions=True)
        self.open_count -= 1

    def stream(self, path, body, *turns, **options):
        self.turns = deque(turns)
        self.request_count = 0
        return self.client.post(path, json=body | {"stream": True}, **options).raise_for_status()

    def read_count(self, series):
        page = self.fleet.metrics.render().decode()
        return float(re.search(rf"^dspark:router_{re.escape(series)} (\S+)", page, re.MULTILINE)[1])

    @contextmanager
    def counting(self, series, growth=1):
        """Check that the block adds `growth` to a series of the router."""
        before = self.read_count(series)
        yield
        wait_until(lambda: self.read_count(series) - before >= growth)  # a loss is counted after its last byte
        assert self.read_count(series) - before == growth


def start_spark(packed_pair, stack, max_context):
    options = ModelOptions(str(packed_pair.target), "cpu", "fp32", 1, 4, max_context)
    spark = build_spark(options, '{"method": "ngram"}', None, 60_000)
    spark.engine.start()
    stack.callback(spark.engine.stop)
    return spark


@pytest.fixture(scope="module")
def rig(packed_pair):
    with ExitStack() as stack:
        yield Rig(start_spark(packed_pair, stack, 2048), stack)


@pytest.fixture(scope="module")
def small_spark(packed_pair):
    with ExitStack() as stack:
        yield start_spark(packed_pair, stack, SMALL_CONTEXT)


class FullReplica:
    """A replica that leaves all requests in its queue, until the test makes room."""

    def __init__(self, rig, spark, monkeypatch):
        self.bridge = EngineBridge(spark.engine, "tiny", spark.facts)
        self.app = rig.build_app(bridge=self.bridge)
        self.scheduler = spark.engine.core.scheduler
        self.has_room = False
        admit = self.scheduler.admit
        monkeypatch.setattr(self.scheduler, "admit", lambda has_time: self.has_room and admit(has_time))

    async def die_with_a_queue(self, scope, receive, send):
        async def send_until_notice(message):
            await send(message)
            if message.get("body") == format_entry(WAITING):
                answering.cancel()

        answering = asyncio.create_task(self.app(scope, receive, send_until_notice))
        await asyncio.wait([answering])


@pytest.fixture
def full(rig, small_spark, monkeypatch):
    replica = FullReplica(rig, small_spark, monkeypatch)
    yield replica
    wait_until(lambda: not replica.scheduler.waiting)


@pytest.fixture(autouse=True)
def only_the_first_replica_has_the_same_time(monkeypatch, rig):
    class Clock(datetime):
        @staticmethod
        def now():
            return NOW if rig.request_count == 1 else datetime.now()

    monkeypatch.setattr(completions, "datetime", Clock)
    monkeypatch.setattr(chat_template, "datetime", Clock)
    yield
    wait_until(lambda: rig.open_count == 0 and rig.fleet.journal_budget.used_bytes == 0)
    rig.turns.clear()


def read_events(answer):
    assert not re.search(r"^:", answer.text, re.MULTILINE), "the client has seen the journal"
    assert not any(name.startswith("x-dspark-relay") for name in answer.headers)
    return [json.loads(data) for data in re.findall(r"^data: (\{.*)", answer.text, re.MULTILINE)]


def assemble(answer):
    """Return all that a client makes of a stream, however its tokens were grouped. Ids are numbered by appearance."""
    events = read_events(answer)
    numbers = [event["sequence_number"] for event in events if "sequence_number" in event]
    assert numbers == list(range(len(numbers)))
    assert len({event.get("created") for event in events}) == 1
    parts = {}

    def add(path, value):
        if isinstance(value, dict):
            path += f"{value.get('type', '')}{value.get('index', '')}"
            for name, inner in value.items():
                add(f"{path}.{name}", inner)
        elif isinstance(value, list):
            for inner in value:
                add(path, inner)
        elif value is not None and re.search(KEPT_FIELDS, path):
            parts[path] = parts.get(path, "") + str(value)

    add("", events)
    return parts, len(set(re.findall(r'"\w*id":"([^"]+)"', answer.text)))


KEPT_FIELDS = (
    r"\.(text|content|reasoning|thinking|delta|arguments|partial_json|name|role|finish_reason|stop_reason|message"
    r"|token|logprob|token_logprobs|text_offset|prompt_tokens|completion_tokens|output_tokens)$"
)


@pytest.mark.expensive_except("greedy")
@pytest.mark.parametrize("name", REQUESTS)
def test_a_moved_stream_is_the_same_wherever_it_was_cut(rig, name):
    path, body = REQUESTS[name]
    undisturbed = rig.stream(path, body)
    expected = assemble(undisturbed)
    assert "error" not in undisturbed.text.replace('"error":null', "")
    assert ("paint" in str(expected)) == ("tool" in name)
    for writes in count():
        moved = rig.stream(path, body, Turn(rig.app, writes))
        assert assemble(moved) == expected, f"cut after {writes} writes"
        if rig.request_count == 1:
            break
    assert writes > 3


def test_a_heartbeat_keeps_its_sequence_number(rig):
    app = rig.build_app(keepalive_s=1e-6, admission_grace_s=1e-6)
    moved = rig.stream("/v1/responses", {"input": "abc " * 100, "max_output_tokens": 9}, Turn(app, 3), Turn(app))
    assert moved.text.count("event: response.in_progress") > 1
    assert assemble(moved)
    assert rig.request_count == 2


def test_progress_passes_the_router_and_is_no_token(rig):
    app = rig.build_app(admission_grace_s=1e-6)
    prompt = {"messages": [{"role": "user", "content": "abc " * 400}], "return_progress": True}
    moved = rig.stream(CHAT, PLAIN | prompt | {"cache_salt": "one move"}, Turn(app, 2), Turn(app))
    reports = [event["prompt_progress"] for event in read_events(moved) if "prompt_progress" in event]
    assert reports[0]["processed"] == 0
    assert reports[-1]["processed"] == reports[-1]["total"]
    assert moved.text.count('"role"') == 1

    lost = rig.stream(CHAT, PLAIN | prompt | {"cache_salt": "two losses"}, Turn(app, 2), Turn(app, 2))
    assert read_events(lost)[-1]["error"]["code"] == "replica_lost"
    assert rig.request_count == 2


@pytest.mark.expensive_except("fails")
@pytest.mark.parametrize("fault", ["freezes", "fails"])
def test_a_stream_leaves_a_replica_that_freezes_or_gives_up(rig, fault):
    body = PLAIN | {"max_tokens": 600, "dspark_speculate": False}
    assert assemble(rig.stream(CHAT, body, Turn(rig.app, 2, fault))) == assemble(rig.stream(CHAT, body))


def test_a_stream_moves_at_most_twice_and_not_twice_without_a_token(rig):
    body = PLAIN | {"dspark_speculate": False}
    dies = Turn(rig.app, 3)
    assert assemble(rig.stream(CHAT, body, dies, dies)) == assemble(rig.stream(CHAT, body))
    lost_before_answer = Turn(die)
    for turns in ([dies] * 3, [dies, Turn(rig.app, 0)], [dies, lost_before_answer, Turn(rig.app, 0)]):
        with rig.counting('streams_lost_total{reason="suspected"}'):
            assert read_events(rig.stream(CHAT, body, *turns))[-1]["error"]["code"] == "replica_lost"
        assert rig.request_count == len(turns)


def test_a_moved_stream_reaches_the_engine_only_after_its_headers_have_left(rig):
    bridge = EngineBridge(rig.spark.engine, "tiny", rig.spark.facts)
    app = rig.build_app(bridge=bridge)
    steps = []

    def generate(request):
        steps.append("engine")
        return EngineBridge.generate(bridge, request)

    async def watch(scope, receive, send):
        async def send_and_note(message):
            await send(message)
            steps.append(message["type"])

        await app(scope, receive, send_and_note)

    bridge.generate = generate
    rig.stream(CHAT, UNDRAFTED, Turn(rig.app, 2), Turn(watch))
    assert steps[:2] == ["http.response.start", "engine"]


def test_replicas_that_die_before_a_stream_runs_there_do_not_count_against_it(rig, full):
    expected = assemble(rig.stream(CHAT, UNDRAFTED))
    dies = Turn(rig.app, 3)
    limit = loss_guard.MAX_LOSSES_WITHOUT_TOKEN[loss_guard.LossKind.WHILE_WAITING]
    for bystander in (Turn(die), Turn(full.die_with_a_queue)):
        assert assemble(rig.stream(CHAT, UNDRAFTED, dies, *[bystander] * limit, dies, bystander)) == expected
        assert "error" in read_events(rig.stream(CHAT, UNDRAFTED, dies, *[bystander] * 99))[-1]
        assert rig.request_count == limit + 2


def test_the_end_of_a_drain_does_not_count_against_a_stream(rig):
    body = UNDRAFTED | {"max_tokens": 600}
    drains = [Turn(rig.app, 0, "fails")] * 4
    with rig.counting('streams_moved_total{cause="handed_back"}', len(drains)):
        assert assemble(rig.stream(CHAT, body, Turn(rig.app, 3), *drains)) == assemble(rig.stream(CHAT, body))


def test_a_draining_replica_hands_its_queue_back_at_once(rig, full):
    expected = assemble(rig.stream(CHAT, PLAIN))
    with ThreadPoolExecutor(1) as client, rig.counting('streams_moved_total{cause="handed_back"}'):
        answer = client.submit(rig.stream, CHAT, PLAIN, Turn(full.app))
        wait_until(lambda: full.scheduler.waiting)
        full.bridge.begin_drain()
        assert assemble(answer.result()) == expected


@pytest.mark.parametrize("others", ["all are busy", "all are silent"])
def test_a_draining_replica_serves_its_queue_if_no_other_takes_it(rig, full, others):
    expected = assemble(rig.stream(CHAT, PLAIN))
    other = Turn(BUSY if others == "all are busy" else never_answer)
    full.bridge.begin_drain()
    with ThreadPoolExecutor(1) as client, rig.counting('streams_moved_total{cause="handed_back"}', 0):
        rig.request_count = 0
        answer = client.submit(rig.stream, CHAT, PLAIN, Turn(full.app), *[other] * 9999)
        wait_until(lambda: rig.request_count > 1)
        full.has_room = True
        assert assemble(answer.result()) == expected


async def never_answer(scope, receive, send):
    while (await receive())["type"] != "http.disconnect":
        pass


def test_a_replica_that_is_slow_to_answer_a_moved_stream_is_left_and_the_client_kept_alive(rig):
    async def die_after_headers(scope, receive, send):
        async def send_head_and_origin(message):
            await send(message)
            if message.get("body"):
                answering.cancel()
                # Without a wait here, an answer that the engine has already finished would be sent whole.
                await asyncio.Event().wait()

        answering = asyncio.create_task(rig.app(scope, receive, send_head_and_origin))
        await asyncio.wait([answering])

    with ExitStack() as stack:
        hasty = Rig(rig.spark, stack, max_silence_s=0.5, move_timeout_s=5, keepalive_s=0.01)
        answer = hasty.stream(CHAT, UNDRAFTED, Turn(die_after_headers), *[Turn(never_answer)] * 2)
    assert ": waiting for a replica\n\n" in answer.text
    assert '"finish_reason":"length"' in answer.text


def test_a_moved_stream_passes_a_replica_whose_engine_has_stopped(rig):
    def refuse(request, sink):
        raise EngineUnavailableError

    engine = copy.copy(rig.spark.engine)
    engine.submit = refuse
    busy = Turn(rig.build_app(bridge=EngineBridge(engine, "tiny", rig.spark.facts)))
    assert assemble(rig.stream(CHAT, PLAIN, Turn(rig.app, 2), *[busy] * 9)) == assemble(rig.stream(CHAT, PLAIN))


def test_a_shorter_context_never_ends_an_answer_silently(rig, small_spark):
    first = Turn(rig.app, 2)
    small = Turn(rig.build_app(bridge=EngineBridge(small_spark.engine, "tiny", small_spark.facts)))
    long = UNDRAFTED | {"max_tokens": 2 * SMALL_CONTEXT, "n": 2}
    unlimited = {name: value for name, value in UNDRAFTED.items() if name != "max_tokens"}
    for body in (long, unlimited):
        with rig.counting('streams_lost_total{reason="refused"}'):
            answer = rig.stream(CHAT, body, first, *[small] * 9)
        assert read_events(answer)[-1]["error"]["code"] == "replica_lost"
        assert '"length"' not in answer.text
    assert assemble(rig.stream(CHAT, long, first, small, small)) == assemble(rig.stream(CHAT, long))
    assert assemble(rig.stream(CHAT, UNDRAFTED, first, *[small] * 9)) == assemble(rig.stream(CHAT, UNDRAFTED))

    capped = UNDRAFTED | {"max_tokens": 9999}
    moved = rig.stream(CHAT, capped, Turn(small.app, 2), *[small] * 9)
    assert assemble(moved) == assemble(rig.stream(CHAT, capped, small))


def test_a_moved_stream_keeps_the_limit_that_it_was_granted(rig, small_spark):
    small = rig.build_app(bridge=EngineBridge(small_spark.engine, "tiny", small_spark.facts))
    brief = rig.build_app(defaults=SamplingDefaults(max_tokens=5))
    body = {name: value for name, value in UNDRAFTED.items() if name != "max_tokens"}
    expected = assemble(rig.stream(CHAT, body, Turn(small)))
    for other in (rig.app, brief):
        assert assemble(rig.stream(CHAT, body, Turn(small, 2), Turn(other))) == expected


def test_without_moves_a_stream_ends_with_an_error(rig):
    with ExitStack() as stack:
        plain = Rig(rig.spark, stack, moves_streams=False)
        assert read_events(plain.stream(CHAT, UNDRAFTED, Turn(rig.app, 2)))[-1]["error"]["code"] == "replica_lost"
        assert plain.request_count == 1


def test_repeated_headers_pass_unchanged_in_both_directions(rig):
    seen = []

    async def echo(scope, receive, send):
        async def send_with_repeated(message):
            if "headers" in message:
                message["headers"] = [*message["headers"], (b"x-twice", b"a"), (b"x-twice", b"b")]
            await send(message)

        seen.append([value for name, value in scope["headers"] if name in (b"x-twice", b"content-type")])
        await rig.app(scope, receive, send_with_repeated)

    headers = [("x-twice", "1"), ("x-twice", "2"), *[("content-type", "application/json")] * 2]
    answer = rig.stream(CHAT, PLAIN, Turn(echo, 2), Turn(echo), headers=headers)
    assert seen == [[b"1", b"2", b"application/json", b"application/json"]] * 2
    assert answer.headers.get_list("x-twice") == ["a", "b"]


def test_a_stream_waits_for_a_replica_that_has_room(rig):
    busy = Turn(BUSY)
    assert assemble(rig.stream(CHAT, PLAIN, Turn(rig.app, 2), *[busy] * 9)) == assemble(rig.stream(CHAT, PLAIN))
    assert "error" in read_events(rig.stream(CHAT, PLAIN, Turn(rig.app, 2), *[busy] * 1000))[-1]


@pytest.mark.parametrize("limit", ["requests_per_minute", "max_requests_per_key"])
def test_a_move_does_not_count_against_the_limits_of_its_caller(rig, limit):
    limited = rig.build_app(**{limit: 1})
    rig.turns = deque([Turn(limited, 2, "freezes")])
    with rig.direct.stream("POST", CHAT, json=PLAIN | {"stream": True}):
        rig.turns = deque([Turn(limited)])
        assert rig.direct.post(CHAT, json=PLAIN).status_code == 429
        moved = rig.stream(CHAT, PLAIN, Turn(rig.app, 2), *[Turn(limited)] * 1000)
    assert assemble(moved) == assemble(rig.stream(CHAT, PLAIN))


def test_a_stream_stays_with_a_silent_replica_if_the_others_die(rig):
    async def pause_and_finish(scope, receive, send):
        writes = count()

        async def send_late(message):
            if next(writes) == 3:
                await asyncio.sleep(4 * hasty.timing.max_silence_s)
            await send(message)

        await hasty.app(scope, receive, send_late)

    with ExitStack() as stack:
        hasty = Rig(rig.spark, stack, max_silence_s=0.5)
        answer = hasty.stream(CHAT, PLAIN, Turn(pause_and_finish), *[Turn(die)] * 99)
        assert hasty.request_count == 2 + loss_guard.MAX_LOSSES_WITHOUT_TOKEN[loss_guard.LossKind.WHILE_WAITING]
    assert "error" not in read_events(answer)[-1]


@pytest.mark.parametrize(
    "difference",
    [
        {"facts": {"target_identity": "other weights"}},
        {"facts": {"weights_digest": "other_weights_between_the_same_ends"}},
        {"facts": {"config_digest": "other"}},
        {"defaults": SamplingDefaults(top_k=3)},
        {"router_secret": "another secret"},
        {"router_secret": None},
    ],
    ids=str,
)
def test_a_replica_that_differs_does_not_continue_the_stream(rig, difference):
    other = Turn(rig.build_app(**difference))
    body = PLAIN | SEEDED
    assert "error" in read_events(rig.stream(CHAT, body, Turn(rig.app, 2), *[other] * 4))[-1]
    assert assemble(rig.stream(CHAT, body, Turn(rig.app, 2), other)) == assemble(rig.stream(CHAT, body))


@pytest.mark.parametrize("name", ["greedy", "reasoning and tool in Responses", "reasoning and tool in Messages"])
def test_a_stream_without_a_journal_ends_with_an_error_after_its_last_whole_event(rig, name):
    with (
        rig.counting('streams_unmovable_total{reason="no_journal"}'),
        rig.counting('streams_lost_total{reason="unmovable"}'),
    ):
        answer = rig.stream(*REQUESTS[name], Turn(rig.build_app(router_secret=None), 2))
    assert read_events(answer)[-1]["error"]["code"] == "replica_lost"
    assert rig.request_count == 1


def test_the_error_event_has_the_form_of_its_api_also_for_a_path_with_further_slashes(rig):
    _, body = REQUESTS["reasoning and tool in Messages"]
    answer = rig.stream("/v1//messages/", body, Turn(rig.build_app(router_secret=None), 2))
    assert answer.text.rstrip().splitlines()[-2] == "event: error"


def test_a_client_can_neither_see_a_journal_nor_supply_one(rig):
    body = json.dumps(PLAIN | {"stream": True}).encode()
    journal = rig.direct.post(
        CHAT, content=body, headers={"content-type": "application/json", "x-dspark-relay": SECRET}
    )
    entries = b"".join(re.findall(rb"^:(.+\n)", journal.content, re.MULTILINE)[:3])
    for client, secret in ((rig.direct, "a guess"), (rig.direct, "-"), (rig.client, SECRET)):
        headers = {"content-type": "application/json", "x-dspark-relay": secret}
        assert read_events(client.post(CHAT, content=body, headers=headers))
        headers["x-dspark-relay-journal-bytes"] = str(len(entries))
        assert client.post(CHAT, content=body + entries, headers=headers).status_code == 400


def test_a_body_that_arrives_in_chunks_is_resent_whole(rig):
    body = json.dumps(PLAIN | {"stream": True, "user": "x" * 600_000}).encode()
    rig.turns = deque([Turn(rig.app, 2)])
    rig.request_count = 0
    moved = rig.client.post(CHAT, content=iter([body[:9], body[9:]]), headers={"content-type": "application/json"})
    assert assemble(moved) == assemble(rig.stream(CHAT, PLAIN))


def test_a_compressed_body_moves(rig):
    body = gzip.compress(json.dumps(PLAIN | {"stream": True}).encode())
    rig.turns = deque([Turn(rig.app, 2)])
    rig.request_count = 0
    moved = rig.client.post(
        CHAT, content=body, headers={"content-type": "application/json", "content-encoding": "gzip"}
    )
    assert assemble(moved) == assemble(rig.stream(CHAT, PLAIN))


def test_a_client_that_leaves_frees_its_replica(rig):
    rig.turns = deque([Turn(rig.app, 2, "freezes")])
    rig.request_count = 0
    with rig.client.stream("POST", CHAT, json=PLAIN | {"stream": True}) as answer:
        assert next(answer.iter_lines())
    wait_until(lambda: rig.open_count == 0)
    assert rig.request_count == 1


def test_a_refusal_and_an_answer_that_is_no_stream_pass_unchanged(rig):
    rig.turns.clear()
    assert rig.client.post(CHAT, json={"stream": True}).json() == rig.direct.post(CHAT, json={"stream": True}).json()
    assert rig.client.post(CHAT, json=PLAIN).json()["usage"]["completion_tokens"] == 30
