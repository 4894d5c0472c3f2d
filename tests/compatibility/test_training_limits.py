"""The user may raise the limits of a training run that a release began, beyond what that release allowed."""

from copy import replace
from pathlib import Path

import pytest

from dspark.random_models.tiny_pair import drafter_config, write_target
from dspark.targets.source import open_target
from dspark.training.corpus_plan import MAX_WINDOW_TOKENS, plan_corpus
from tests.dspark.training.tiny_run import options_for

pytestmark = pytest.mark.system

RELEASED_RUN = Path(__file__).parent / "c302d9f0" / "small-run"


@pytest.mark.parametrize(
    ("limits", "window_tokens"),
    [({}, None), ({"max_answer": 4096}, MAX_WINDOW_TOKENS), ({"max_prompt": 6000}, MAX_WINDOW_TOKENS)],
    ids=str,
)
def test_it_gets_a_window_only_if_its_texts_may_be_too_long_for_the_trainer(limits, window_tokens, tmp_path):
    target = write_target(tmp_path, max_position_embeddings=8192)
    source = open_target(str(target))
    options = replace(options_for(target, RELEASED_RUN), **limits)
    settings, _ = plan_corpus(options, source, drafter_config(source.config), lambda *_: None)
    assert settings.window_tokens == window_tokens
