"""The rerank routes of a language model and of a cross-encoder, both of which prefer documents with more "!"."""

import json
import math
from contextlib import asynccontextmanager
from types import SimpleNamespace

import numpy as np
import pytest

from dspark.models.config import ModelConfigError
from dspark.models.text.pairs import PairFormat
from dspark.models.text.readout import LOGIT_SCORE_FILE, SETTINGS_FILE, TRANSFORMER_FILE, read_readout
from dspark_spark.engine.embedding_engine import Embedder, EmbeddingEngine
from dspark_spark.http import EndpointSettings
from dspark_spark.http.admission import RERANK_PATHS
from dspark_spark.http.embeddings.routes import build_app
from dspark_spark.monitoring.metrics import ServerMetrics
from tests.e2e.reading.rig import TEMPLATE, LabelEngine, client_of, error_of, language_model, make_tokenizer

CONTEXT = LabelEngine.max_context
ROLES_TEMPLATE = (
    "{% for role in ('system', 'query', 'document') %}"
    "[{{ messages | selectattr('role', 'eq', role) | map(attribute='content') | first }}]{% endfor %}"
)


def sigmoid(logit):
    return 1 / (1 + math.exp(-logit))


@asynccontextmanager
async def decoder(tokenizer=None, words=("yes", "no"), **settings):
    async with language_model(tokenizer, **settings) as rig:
        rig.engine.judge = lambda prompt: {words[0]: 1e-9 * math.exp(min(prompt.count("!"), 20)), words[1]: 1e-9}
        rig.list_inputs = lambda: rig.engine.prompts
        yield rig


@asynccontextmanager
async def cross_encoder(auto_truncate=False):
    inputs = []

    def embed(pairs):
        inputs.extend(bytes(pair.ids.tolist()).decode() for pair in pairs)
        return np.array([[math.nan if b"#" in bytes(p.ids.tolist()) else sum(p.ids == 33)] for p in pairs], np.float32)

    pair_format = PairFormat(b"[", b"|", b"]", True)
    sizes = {"dimensions": 1, "max_context": CONTEXT, "pass_tokens": 64, "max_pass_inputs": 8, "weight_bytes": 1}
    metrics = ServerMetrics(0)
    engine = EmbeddingEngine(Embedder(embed=embed, pair_format=pair_format, **sizes), "toy", {}, metrics)
    tokenizer = SimpleNamespace(vocab_size=256, max_token_bytes=4, encode=lambda text, add_special: list(text.encode()))
    engine.start()
    try:
        async with client_of(
            build_app(engine, tokenizer, metrics, EndpointSettings(), auto_truncate=auto_truncate)
        ) as client:
            yield SimpleNamespace(
                client=client, post=lambda path, **fields: client.post(path, json=fields), list_inputs=lambda: inputs
            )
    finally:
        assert engine.stop(30)


both_kinds = pytest.mark.parametrize("serve", [decoder, cross_encoder])


@both_kinds
async def test_documents_come_back_sorted_on_every_path(serve):
    documents = ["!", {"text": "!!!"}, "", "x!"]
    async with serve() as rig:
        for path in RERANK_PATHS:
            answer = (await rig.post(path, query="q", documents=documents, top_n=3)).json()
            assert answer["results"] == [
                {"index": 1, "relevance_score": pytest.approx(sigmoid(3)), "document": {"text": "!!!"}},
                {"index": 0, "relevance_score": pytest.approx(sigmoid(1)), "document": {"text": "!"}},
                {"index": 3, "relevance_score": pytest.approx(sigmoid(1)), "document": {"text": "x!"}},
            ]
        answer = await rig.post("/rerank", query="q", documents=["!" * 18, "!" * 19] * 40, return_documents=False)
        assert [result["index"] for result in answer.json()["results"]] == [*range(1, 80, 2), *range(0, 80, 2)]
        assert "document" not in answer.json()["results"][0]
        assert (await rig.post("/rerank", query="q", documents=[])).json()["results"] == []


