"""Checks a server's answers against one plain forward pass over each finished text, in a KV cache of its own."""

import functools

import numpy as np

from dspark.models.segments import Segment
from dspark_spark.engine.acceptance import sample
from dspark_spark.engine.sequence import new_sequence
from tests.support.scripted_images import embed_spans, replace_image_tokens


def check_answers(server, history, tolerance):
    """Check every answer of an idle server. `history` also has the answers from before a restart."""
    target = server.engine.model
    cache = target.new_cache(1, server.engine.settings.max_context + 1)
    for name, answer in server.answers.items():
        assert answer.last.error is None, f"{name} failed: {answer.last.error}"
        _check_scope(answer, history)
        if not answer.ids:
            continue
        text = answer.all_ids[:-1]
        rows = range(len(answer.request.prompt_ids) - 1, len(text))
        segment = Segment(0, 0, text, len(text), embed_spans(answer.request.images))
        plain = target.forward(cache, [segment], logit_rows=rows)
        served_logits = _check_logits(answer, np.array(plain.logits), tolerance)
        if answer.request.lane != "ratio":  # that mode keeps the distribution, and not the text
            _check_tokens(server, answer, served_logits)


def _check_scope(answer, history):
    """Check that an earlier request with the same cache salt has had the tokens and the images of the hit."""
    request = answer.request
    hit = _list_inputs(answer)[: answer.last.cached_tokens]
    earlier = (other for other in history if other.first_pass < answer.first_pass)
    in_scope = (other for other in earlier if other.request.cache_salt == request.cache_salt)
    is_explained = not hit or any(_list_inputs(other)[: len(hit)] == hit for other in in_scope)
    assert is_explained, f"{request.request_id} has a hit from another scope"


@functools.lru_cache(maxsize=64)
def _list_prompt_inputs(prompt_ids, images):
    return replace_image_tokens(prompt_ids, 0, embed_spans(images))


def _list_inputs(answer):
    """Return the ids of the whole text, with a hash of its embedding for each image token."""
    return [*_list_prompt_inputs(answer.request.prompt_ids, answer.request.images), *answer.ids]


def _check_logits(answer, plain_logits, tolerance):
    """Compare the logits after every anchor and accepted draft, and return those from which each token was drawn.

    A forced token has no logits in the server, and gets those of the plain pass.
    """
    generated = answer.ids
    served_logits = plain_logits.copy()
    compared = set()
    for before, logits in answer.logits:
        index = len(before)
        if index < len(generated) and before == generated[:index]:
            difference = np.abs(logits - plain_logits[index]).max()
            assert difference <= tolerance, (
                f"{answer.request.request_id}: the logits of token {index} differ by {difference}, "
                f"after a hit of {answer.last.cached_tokens} tokens"
            )
            served_logits[index] = logits
            compared.add(index)
    assert len(compared) + answer.last.stats.forced >= len(generated), "some tokens have no recorded logits"
    return served_logits


def _check_tokens(server, answer, logits):
    """Check that sampling one token at a time from these logits gives the answer."""
    engine = server.engine
    request = answer.request
    plain = new_sequence(request, server.tokenizer, engine.model.description.vocab_size, engine.settings.max_context)
    for index, token in enumerate(answer.ids):
        assert sample(plain, logits[index : index + 1]) == token, f"{request.request_id}: token {index} is wrong"
        plain.tokens.append(token)
