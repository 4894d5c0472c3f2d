"""The engine gets embeddings without waiting for them, and an image's failure costs only its own request.

The target's answer depends on every embedding, and `ImageServer.finish` checks each answer.
"""

import gc
import threading
import weakref

import numpy as np
import pytest

from dspark.images.interface import EncoderError, ImageError, PromptImage
from dspark.models.description import MAX_WHOLE_SPAN_TOKENS
from dspark.sampling.dry import DryPenalty
from dspark.startup.speculative import PromptLookupSettings
from dspark_spark.engine.api import GenerateRequest, SamplingParams
from dspark_spark.engine.image_layout import lay_out_images
from dspark_spark.engine.sequence import new_sequence
from tests.support.cache_server import ImageServer, Server, words
from tests.support.processes import wait_until
from tests.support.scripted_images import ScriptedEncoder, ScriptedImage, assemble
from tests.support.state_models import VOCAB, Tokens, continuation

ROW_BYTES = 4


def slow_server(**options):
    return ImageServer(encoder=ScriptedEncoder(hidden_size=1, is_slow=True), **options)


def finish_with_slow_encoder(server, *readers):
    """Run to the end, with an encoder that takes three steps for each image."""
    while not all(reader.finish for reader in readers):
        server.turns(3)
        if server.encoder.pending:
            server.encoder.finish_next()
    server.finish(*readers)


def chunk_ends(server):
    return [segment.start + len(segment.tokens) for segment in server.model.segments]


@pytest.fixture(autouse=True)
def steps_do_not_wait(monkeypatch):
    monkeypatch.setattr("dspark_spark.engine.runner.IDLE_WAIT_S", 0)


def test_every_segment_has_all_spans_also_with_drafts():
    server = ImageServer(max_num_batched_tokens=32)
    prompt = [*words(40), server.encoder.image("a", (5, 3), (2, 6)), *words(50)]
    plain = server.answer(prompt, max_tokens=20)
    drafted = server.answer(prompt, max_tokens=20, prediction=tuple(plain.ids))
    assert drafted.last.stats.accepted > 10
    for segment in server.model.segments:
        assert [(span.start, span.grid_width, span.grid_height) for span in segment.images] == [(41, 5, 3), (57, 2, 6)]


def test_other_requests_and_earlier_text_go_on_while_the_encoder_works():
    server = slow_server()
    waiting = server.ask([*words(40), server.encoder.image("a", (5, 3)), *words(5)])
    server.answer(words(20), max_tokens=30)
    assert not waiting.deltas
    assert server.engine.core.scheduler.sequences()[0].computed == 41
    server.encoder.finish_next()
    server.finish(waiting)


def test_the_engine_sleeps_until_the_encoder_wakes_it(monkeypatch):
    monkeypatch.setattr("dspark_spark.engine.runner.IDLE_WAIT_S", 600)
    server = slow_server()
    inbox = server.engine._inbox
    receive = inbox.receive
    is_sleeping = threading.Event()

    def record_sleep(wait_s):
        if wait_s == 600 and server.encoder.pending:
            is_sleeping.set()
        return receive(wait_s)

    monkeypatch.setattr(inbox, "receive", record_sleep)
    reader = server.ask([server.encoder.image("a", (5, 3)), *words(5)])
    server.engine.start()
    try:
        assert is_sleeping.wait(60)
        monkeypatch.setattr("dspark_spark.engine.runner.IDLE_WAIT_S", 0.001)
        server.encoder.finish_next()
        wait_until(lambda: reader.finish)
    finally:
        inbox.wake()
        server.engine.stop()
    assert reader.ids == continuation(reader.prompt, 3)


@pytest.mark.parametrize("enable_prefix_caching", [True, False])
def test_choices_share_one_encoding_even_if_they_run_in_turn(enable_prefix_caching):
    server = slow_server(slots=2, enable_prefix_caching=enable_prefix_caching)
    prompt = [server.encoder.image("a", (9, 9)), *words(3)]
    finish_with_slow_encoder(server, *(server.ask(prompt, choice=choice) for choice in range(5)))
    assert len(server.encoder.started) == 1
    server.turns(1)
    assert server.engine.core.embeddings.used_bytes == (81 * ROW_BYTES if enable_prefix_caching else 0)


def test_embeddings_serve_another_prompt_only_within_their_scope():
    server = ImageServer()
    image = server.encoder.image("a", (9, 9))
    encodings = []
    for salt in ("mine", "mine", "other"):
        assert server.cached([*words(20), image], cache_salt=salt) == 0
        encodings.append(len(server.encoder.started))
    assert encodings == [1, 1, 2]


def test_an_ended_request_leaves_no_image_file_behind():
    server = ImageServer()
    image = server.encoder.image("a", (9, 9))
    server.answer([*words(20), image])
    server.answer(words(20))
    reference = weakref.ref(image)
    server.encoder.started.clear()
    del image
    gc.collect()
    assert reference() is None