@pytest.mark.parametrize("opening", ["\n", "<|START_RESPONSE|>"])
async def test_a_score_is_read_after_what_the_template_writes_before_an_answer(opening):
    template = TEMPLATE.replace("{{ m.content }}", f"{{{{ {opening!r} if m.role == 'assistant' }}}}{{{{ m.content }}}}")
    async with decoder(make_tokenizer(template), words=(" yes", " no")) as rig:
        (result,) = (await rig.post("/rerank", query="q", documents=["!"])).json()["results"]
    assert rig.engine.prompts[0].endswith(f"(assistant){opening}Answer:")
    assert result["relevance_score"] == pytest.approx(sigmoid(1))


@both_kinds
async def test_the_other_fields_of_a_document_come_back_and_are_not_ranked(serve):
    document = {"title": "!!!", "text": "!", "source": {"id": 7}}
    async with serve() as rig:
        (result,) = (await rig.post("/rerank", query="q", documents=[document])).json()["results"]
    assert result == {"index": 0, "relevance_score": pytest.approx(sigmoid(1)), "document": document}


@both_kinds
async def test_a_long_document_is_cut_only_on_request(serve):
    long = "!!" + "x" * 100_000
    async with serve() as rig:
        for fields in ({}, {"max_tokens_per_doc": CONTEXT}):
            error = error_of(await rig.post("/v2/rerank", query="q", documents=["a"] * 40 + [long], **fields))
            assert (error.param, error.code) == ("documents[40]", "context_length_exceeded")
        assert rig.list_inputs() == []
        fitting_tokens = int(error.message.partition("max_tokens_per_doc: ")[2].split()[0])
        assert (await rig.post("/v2/rerank", query="q", documents=["x" * fitting_tokens])).is_success
        error_of(await rig.post("/v2/rerank", query="q", documents=["x" * (fitting_tokens + 1)]))

        answer = (await rig.post("/v2/rerank", query="q", documents=[long], max_tokens_per_doc=1)).json()
        assert answer["results"] == [
            {"index": 0, "relevance_score": pytest.approx(sigmoid(1)), "document": {"text": long}}
        ]
        for asked, wanted in ((-1, (CONTEXT - 1, CONTEXT)), (400, (400,))):
            answer = await rig.post("/v2/rerank", query="q", documents=[long], truncate_prompt_tokens=asked)
            assert answer.json()["usage"]["total_tokens"] in wanted
            assert rig.list_inputs()[-1].endswith(("x]", "x<|end|>(assistant)"))


@both_kinds
async def test_a_wrong_request_is_refused_by_its_field_before_any_pass(serve):
    refusals = [
        ({"query": ""}, "query"),
        ({"query": "q" * CONTEXT, "truncate_prompt_tokens": -1}, "query"),
        ({"documents": "a"}, "documents"),
        ({"documents": ["a"] * 2049}, "documents"),
        ({"documents": ["a", {"title": "b"}]}, "documents[1]"),
        ({"documents": [{"text": "a", "image": "AAAA"}]}, "documents[0].image"),
        ({"top_n": -1}, "top_n"),
        ({"truncate_prompt_tokens": 2}, "truncate_prompt_tokens"),
        ({"truncation_side": "left"}, "truncation_side"),
        ({"rank_fields": ["title"]}, "rank_fields"),
        ({"max_chunks_per_doc": 3}, "max_chunks_per_doc"),
    ]
    async with serve() as rig:
        for fields, param in refusals:
            assert error_of(await rig.post("/rerank", **{"query": "q", "documents": ["a"]} | fields)).param == param
        assert rig.list_inputs() == []


async def test_a_cross_encoder_has_only_its_own_routes():
    async with cross_encoder(auto_truncate=True) as rig:
        assert (await rig.post("/rerank", query="q", documents=["a", "b" * CONTEXT])).is_success
        assert rig.list_inputs() == ["[q|a]", f"[q|{'b' * (CONTEXT - 4)}]"]
        assert (
            "documents[1] is not finite"
            in error_of(await rig.post("/rerank", query="q", documents=["", "#"]), 500).message
        )
        assert error_of(await rig.post("/rerank", query="q", documents=[], instruction="x")).param == "instruction"
        for path in ("/v1/embeddings", "/v1/decisions", "/v1/completions"):
            assert "'toy' is a cross-encoder; ask /v1/rerank" in error_of(await rig.post(path), 404).message
        (card,) = (await rig.client.get("/v1/models")).json()["data"]
        assert card["architecture"]["output_modalities"] == ["rerank"]


