"""The scripted engine behind a real server."""

from contextlib import ExitStack
from functools import cache

import pytest

from tests.spark.chat.families import TEMPLATES, compiler_of, tokenizer_of
from tests.spark.chat.scripted import Model
from tests.spark.http.conftest import endpoint, running_endpoint, serve_with, shared_endpoint  # noqa: F401 (fixtures)
from tests.support.settings import endpoint_settings


@pytest.fixture(scope="module")
def model_of():
    """Serves a family, or a template, with these options."""
    with ExitStack() as stack:

        @cache
        def served(family, **options):
            special = family.endswith(" in special tokens")
            tokenizer = tokenizer_of(TEMPLATES.get(family, family), special)
            running = running_endpoint(endpoint_settings(**options), None, tokenizer, compiler_of(special))
            return Model(stack.enter_context(running))

        yield served
