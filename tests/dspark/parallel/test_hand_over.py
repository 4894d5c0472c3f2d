"""Cached prefixes outlast a change between the whole target and any pipeline stages, in memory and on disk."""

import functools
import hashlib
import itertools
import math
from contextlib import ExitStack, contextmanager
from copy import replace
from random import Random
from unittest.mock import patch

import pytest

from dspark.errors import GroupBrokenError
from dspark.models.engines import register
from dspark.models.engines.packed.engine import PackedEngine
from dspark.startup.settings import ModelOptions
from dspark.targets.source import open_target
from dspark_spark.build import TargetLoading
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.api import GenerateRequest, SamplingParams
from dspark_spark.engine.cache import hand_over
from dspark_spark.engine.cache.hand_over import HandOverLimits
from dspark_spark.engine.cache.ram_tier import RamTier
from dspark_spark.ranks.named_caches import NamedCaches
from dspark_spark.stages.pipeline_target import PipelineTarget
from tests.dspark.parallel.pipelines import pipeline_of
from tests.dspark.parallel.threads import needs_native
from tests.lab.differential.models import MODELS
from tests.lab.differential.reference import check_answers
from tests.lab.differential.server import Configuration, serve
from tests.lab.differential.traffic import LETTER_IDS, Clients, draw_configuration

pytestmark = [pytest.mark.system, needs_native]

WHOLE = ()
UNLIMITED = HandOverLimits(time_s=math.inf)
PACKED_MODELS = [name for name, model in MODELS.items() if model.engine == "packed" and model.ranks == 1]


@pytest.fixture(scope="module")
def write_model(tmp_path_factory):
    return functools.cache(lambda name: MODELS[name].write(tmp_path_factory.mktemp(name)))


class Household:
    """A server whose target moves between the whole model and pipeline stages. A cut lists where stages begin."""

    def __init__(self, stack, configuration):
        self._stack = stack
        self._pipelines = {}
        load = TargetLoading.__call__

        def load_and_keep(loading, *arguments, **options):
            self._loading = loading
            return load(loading, *arguments, **options)

        with patch.object(TargetLoading, "__call__", load_and_keep):
            self.server = stack.enter_context(serve(configuration))
        self.engine = self.server.engine
        self._whole = self.engine.model
        self._random = Random(0)

    def load(self, cut):
        if not cut:
            return self._whole
        if len(cut) not in self._pipelines:
            self._pipelines[len(cut)] = self._stack.enter_context(pipeline_of(len(cut) + 1, self._open_engine))
        bounds = itertools.pairwise([0, *cut, self._whole.description.layers])
        return self._loading(self._pipelines[len(cut)], layers=list(itertools.starmap(range, bounds)))

    def move(self, cut, limits=UNLIMITED):
        self.engine.detach_target(limits)
        self.engine.attach_target(self.load(cut))

    def submit(self, chat=(), new_tokens=20, max_tokens=4):
        prompt = (*chat, *self._random.choices(LETTER_IDS, k=new_tokens))
        params = SamplingParams(temperature=0.0, ignore_eos=True, max_tokens=max_tokens)
        return self.server.submit(GenerateRequest(str(len(self.server.answers)), prompt, params))

    def ask(self, chat=(), new_tokens=20):
        answer = self.submit(chat, new_tokens)
        self.server.run_until_idle()
        return answer

    def count_recomputed(self, answer):
        """Send the next turn after `answer`, and return how many of the earlier tokens that has computed again."""
        return len(answer.all_ids) - self.ask(answer.all_ids).last.cached_tokens

    def check_answers(self):
        with patch.object(self.engine, "model", self._whole):
            check_answers(self.server, list(self.server.answers.values()), tolerance=0.0)

    def _open_engine(self):
        engine = self._loading.engine
        return register.choose(open_target(str(engine.source.path)), engine.options)


@pytest.fixture
def household(write_model):
    """Return a function that starts a `Household`. All its answers must have the logits of one machine."""

    @contextmanager
    def start(name, **fields):
        target, speculative = write_model(name)
        fields = {"slots": 2, "max_context": 1100, "prefix_cache_gib": 0.1} | fields
        options = ModelOptions(target, dtype="packed", threads=1, **fields)
        with ExitStack() as stack:
            home = Household(stack, Configuration(options=options, speculative=speculative))
            yield home
            home.check_answers()

    return start


@contextmanager
def counting_prefill(engine):
    """Yield a list that receives the size of every prefill chunk that is computed."""
    chunks = []
    commit = engine._committer.commit_chunks

    def count_and_commit(step):
        chunks.extend(chunk for _, chunk in step.batch.prefilling)
        commit(step)

    with patch.object(engine._committer, "commit_chunks", count_and_commit):
        yield chunks


