"""Which text a draft model or an MTP head keeps when all its lines are taken."""

import pytest

from dspark.drafters.small_model.contexts import ModelContexts
from tests.support.cache_server import words
from tests.support.state_models import Hashing


@pytest.mark.parametrize(("slots", "pool"), [(2, None), (8, 1120)], ids=["few lines", "small pool"])
@pytest.mark.parametrize(("side_requests", "computed"), [(5, 10), (100, 1010)])
def test_a_chat_outlasts_side_requests_until_it_is_old(slots, pool, side_requests, computed):
    model, chat = Hashing(), words(1000)
    contexts = ModelContexts(model, slots, 1100, pool=pool)
    for text in (chat, *([1, *words(50)] for _ in range(side_requests)), chat + words(10)):
        model.rows = 0
        contexts.open(0, "a scope")
        contexts.text(0).extend(text)
        contexts.logits([(0, [])])
    assert model.rows == computed