@pytest.mark.parametrize(
    ("error", "is_refused", "message"),
    [
        (ImageError("it is cut off"), True, "it is cut off"),
        (EncoderError("it crashed"), False, "it crashed"),
        (KeyError("bug"), False, "the image encoder failed: KeyError('bug')"),
    ],
)
def test_a_failure_ends_its_own_request_alone(error, is_refused, message):
    server = slow_server(slots=3, rollback=None)
    history = words(100)
    failing = server.ask([*history, server.encoder.image("a", (5, 3))])
    same_file = server.ask([*words(9), server.encoder.image("a", (5, 3))])
    text = server.ask(words(9), max_tokens=30)
    server.turns(4)
    server.encoder.finish_next(error)
    finish_with_slow_encoder(server, failing, same_file, text)
    assert (failing.finish, failing.last.error, failing.last.refused) == ("error", message, is_refused)
    assert (same_file.finish, text.finish) == ("length", "length")
    assert server.cached([*history, *words(5)]) == 96, "the text before the image stays cached"


def test_a_request_encodes_its_own_file_if_the_one_that_it_waited_for_has_left():
    server = slow_server()
    images = {name: server.encoder.image("same", (5, 3)) for name in "ab"}
    _, staying = (server.ask([*words(9), image], name=name) for name, image in images.items())
    server.turns(3)
    server.engine.cancel("a")
    server.turns(1)
    server.encoder.finish_next(EncoderError("the file was released with its request"))
    finish_with_slow_encoder(server, staying)
    assert staying.finish == "length"
    assert server.encoder.started == list(images.values())


def raise_at_once(_image):
    raise EncoderError("it cannot start")


@pytest.mark.parametrize(
    ("method", "replacement", "message"),
    [
        ("encode", raise_at_once, "it cannot start"),
        ("embeddings", lambda _: [np.zeros((14, 1), np.float32)], "the mmproj file must belong to this model"),
        ("embeddings", lambda _: [np.zeros(15, np.float32)], "the mmproj file must belong to this model"),
    ],
)
def test_an_encoder_that_breaks_its_contract_ends_one_request(monkeypatch, method, replacement, message):
    server = ImageServer()
    reader = server.ask([server.encoder.image("a", (5, 3))])
    monkeypatch.setattr(ScriptedImage, method, replacement)
    server.finish(reader, server.ask(words(5)))
    assert message in reader.last.error


def test_an_abort_cancels_the_encoding_once_nobody_waits_for_it():
    server = slow_server()
    image = server.encoder.image("a", (5, 3))
    readers = [server.ask([*words(9), image], name=name) for name in "ab"]
    server.turns(3)
    ((_, future),) = server.encoder.pending
    cancellations = []
    for name in "ab":
        server.engine.cancel(name)
        server.turns(1)
        cancellations.append(future.cancelled())
    assert cancellations == [False, True]
    assert [reader.finish for reader in readers] == ["abort", "abort"]
    assert server.engine.core.embeddings.used_bytes == 0


@pytest.mark.parametrize("budget_images", [0, 3])
def test_embeddings_stay_within_their_budget_but_for_one_chunk(budget_images):
    image_bytes = 100 * ROW_BYTES
    server = ImageServer(slots=4, max_num_batched_tokens=32, embedding_budget_bytes=budget_images * image_bytes)
    prompts = [[server.encoder.image((request, index), (10, 10)) for index in range(5)] for request in range(4)]
    readers = [server.ask(prompt) for prompt in prompts]
    peak_bytes = 0
    while not all(reader.finish for reader in readers):
        server.turns(1)
        spans = [span for sequence in server.engine.core.scheduler.sequences() for span in sequence.image_spans]
        held_bytes = sum(span.embeddings.nbytes for span in spans if span.embeddings is not None)
        peak_bytes = max(peak_bytes, held_bytes, server.engine.core.embeddings.used_bytes)
    server.finish(*readers)
    assert len(server.encoder.started) == 20
    assert peak_bytes <= (budget_images + 2) * image_bytes, "a chunk overlaps two images at most"


def test_a_prompt_with_many_images_does_not_occupy_the_encoder():
    server = slow_server(max_num_batched_tokens=32)
    server.ask([server.encoder.image(index, (10, 10)) for index in range(9)])
    single = server.encoder.image("single", (10, 10))
    server.turns(3)
    server.ask([single])
    server.turns(1)
    assert server.encoder.started.index(single) == 2


@pytest.mark.parametrize("rollback", [None, 24], ids=["dense", "recurrent"])
def test_a_preempted_request_encodes_again_what_it_has_lost(rollback):
    server = ImageServer(slots=1, memory=0, rollback=rollback, embedding_budget_bytes=0)
    reader = server.ask([*words(9), server.encoder.image("a", (9, 9)), *words(5)], max_tokens=30)
    server.turns(8)
    assert reader.ids
    server.finish(reader, server.ask(words(20), priority=-1))
    assert len(reader.ids) == 30
    assert len(server.encoder.started) == 2