async def test_a_chat_model_gets_the_prompt_of_qwen3_reranker():
    template = TEMPLATE.replace(
        "(assistant)", "(assistant){% if enable_thinking is false %}<think>\n\n</think>\n\n{% endif %}"
    )
    async with decoder(make_tokenizer(template)) as rig:
        await rig.post("/rerank", query="q", documents=["d"], instruction="i")
    (prompt,) = rig.list_inputs()
    assert prompt.endswith("(user)<Instruct>: i\n<Query>: q\n<Document>: d<|end|>(assistant)<think>\n\n</think>\n\n")


async def test_a_model_that_must_reason_is_led_to_its_answer():
    async with decoder(make_tokenizer(TEMPLATE.replace("(assistant)", "(assistant)<think>\n")), (" yes", " no")) as rig:
        answer = await rig.post("/rerank", query="q", documents=["!"])
    assert answer.json()["results"][0]["relevance_score"] == pytest.approx(sigmoid(1))
    assert rig.list_inputs()[0].endswith("(assistant)Answer:")


async def test_a_template_that_leaves_the_text_out_is_refused():
    async with decoder(make_tokenizer(ROLES_TEMPLATE)) as rig:
        error_of(await rig.post("/rerank", query="q", documents=["a"]))
        error_of(await rig.post("/v1/decisions", input="a", questions=[{"type": "predicate", "instructions": "b"}]))
        assert rig.list_inputs() == []


def write_modules(folder, true_id, false_id):
    (folder / LOGIT_SCORE_FILE).parent.mkdir(exist_ok=True)
    (folder / LOGIT_SCORE_FILE).write_text(json.dumps({"true_token_id": true_id, "false_token_id": false_id}))
    (folder / SETTINGS_FILE).write_text(json.dumps({"prompts": {"web": "search"}, "default_prompt_name": "web"}))
    return read_readout(folder, 288)


@pytest.mark.parametrize(
    ("variables", "prompt"), [({}, "[search][q][d]"), ({"add_generation_prompt": True, "end": "?"}, "[search][q][d]A?")]
)
async def test_a_reranker_s_template_gets_the_variables_of_its_files(tmp_path, variables, prompt):
    tokenizer = make_tokenizer(ROLES_TEMPLATE + "{% if add_generation_prompt %}A{% endif %}{{ end }}")
    (tmp_path / TRANSFORMER_FILE).write_text(json.dumps({"processing_kwargs": {"chat_template": variables}}))
    async with decoder(tokenizer, "10", readout=write_modules(tmp_path, *tokenizer.encode("10"))) as rig:
        await rig.post("/rerank", query="q", documents=["d"])
    assert rig.list_inputs() == [prompt]
    (tmp_path / TRANSFORMER_FILE).write_text('{"modality_config": {"text": {}}}')
    assert "without a chat template" in write_modules(tmp_path, 1, 2).refusal


async def test_a_reranker_s_own_tokens_template_and_instruction_are_obeyed(tmp_path):
    tokenizer = make_tokenizer(ROLES_TEMPLATE)
    async with decoder(tokenizer, "10", readout=write_modules(tmp_path, *tokenizer.encode("10"))) as rig:
        answer = await rig.post("/rerank", query="q", documents=["!!"])
        await rig.post("/rerank", query="q", documents=["d"], instruction="mine")
    assert answer.json()["results"][0]["relevance_score"] == pytest.approx(sigmoid(2))
    assert rig.list_inputs() == ["[search][q][!!]", "[mine][q][d]"]
    async with decoder(tokenizer, readout=write_modules(tmp_path, 1, None)) as rig:
        assert "raw logit" in error_of(await rig.post("/rerank", query="q", documents=["d"]), 404).message
    for ids in ((1, 1), (1, 288), ("1", 2)):
        with pytest.raises(ModelConfigError, match="LogitScore"):
            write_modules(tmp_path, *ids)
