"""The application of a language model whose logprobs the test chooses, with a real tokenizer and chat template."""

import asyncio
import math
from contextlib import asynccontextmanager
from types import SimpleNamespace

import httpx

from dspark.models.text.tokenizer import ChatTokenizer
from dspark.random_models.tiny_pair import byte_tokenizer
from dspark_spark.engine.api import Delta, TokenLogprob
from dspark_spark.http import build_app
from dspark_spark.monitoring.metrics import ServerMetrics
from dspark_spark.requests.tokenizer import decode_with_special
from tests.support.settings import endpoint_settings

TEMPLATE = (
    "{% for m in messages %}({{ m.role }}){{ m.content }}<|end|>{% endfor %}"
    "{% if add_generation_prompt %}(assistant){% endif %}"
)
WORDS = ("Yes", "No", "yes", "no", " yes", " no", " A", " B", " AA", " AB")


def make_tokenizer(template=TEMPLATE, words=WORDS):
    inner = byte_tokenizer(288)
    inner.add_tokens(list(words))
    return ChatTokenizer(inner, template, special_tokens={}, eos_ids=[inner.token_to_id("<|end|>")])


class LabelEngine:
    """Gives each named token the probability that `judge(prompt)` has for its text, or else almost none."""

    model_name = "toy"
    max_context = 1000

    def __init__(self, tokenizer):
        self.tokenizer = tokenizer
        self.judge = lambda prompt: {}
        self.requests = []
        self.running_count = 0
        self.may_run = asyncio.Event()
        self.may_run.set()

    @property
    def prompts(self):
        return [decode_with_special(self.tokenizer, request.prompt_ids).decode() for request in self.requests]

    def is_alive(self):
        return True

    def describe(self):
        return {}

    async def generate(self, request):
        self.requests.append(request)
        known = self.judge(self.prompts[-1])
        self.running_count += 1
        try:
            await self.may_run.wait()
        finally:
            self.running_count -= 1
        named = request.params.logprob_token_ids
        top = tuple((token, math.log(known.get(self.tokenizer.decode([token]), 1e-30))) for token in named)
        yield Delta("", (0,), (False,), "length", logprobs=(TokenLogprob(0, -1.0, 1, top),), cached_tokens=2)


@asynccontextmanager
async def client_of(app):
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1:8000") as client:
        yield client


@asynccontextmanager
async def language_model(tokenizer=None, image_encoder=None, **settings):
    tokenizer = tokenizer or make_tokenizer()
    engine = LabelEngine(tokenizer)
    app = build_app(engine, tokenizer, ServerMetrics(0), endpoint_settings(**settings), image_encoder)
    async with client_of(app) as client:

        def post(path, **fields):
            return client.post(path, json=fields)

        yield SimpleNamespace(engine=engine, client=client, post=post, app=app)


def error_of(answer, status=400):
    assert answer.status_code == status, answer.text
    return SimpleNamespace(**answer.json()["error"])
