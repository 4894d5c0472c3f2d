"""The pool's decisions, with model servers that exist only in the event loop."""

import asyncio
import random
from pathlib import Path

import pytest

from dspark.app.multi_model.discovery import OfferedModel
from dspark.app.multi_model.model_server import ModelServerStartError
from dspark.app.multi_model.options import MultiModelOptions
from dspark.app.multi_model.pool import MAX_STARTING_MODELS, RESTART_POLICY, ModelPool
from dspark.startup.model_summary import ModelSummary
from dspark_spark.requests.errors import ApiError


async def settle(steps=60):
    for _ in range(steps):
        await asyncio.sleep(0)


class FakeServer:
    """A model that takes as much memory as its name has letters, and VRAM if that begins with "g".

    "p" fails its checks, "l" fails to load, and the load of a model whose name begins with "h" hangs.
    """

    def __init__(self, machine, model):
        self.machine = machine
        self.model = model
        self.ended = asyncio.get_running_loop().create_future()
        self.is_serving = True
        self.is_stalled = False
        self.was_terminated = False
        self.uses_vram = model.name.startswith("g")

    async def fits_beside(self, others):
        await settle(2)
        if self.model.name == "p":
            raise ModelServerStartError("/home/my models/p has no /srv/private/tokenizer.json")
        return sum(len(server.model.name) for server in [self, *others]) <= self.machine.memory

    async def load(self):
        self.machine.loads.append(self.model.name)
        await settle(2)
        await self.machine.may_load.wait()
        if self.model.name == "l":
            raise ModelServerStartError("killed")
        if self.model.name.startswith("h"):
            raise ModelServerStartError(await asyncio.shield(self.ended))

    def stall(self):
        self.is_stalled = True
        self.on_stall()

    def stop(self):
        self.abandon(None)

    def abandon(self, reason):
        self.is_serving = False
        asyncio.get_running_loop().call_soon(lambda: self.ended.done() or self.ended.set_result(reason))


class Machine:
    def __init__(self, memory=100, **options):
        self.memory = memory
        self.now_s = 0
        self.loads = []
        self.may_load = asyncio.Event()
        self.may_load.set()
        self.pool = ModelPool(MultiModelOptions(**options), lambda model: FakeServer(self, model), lambda: self.now_s)

    @property
    def loaded(self):
        return {name for name, model in self.pool.models.items() if model.server}

    def use(self, name, version=0):
        summary = ModelSummary(is_embedding_model=name.startswith("embed"))
        return self.pool.use(OfferedModel(name, name, Path("/home/my models", name), version, summary=summary))

    async def ask(self, *names, version=0):
        for name in names:
            async with self.use(name, version):
                self.now_s += 1

    async def begin(self, name, version=0):
        """Start a request that lasts until its task is cancelled."""

        async def hold():
            async with self.use(name, version):
                await asyncio.Event().wait()

        task = asyncio.create_task(hold())
        await settle()
        return task

    def count_running(self, name):
        return len(self.pool.models[name].running)


async def end(task):
    task.cancel()
    await settle()


async def test_the_least_recently_used_idle_model_leaves():
    machine = Machine(models_max=2)
    await machine.ask("a", "b", "a", "c")
    assert machine.loaded == {"a", "c"}
    async with machine.use("a"):
        await machine.ask("c", "b")
    assert machine.loaded == {"a", "b"}


async def test_as_many_models_leave_as_the_memory_requires():
    machine = Machine(memory=3, models_max=0)
    await machine.ask("a", "b", "c", "dd")
    assert machine.loaded == {"c", "dd"}
    await machine.ask("tight even alone")
    assert machine.loaded == {"tight even alone"}


async def test_a_busy_model_is_drained_and_comes_back_for_the_requests_that_it_held_back():
    machine = Machine(models_max=1)
    first = await machine.begin("a")
    other = await machine.begin("b")
    second = await machine.begin("a")
    assert machine.count_running("a") == 1
    await end(first)
    assert machine.loads == ["a", "b"]
    await end(other)
    assert machine.loads == ["a", "b", "a"]
    await end(second)