@pytest.mark.expensive_except("dense-dspark-auto", "recurrent-mtp-int8")
@pytest.mark.parametrize("kv_cache_dtype", ["auto", "int8"])
@pytest.mark.parametrize("name", ["dense-dspark", "window-dspark", "recurrent-mtp", "qwen4-mtp"])
def test_chats_in_slots_and_in_ram_outlast_every_kind_of_change(household, name, kv_cache_dtype):
    with household(name, kv_cache_dtype=kv_cache_dtype) as home:
        chats = [home.ask(new_tokens=length) for length in (700, 270, 100)]
        for cut in ((2,), (1, 3), WHOLE):
            assert home.engine.cache.ram_tier.buffers
            home.move(cut)
            for index, earlier in enumerate(chats):
                chats[index] = home.ask(earlier.all_ids)
                assert len(earlier.all_ids) - chats[index].last.cached_tokens <= BLOCK
        assert not home.engine.contexts.client.taps.positions["missed"]


@pytest.mark.expensive_except("window-dspark")
@pytest.mark.parametrize("name", ["dense-dspark", "window-dspark", "recurrent-mtp"])
def test_running_requests_resume_where_they_were_even_without_a_ram_tier(household, name):
    with household(name, prefix_cache_gib=0) as home, counting_prefill(home.engine) as chunks:
        answers = [home.submit(new_tokens=length, max_tokens=60) for length in (100, 700)]
        cuts = [(2,), (1,), WHOLE]
        for cut in cuts:
            chunk_count = len(chunks)
            while len(chunks) == chunk_count:
                home.server.run(max_steps=1)
            assert not any(answer.finish for answer in answers)
            home.move(cut)
        home.server.run_until_idle()
        assert sum(chunks) <= 800 + len(cuts) * len(answers) * BLOCK
        assert b"num_preemptions_total 0" in home.server.runner.metrics.render()


def test_too_little_memory_keeps_the_newest_chat_and_the_beginning_of_the_next(household):
    with household("dense-dspark", slots=3) as home:
        oldest, older, newest = (home.ask(new_tokens=300) for _ in range(3))
        position_bytes = home.engine.model.description.position_bytes
        home.move((2,), replace(UNLIMITED, host_bytes=(288 + 256 + 8) * position_bytes))
        assert [home.count_recomputed(answer) for answer in (newest, older, oldest)] == [16, 304 - 256, 304]


def test_chats_that_fit_the_ram_tier_by_sharing_a_prefix_all_outlast_a_change(household):
    with household("dense-dspark", slots=1) as home:
        system_prompt = home.ask(new_tokens=800).all_ids
        chats = [home.ask(system_prompt, new_tokens=150) for _ in range(5)]
        tier = home.engine.cache.ram_tier
        assert len(tier.buffers) == 4
        capacity = int(1.1 * tier.used_bytes)  # each stage rounds its part of a piece up to pages
        with patch.object(RamTier, "capacity_bytes", property(lambda _: capacity, lambda *_: None), create=True):
            home.move((2,))
            tier = home.engine.cache.ram_tier
            assert len(tier.buffers) == 4
            assert tier.used_bytes <= capacity
            assert home.count_recomputed(chats[0]) <= BLOCK


def test_a_host_without_spare_memory_keeps_nothing_of_other_stages_in_its_ram_tier(household):
    with household("dense-dspark", slots=1) as home:
        older, newest = (home.ask(new_tokens=300) for _ in range(2))
        home.move((3,), replace(UNLIMITED, host_bytes=600 * home.engine.model.description.position_bytes))
        assert [home.count_recomputed(answer) for answer in (newest, older)] == [16, 304]


@pytest.mark.parametrize(("name", "recomputed"), [("dense-dspark", [16, 304 - 256]), ("recurrent-mtp", [1, 304])])
def test_the_time_limit_keeps_the_newest_chat(household, name, recomputed):
    with household(name) as home:
        older, newest = (home.ask(new_tokens=300) for _ in range(2))
        home.move((2,))
        target = home.engine.model.description
        collect = PipelineTarget.collect
        collected_bytes = []

        def collect_at_one_byte_per_second(*arguments, **options):
            arrays = collect(*arguments, **options)
            collected_bytes.append(sum(array.nbytes for array in arrays))
            return arrays

        time_s = (288 + 256 + 16) * target.position_bytes + target.saved_state_bytes
        export_prefixes = functools.partial(hand_over.export_prefixes, clock=lambda: sum(collected_bytes))
        with (
            patch.object(PipelineTarget, "collect", collect_at_one_byte_per_second),
            patch.object(hand_over, "export_prefixes", export_prefixes),
        ):
            home.move(WHOLE, HandOverLimits(time_s=time_s))
        assert sum(collected_bytes) <= time_s
        assert [home.count_recomputed(answer) for answer in (newest, older)] == recomputed


def test_what_is_quicker_to_compute_stays_behind(household):
    with household("dense-dspark") as home:
        answer = home.ask(new_tokens=300)
        home.move((2,), replace(UNLIMITED, link_bytes_per_s=1.0))
        assert home.count_recomputed(answer) == 304


