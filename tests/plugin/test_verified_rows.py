"""What lets vLLM verify fewer rows: the sign of an outage, and confidences."""

from types import SimpleNamespace

import pytest

from dspark_proto import CONFIDENCE_MAX
from dspark_vllm import METHOD, metrics_relay, outage
from dspark_vllm.confidences import SEEDED_CONFIDENCE
from tests.plugin.runner import DEPTH, FILLERS, PROMPT, Runner
from tests.support.drafts import tamper

pytestmark = pytest.mark.system


@pytest.fixture
def vllm(tmp_path, monkeypatch):
    """Makes schedulers, of as much of vLLM's two classes as the plugin touches."""
    monkeypatch.setenv(metrics_relay.DIRECTORY, str(tmp_path))

    class Config(SimpleNamespace):
        def get_decode_cudagraph_query_lens(self, widest):
            return {widest: 2}

    class Scheduler(SimpleNamespace):
        def schedule(self, requests):
            return self.dynamic_sd_lookup[requests] if self.dynamic_sd_lookup else DEPTH

    def scheduler(engine=0, method=METHOD, by_size=(0, DEPTH, DEPTH)):
        config = Config(
            speculative_config=SimpleNamespace(custom_method=method, num_speculative_tokens_per_batch_size=by_size),
            parallel_config=SimpleNamespace(data_parallel_index=engine),
            scheduler_config=SimpleNamespace(max_num_seqs=2),
        )
        return Scheduler(vllm_config=config, dynamic_sd_lookup=by_size)

    outage.patch_vllm(Scheduler, Config)
    return scheduler


def test_only_the_engine_without_workers_asks_for_no_drafts_and_has_graphs_for_that(vllm):
    schedulers, sign = [vllm(), vllm(engine=1), vllm(method=None), vllm(by_size=None)], outage.OutageFlag(0)
    for up, own in ((False, 0), (True, DEPTH), (False, 0)):
        sign.tell(up)
        assert [scheduler.schedule(2) for scheduler in schedulers] == [own, DEPTH, DEPTH, DEPTH]
    assert [1 in one.vllm_config.get_decode_cudagraph_query_lens(5) for one in schedulers] == [True, True, False, False]
    outage.OutageFlag(0).tell(True)  # after a crash
    assert schedulers[0].schedule(1) == DEPTH


def test_where_the_scheduler_cannot_be_told_the_log_says_so_once(caplog, monkeypatch):
    monkeypatch.delenv(metrics_relay.DIRECTORY, raising=False)
    sign = outage.OutageFlag(0)
    for up in (False, True, False):
        sign.tell(up)
    outage.patch_vllm(object, object)
    assert [message.count("fillers") for message in caplog.messages] == [1, 1]


def test_the_step_that_loses_the_worker_tells_of_it_and_drafts_follow_steps_without(parts, device):
    runner = Runner(parts, device=device)
    runner.add("a", 0)
    runner.step(a=40)
    runner.wire.connected = False
    assert runner.step(a=1) == [FILLERS]
    assert runner.told == [True, False]
    runner.step(depth=0, a=0)
    runner.wire.connected = True
    while not runner.told[-1] and len(runner.told) < 20:
        runner.now += 1_000_000_000
        runner.step(depth=0, a=0)
    assert runner.told[-1]
    assert runner.step(a=0) != [FILLERS]
    runner.check()


@pytest.mark.parametrize("rows", [False, True])
def test_every_rank_has_the_workers_confidences_in_the_order_of_the_batch(parts, device, monkeypatch, rows):
    runner, sent = Runner(parts, rows, device, adaptive=True), {}
    tamper(monkeypatch, runner.wire.worker, lambda draft: sent.setdefault(len(draft.proposal.tokens), draft.proposal))
    runner.add("short", 0, temperature=1.0, max_tokens=4)
    runner.add("seeded", 1, temperature=1.0, seed=7, max_tokens=5)
    runner.add("chunk", 2)
    runner.add("a", 3, PROMPT[1:], seed=7)
    drafts = runner.step(a=39, chunk=20, seeded=40, short=40)
    assert drafts == [sent[4].tokens, FILLERS, [*sent[3].tokens, 0], [*sent[2].tokens, 0, 0]]
    own, short = ([units / CONFIDENCE_MAX for units in sent[depth].confidences] for depth in (4, 2))
    assert 0 < min(own + short) < max(own + short) < 1
    for rank in runner.ranks:
        assert rank.confidences.tolist() == [own, FILLERS, [SEEDED_CONFIDENCE] * 3 + [0], [*short, 0, 0]]
    runner.wire.connected = False
    runner.step(a=0)
    assert [rank.confidences[0].tolist() for rank in runner.ranks] == [FILLERS] * 2


def test_drafts_that_vllm_cuts_on_the_device_leave_every_request_its_own_rows(parts, device):
    runner = Runner(parts, device=device, adaptive=True)
    for slot, name in enumerate("abc"):
        runner.add(name, slot, PROMPT[slot:])
    runner.step(a=40, b=39)
    runner.drafts["a"] = []
    assert FILLERS not in runner.step(a=0, b=3, c=38)
    assert runner.count("spec_decode_num_verified_tokens_total") == DEPTH
    runner.check()