@pytest.mark.parametrize("rollback", [None, 24], ids=["dense", "recurrent"])
def test_a_request_with_an_image_resumes_after_the_tokens_of_another_replica(rollback):
    server = ImageServer(rollback=rollback, max_num_batched_tokens=32)
    prompt = [*words(9), server.encoder.image("a", (9, 9)), *words(5)]
    expected = ImageServer(rollback=rollback).answer(prompt, max_tokens=60).ids
    for count in (40, 1, 59):  # the later ones find their tokens in the prefix cache
        reader = server.ask(prompt, max_tokens=60, resumed_ids=tuple(expected[:count]))
        reader.prompt += expected[:count]
        server.finish(reader)
        assert reader.ids == expected[count:]
        assert reader.last.cached_tokens <= len(reader.prompt) - count


def test_a_span_is_computed_whole_also_if_it_exceeds_the_chunk():
    server = ImageServer(needs_whole_spans=True, rollback=None, max_num_batched_tokens=32)
    server.answer([*words(39), server.encoder.image("a", (10, 10), (3, 3)), *words(40)], max_tokens=1)
    assert chunk_ends(server) == [32, 40, 140, 172, 191]


@pytest.mark.parametrize(
    ("needs_whole_spans", "expected"), [(False, [32, 64, 96, 128, 160, 191]), (True, [32, 40, 140, 160, 191])]
)
@pytest.mark.parametrize("is_slow", [False, True])
def test_fixed_cuts_do_not_depend_on_the_encoder(needs_whole_spans, expected, is_slow):
    encoder = ScriptedEncoder(hidden_size=1, is_slow=is_slow)
    options = {"needs_whole_spans": needs_whole_spans, "cuts_anywhere": False, "max_num_batched_tokens": 32}
    server = ImageServer(encoder=encoder, rollback=None, **options)
    prompt = [*words(39), encoder.image("a", (10, 10)), encoder.image("b", (3, 3)), *words(39)]
    finish_with_slow_encoder(server, server.ask(prompt, max_tokens=1))
    assert chunk_ends(server) == expected


def test_images_that_the_target_cannot_take_are_refused():
    ids, images = assemble([ScriptedEncoder(1).image("a", (MAX_WHOLE_SPAN_TOKENS + 1, 1))])
    text_only = Server().answer(ids, images=images).last
    assert text_only.refused
    assert "takes no images" in text_only.error
    server = ImageServer(needs_whole_spans=True)
    too_long = server.answer([images[0].image]).last
    assert too_long.refused
    assert "send a smaller image" in too_long.error


def test_a_new_target_that_takes_no_images_ends_only_their_requests():
    server = ImageServer(rollback=None)
    with_image = server.ask([server.encoder.image("a", (5, 3))], max_tokens=30)
    text = server.ask(words(9), max_tokens=30)
    server.turns(5)
    server.engine.core.detach_target()
    server.engine.core.attach_target(server.inner)
    server.finish(with_image, text)
    assert with_image.last.refused
    assert "--compute off" in with_image.last.error
    assert text.finish == "length"


@pytest.mark.parametrize("starts", [(0, 5), (20, 0), (30,), (-1,)])
def test_images_must_fit_their_prompt(starts):
    server = ImageServer()
    images = tuple(PromptImage(start, server.encoder.image("a", (5, 3))) for start in starts)
    with pytest.raises(ValueError, match="image"):
        lay_out_images(GenerateRequest("r", (5,) * 40, SamplingParams(), images=images), server.model.description)


def start_sequence(parts, **params):
    ids, images = assemble(parts)
    request = GenerateRequest("r", ids, SamplingParams(**params), images=images)
    layout = lay_out_images(request, ImageServer().model.description)
    return new_sequence(request, Tokens(), VOCAB, 999, PromptLookupSettings(depth=8), (), layout)


@pytest.mark.parametrize("text", [[20, 21, 22, 30, 20, 21, 22], []])
def test_penalties_see_only_the_text(text):
    image = ScriptedEncoder(1).image("a", (5, 3))
    params = {"repetition_penalty": 2.0, "dry": DryPenalty(multiplier=1.0)}
    with_image = start_sequence([*text, image], **params)
    with_image.commit([], 0, 30)
    text_only = start_sequence([*text, 30], **params)
    logits = np.ones(VOCAB, np.float32)
    assert np.array_equal(with_image.edit_state().edit(logits.copy()), text_only.edit_state().edit(logits.copy()))


def test_prompt_lookup_sees_only_the_text():
    image = ScriptedEncoder(1).image("a", (5, 3))
    sequence = start_sequence([20, 21, 22, 23, image, 30, 31, 32, 33, 34, 35, 20, 21, 22], ignore_eos=True)
    sequence.commit([], 0, 23)
    assert sequence.lookup.offer(4).tokens == [30, 31, 32, 33]


def test_prompt_logprobs_name_the_tokens_of_the_request():
    server = ImageServer()
    prompt = [*words(3), server.encoder.image("a", (5, 3)), *words(3)]
    scores = server.answer(prompt, max_tokens=1, prompt_logprobs=0).last.prompt_logprobs
    assert [score.token_id for score in scores] == list(assemble(prompt)[0][1:])
