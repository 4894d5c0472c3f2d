"""A router of several models, with real HTTP servers as replicas."""

import threading

import httpx
import pytest

from dspark.app.diagnostics import model_table
from dspark.app.router.control import RoutedModel
from dspark.app.router.models import RouterModels
from dspark.app.router.scheduler import RoutingTicket
from dspark_spark.http import EndpointSettings
from dspark_spark.requests.errors import ApiError
from tests.dspark.app.router.fleet import HELD, TEXT, Replica
from tests.dspark.app.router.routers import SECRET, router_in_thread


@pytest.fixture
def client(stack):
    """Replicas 0 and 1 serve `chat`, replica 2 serves `code`, and `gone` has no replica. Each has one slot."""
    released = threading.Event()
    replicas = [
        Replica(number, stack, released, 1, model_aliases=(name,), model_spellings=frozenset({spelling}))
        for number, (name, spelling) in enumerate([("chat", "chat:1b"), ("chat", "chat:1b"), ("code", "code:1b")])
    ]
    urls = [replica.url for replica in replicas]
    models = [
        RoutedModel(names=["gone"], urls=[]),
        RoutedModel(names=["chat"], urls=urls[:2]),
        RoutedModel(names=["code"], urls=urls[2:]),
    ]
    port, _, _ = stack.enter_context(router_in_thread(urls, EndpointSettings(), models=models))
    stack.callback(released.set)
    return stack.enter_context(httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=120, trust_env=False))


def ask(client, model):
    answer = client.post(TEXT, json={"prompt": "a", "model": model})
    body = answer.json()
    return int(body["choices"][0]["text"]) if answer.is_success else (answer.status_code, body["error"]["code"])


def test_a_request_goes_to_the_model_that_it_names(client):
    assert {ask(client, name) for name in ("chat", "CHAT", "chat:1b", "chat")} == {0, 1}
    assert {ask(client, name) for name in ("code", "Code:1B")} == {2}
    assert ask(client, "other") == (404, "model_not_found")
    assert ask(client, None) == ask(client, ["chat"]) == (400, "model_required")
    assert client.post("/tokenize", content=b'{"prompt": "a", "model": "chat"}').status_code == 415
    # A replica answers 404 for any model but its own.
    for name in ("chat", "code"):
        assert client.post("/tokenize", json={"prompt": "a", "model": name}).status_code == 200
        assert client.get(f"/v1/models/{name}").json()["id"] == name
        assert client.get(f"/props?model={name}").status_code == 200
    assert [client.get(path).status_code for path in ("/props", "/health", "/version", "/x")] == [400, 200, 200, 404]


def test_a_full_model_holds_up_no_other(client, stack):
    fields = {"prompt": HELD, "model": "code", "stream": True}
    for _ in range(2):  # the second gets its headers in the queue
        stack.enter_context(client.stream("POST", TEXT, json=fields))
    assert ask(client, "chat") in (0, 1)
    page = client.get("/metrics").text
    assert 'dspark:router_requests_waiting{model="code"} 1.0' in page
    assert 'dspark:router_requests_waiting{model="chat"} 0.0' in page
    assert 'dspark:num_requests_running{model="code",replica="2"}' in page


def test_no_single_replica_decides_the_health_of_all_models(client, monkeypatch):
    monkeypatch.setattr(RouterModels, "choose_any", lambda models: models.find("gone"))  # as if it had just been lost
    assert [client.get(f"/health{query}").status_code for query in ("", "?model=gone")] == [200, 503]


def test_a_model_without_a_replica_stays_listed_and_is_unavailable(client):
    states = {card["id"]: card["status"]["value"] for card in client.get("/v1/models").json()["data"]}
    assert states.items() >= {"gone": "loading", "chat": "loaded", "code": "loaded"}.items()
    error = client.post(TEXT, json={"prompt": "a", "model": "gone"}).json()["error"]
    assert error["message"].startswith("no replica of gone is ready")
    assert ask(client, "gone") == (503, "no_replica")
    ready = client.get("/ready")
    assert ready.status_code == 503
    assert ["load" in model["engine"] for model in ready.json()["engine"]["models"]] == [False, True, True]
    assert not model_table.is_healthy(ready.json()["engine"])
    assert "gone\nthe server takes no requests now" in model_table.render(ready.json()["engine"])
    assert client.get("/ready?model=chat").is_success


async def test_a_model_keeps_its_queue_while_others_come_and_go_and_its_names_change():
    router = RouterModels(SECRET)
    chat, embed = backends = [(0, "dspark://chat"), (1, "dspark://embed")]
    router.set_replicas([chat])
    fleet = router.only_fleet
    fleet.submit(RoutingTicket(sequences=1))
    for names in (["old"], ["old", "new"], ["new"]):
        router.set_replicas(
            backends, [RoutedModel(names=["E"], urls=[embed[1]]), RoutedModel(names=names, urls=[chat[1]])]
        )
        assert router.find(names[-1]) is fleet
    router.set_replicas([chat])  # nothing was awaited, so no poll has begun
    assert router.only_fleet is fleet
    assert router.describe()["waiting_requests"] == 1
    router.set_replicas([])


def test_an_exact_name_comes_before_another_case_and_a_spelling():
    router = RouterModels(SECRET)
    router.set_replicas([], [RoutedModel(names=[name], urls=[]) for name in ("small", "Small", "large")])
    router.fleets[2].spellings = frozenset({"small"})
    assert [router.find(name).name for name in ("small", "Small", "LARGE")] == ["small", "Small", "large"]
    with pytest.raises(ApiError, match="stands for several models; give Small or small"):
        router.find("SMALL")