def test_a_loss_costs_only_what_was_not_copied_yet_and_a_failed_load_nothing(household):
    with household("dense-dspark") as home:
        older = home.ask(new_tokens=300)
        running = home.submit(new_tokens=300, max_tokens=40)
        home.move((2,))
        while not running.ids or home.engine.cache.transfers.busy:
            home.server.run(max_steps=1)
        collect = PipelineTarget.collect
        calls = itertools.count()

        def collect_twice(*arguments, **options):
            if next(calls) == 2:
                raise GroupBrokenError("rank 1 is gone")
            return collect(*arguments, **options)

        with patch.object(PipelineTarget, "collect", collect_twice):
            home.engine.detach_target(UNLIMITED)
        lost = home.load((1,))
        with patch.object(lost, "new_cache", side_effect=GroupBrokenError("gone")), pytest.raises(GroupBrokenError):
            home.engine.attach_target(lost)
        with counting_prefill(home.engine) as chunks:
            home.move(WHOLE, limits=None)
            home.server.run_until_idle()
        assert sum(chunks) <= BLOCK
        assert home.count_recomputed(older) == 304


def test_a_prefix_that_a_stage_refuses_is_computed_again(household):
    with household("recurrent-mtp") as home:
        answer = home.ask(new_tokens=300)
        home.move((2,))
        with patch.object(NamedCaches, "try_restore", return_value=False):
            assert home.count_recomputed(answer) == 304


def test_nothing_passes_to_or_from_a_target_with_other_bits(household):
    with household("dense-dspark") as home:
        answer = home.ask(new_tokens=300)
        with patch.object(PackedEngine, "join_stages", return_value=None):
            home.move((2,))
        assert home.count_recomputed(answer) == 304
        with patch.object(PipelineTarget, "collect", side_effect=AssertionError("nothing can use these bytes")):
            home.move(WHOLE)
        assert home.count_recomputed(answer) == 304


def store_on_disk(home, cut, chat=(), new_tokens=20):
    """Ask on empty caches with this cut, and write all that the disk tier would write at a shutdown."""
    home.move(cut, limits=None)
    answer = home.ask(chat, new_tokens)
    home.engine.disk_tier._writer.stop_postponing()
    home.engine.disk_tier.has_work = True
    home.server.run_until_idle()
    return answer


@pytest.mark.expensive_except("recurrent-mtp")
@pytest.mark.parametrize("name", ["dense-dspark", "window-dspark", "recurrent-mtp"])
def test_files_hit_for_every_cut(household, name, tmp_path):
    with household(name, prefix_cache_dir=tmp_path) as home:
        earlier = store_on_disk(home, (2,), new_tokens=600)
        for cut in (WHOLE, (1, 3), (3,)):
            answer = store_on_disk(home, cut, earlier.all_ids, new_tokens=100)
            assert len(earlier.all_ids) - answer.last.cached_tokens <= 3 * BLOCK
            earlier = answer


@pytest.mark.expensive_except("recurrent-mtp")
@pytest.mark.parametrize("name", ["dense-dspark", "recurrent-mtp"])
def test_files_of_0_8_0_hit_for_their_own_cut_and_are_then_written_for_all(household, name, tmp_path):
    with household(name, prefix_cache_dir=tmp_path) as home:
        layout = home.engine.model.description.layout
        with patch.object(PackedEngine, "join_stages", return_value=None):  # that release had no other format
            first, second = (store_on_disk(home, (2,), new_tokens=300) for _ in range(2))
        digest = hashlib.blake2b(f"([range(0, 2), range(2, 4)], [{layout!r}])".encode(), digest_size=8).hexdigest()
        assert home.engine.model.description.layout == f"{layout}; pipeline stages {digest}"
        assert store_on_disk(home, (1,), first.all_ids).last.cached_tokens == 0
        assert store_on_disk(home, (2,), second.all_ids).last.cached_tokens >= 256
        assert store_on_disk(home, WHOLE, second.all_ids).last.cached_tokens >= 256


def move_amid_random_traffic(write_model, folder, name, seed):
    model = MODELS[name]
    random = Random(f"{name} {seed}")
    configuration = draw_configuration(random, model, *write_model(name), folder, is_crowded=seed % 2 == 0)
    with ExitStack() as stack:
        home = Household(stack, configuration)
        layer_count = home.engine.model.description.layers
        run = home.server.run

        def run_and_move(max_steps):
            run(max_steps)
            if max_steps < 100 and random.random() < 0.5:
                cut = sorted(random.sample(range(1, layer_count), random.randrange(min(3, layer_count))))
                home.move(cut, replace(UNLIMITED, host_bytes=random.choice([math.inf, math.inf, 3e5, 1e6])))
                ram_tier = home.engine.cache.ram_tier
                assert ram_tier.used_bytes <= ram_tier.capacity_bytes

        with patch.object(home.server, "run", run_and_move):
            Clients(random, home.server, [], model.has_images).send(prompt_count=20)
        home.check_answers()


@pytest.mark.expensive
def test_changes_amid_random_traffic_keep_the_logits_of_one_machine(write_model, tmp_path):
    move_amid_random_traffic(write_model, tmp_path, "recurrent-mtp", seed=0)


@pytest.mark.slow
@pytest.mark.parametrize("name", PACKED_MODELS)
@pytest.mark.parametrize("seed", range(2))
def test_they_do_with_every_model(write_model, tmp_path, name, seed):
    move_amid_random_traffic(write_model, tmp_path, name, seed)