@pytest.mark.parametrize(("leaving", "loaded"), [("b", {"a", "c"}), ("c", {"a", "b"})])
async def test_a_drain_ends_when_another_model_falls_idle_or_the_client_leaves(leaving, loaded):
    machine = Machine(models_max=2)
    requests = {name: await machine.begin(name) for name in "abc"}
    requests["held back"] = await machine.begin("a")
    assert machine.count_running("a") == 1
    await end(requests[leaving])
    assert machine.count_running("a") == 2
    assert machine.loaded == loaded


async def test_a_load_goes_on_for_a_client_that_times_out_and_tries_again():
    machine = Machine(models_max=1)
    machine.may_load.clear()
    await end(await machine.begin("a"))
    await end(await machine.begin("never loaded"))
    machine.may_load.set()
    await machine.ask("a")
    assert machine.loads == ["a"]


async def test_a_model_that_cannot_plan_evicts_nothing_and_reveals_no_folder():
    machine = Machine(models_max=1)
    await machine.ask("a")
    with pytest.raises(ApiError, match=r"has failed: p has no tokenizer\.json$"):
        await machine.ask("p")
    await machine.ask("a")
    assert machine.loads == ["a"]


async def test_a_model_that_fails_to_load_is_tried_ever_more_rarely_until_its_files_change():
    machine = Machine(models_max=1)
    while machine.now_s < sum(RESTART_POLICY.delays_s):
        await machine.ask("a")
        with pytest.raises(ApiError, match="killed"):
            await machine.ask("l")
    assert machine.loads.count("l") == len(RESTART_POLICY.delays_s)
    with pytest.raises(ApiError, match="killed"):
        await machine.ask("l", version=1)
    assert machine.loads.count("l") == len(RESTART_POLICY.delays_s) + 1


async def test_a_model_is_restarted_at_once_only_after_its_first_crash():
    machine = Machine()
    for _ in range(2):
        async with machine.use("a") as server:
            server.ended.set_result("crashed")
        await settle()
    with pytest.raises(ApiError, match="crashed; it can be tried again in 30 s"):
        await machine.ask("a")


async def test_changed_files_are_loaded_after_the_running_answers():
    machine = Machine()
    old = await machine.begin("a")
    new = await machine.begin("a", version=1)
    assert machine.loads == ["a"]
    await end(old)
    assert machine.pool.models["a"].ready_server.model.stamps == 1
    await end(new)


async def test_a_model_that_waits_for_its_old_answers_delays_no_other():
    machine = Machine()
    await machine.begin("a")
    await machine.begin("a", version=1)
    await machine.begin("b")
    assert machine.count_running("b") == 1


async def test_a_load_that_hangs_delays_no_model_that_has_room():
    machine = Machine()
    await machine.begin("h")
    await machine.begin("b")
    assert machine.count_running("b") == 1


async def test_a_load_loses_its_place_only_once_it_has_stalled():
    machine = Machine(models_max=1)
    hung = await machine.begin("h")
    await machine.begin("b")
    assert machine.loads == ["h"]
    machine.pool.models["h"].server.stall()
    await settle()
    assert "stopped making progress, and b needs its place" in hung.exception().body.error.message
    assert machine.count_running("b") == 1


async def test_only_a_few_models_start_at_once_and_stalled_ones_do_not_count():
    machine = Machine(models_max=0)
    for number in range(MAX_STARTING_MODELS):
        await machine.begin(f"h{number}")
    await machine.begin("b")
    assert "b" not in machine.loaded
    machine.pool.models["h0"].server.stall()
    await settle()
    assert machine.count_running("b") == 1


async def test_models_on_a_gpu_load_one_after_the_other():
    machine = Machine()
    machine.may_load.clear()
    for name in ("g1", "g2", "c"):
        await machine.begin(name)
    assert machine.loads == ["g1", "c"]
    machine.may_load.set()
    await settle()
    assert machine.loads == ["g1", "c", "g2"]


async def test_a_model_that_fits_overtakes_one_that_waits_for_a_drain_but_only_once():
    machine = Machine(memory=6, models_max=0)
    busy = await machine.begin("busy")
    large = await machine.begin("large!")
    await machine.ask("c")
    await settle()
    assert machine.loaded == {"busy", "large!"}  # the larger model has evicted it again
    await machine.begin("c")
    assert machine.loads == ["busy", "c"]
    await end(busy)
    assert machine.count_running("large!") == 1
    await end(large)
    assert machine.count_running("c") == 1


async def test_requests_wait_for_a_new_process_once_the_old_one_stops_serving():
    machine = Machine()
    async with machine.use("a") as server:
        server.is_serving = False
        await machine.begin("a")
        assert machine.count_running("a") == 1
    server.ended.set_result("hung")
    await settle()
    assert machine.loads == ["a", "a"]


async def test_unloading_waits_for_running_requests_and_holds_back_new_ones():
    machine = Machine()
    running = await machine.begin("a")
    unloading = asyncio.create_task(machine.pool.unload("a"))
    await machine.begin("a")
    assert not unloading.done()
    assert machine.count_running("a") == 1
    await end(running)
    assert unloading.done()
    assert machine.loads == ["a", "a"]


async def test_unloading_ends_a_load_that_hangs():
    machine = Machine()
    hung = await machine.begin("h")
    await machine.pool.unload("h")
    assert hung.exception().status == 503
    assert not machine.loaded
    assert machine.pool.models["h"].error is None


async def test_only_a_model_without_requests_is_unloaded_as_idle():
    machine = Machine(sleep_idle_seconds=0)
    async with machine.use("a"):
        await machine.ask("a", "b")
        await settle()
        assert machine.loaded == {"a"}


async def test_a_load_that_sigterm_ends_is_started_again_but_only_once():
    machine = Machine()
    request = await machine.begin("h")
    for load_count in (1, 2):
        assert machine.loads == ["h"] * load_count
        assert not request.done()
        server = machine.pool.models["h"].server
        server.was_terminated = True
        server.abandon("exit status 143")
        await settle()
    assert request.exception().status == 500


async def test_waiting_requests_learn_of_a_shutdown():
    machine = Machine()
    machine.may_load.clear()
    requests = [await machine.begin(name) for name in "ab"]
    machine.pool.interrupt()
    await settle()
    assert [request.exception().status for request in requests] == [503, 503]
    assert not machine.loaded


@pytest.mark.parametrize("seed", range(5))
async def test_under_continuous_load_every_model_is_served_and_no_answer_is_cut(seed):
    machine = Machine(models_max=2)
    generator = random.Random(seed)
    answers = dict.fromkeys("abcd", 0)

    async def ask_for_ever(name):
        while True:
            async with machine.use(name) as server:
                await settle(generator.randint(1, 20))
                assert machine.pool.models[name].ready_server is server
                assert len([model for model in machine.pool.models.values() if model.ready_server]) <= 2
            answers[name] += 1

    clients = [asyncio.create_task(ask_for_ever(name)) for name in "aaaabbbbcd"]
    for _ in range(100):
        impatient = asyncio.create_task(machine.ask(generator.choice("abcde")))
        await settle(generator.randint(1, 40))
        impatient.cancel()
    assert not any(client.done() for client in clients)
    assert min(answers.values()) >= 10


async def test_each_kind_of_model_has_its_own_limit():
    machine = Machine(models_max=1)
    await machine.ask("a", "embed1")
    assert machine.loaded == {"a", "embed1"}
    await machine.ask("embed2")
    assert machine.loaded == {"a", "embed2"}
    await machine.ask("a", "b")
    assert machine.loaded == {"b", "embed2"}


async def test_an_embedding_model_evicts_a_language_model_if_memory_is_short():
    machine = Machine(memory=6)
    await machine.ask("a", "embed1")
    assert machine.loaded == {"embed1"}


@pytest.mark.parametrize("names", [("a", "embed1", "embed2"), ("embed1", "a", "b")])
async def test_the_model_that_the_limit_displaces_goes_before_any_other_is_evicted_for_memory(names):
    machine = Machine(memory=7, models_max=1)
    await machine.ask(*names)
    other_kind, _, newcomer = names
    assert machine.loaded == {other_kind, newcomer}
