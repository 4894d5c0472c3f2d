"""The rerank routes of a language model and of a cross-encoder, both of which prefer documents with more "!"."""

import itertools
import json
import math
from contextlib import asynccontextmanager
from types import SimpleNamespace

import numpy as np
import pytest
from tokenizers import Tokenizer, models, processors

from dspark.models.config import ModelConfigError
from dspark.models.text.pairs import PairFormat
from dspark.models.text.readout import LOGIT_SCORE_FILE, SETTINGS_FILE, TRANSFORMER_FILE, read_readout
from dspark_spark.engine.embedding_engine import Embedder, EmbeddingEngine
from dspark_spark.http import EndpointSettings
from dspark_spark.http.admission import RANKING_PATHS, SCORE_PATHS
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
async def cross_encoder(auto_truncate=False, **embedder_fields):
    inputs = []

    def embed(pairs):
        inputs.extend(bytes(pair.ids.tolist()).decode() for pair in pairs)
        return np.array([[math.nan if b"#" in bytes(p.ids.tolist()) else sum(p.ids == 33)] for p in pairs], np.float32)

    pair_format = PairFormat(b"[", b"|", b"]", True)
    sizes = {"dimensions": 1, "max_context": CONTEXT, "pass_tokens": 64, "max_pass_inputs": 8, "weight_bytes": 1}
    metrics = ServerMetrics(0)
    embedder = Embedder(embed=embed, pair_format=pair_format, **sizes, **embedder_fields)
    engine = EmbeddingEngine(embedder, "toy", {}, metrics)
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
        for path in RANKING_PATHS:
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
        ({"query": "q" * CONTEXT}, "query"),
        ({"documents": 7}, "documents"),
        ({"documents": None}, "documents"),
        ({"texts": ["a"]}, "texts"),
        ({"truncate": False, "truncate_prompt_tokens": -1}, "truncate"),
        ({"raw_scores": True, "use_activation": True}, "raw_scores"),
        ({"return_documents": True, "return_text": False}, "return_documents"),
        ({"truncation_direction": "Left"}, "truncation_direction"),
        ({"instruct": "i"}, "instruct"),
        ({"top_k": 1}, "top_k"),
        ({"max_doc_length": 3}, "max_doc_length"),
        ({"return_embeddings": True}, "return_embeddings"),
        ({"add_special_tokens": False}, "add_special_tokens"),
        ({"not_invented_yet": 0}, "not_invented_yet"),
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


async def score(rig, path="/score", **fields):
    return [item["score"] for item in (await rig.post(path, **fields)).raise_for_status().json()["data"]]


@both_kinds
async def test_values_that_ask_for_nothing_are_accepted(serve):
    fields = {"max_tokens_per_doc": 0, "max_tokens_per_query": 0, "top_n": 0, "raw_scores": False, "normalize": True}
    fields |= {"rank_fields": ["text"], "return_embeddings": False, "request_id": "r", "a": None, "b": "", "c": []}
    async with serve() as rig:
        answer = await rig.post("/rerank", query="!", documents="!!", **fields)
    assert answer.json()["results"] == [
        {"index": 0, "relevance_score": pytest.approx(sigmoid(3)), "document": {"text": "!!"}}
    ]


@both_kinds
async def test_the_score_routes_keep_the_order_of_their_pairs(serve):
    names = [("queries", "documents"), ("queries", "items"), ("text_1", "text_2"), ("data_1", "data_2")]
    async with serve() as rig:
        for path, (first, second) in itertools.product(SCORE_PATHS, names):
            scores = await score(rig, path, **{first: "q", second: ["!", "!!!", ""]})
            assert scores == pytest.approx([sigmoid(1), sigmoid(3), 0.5])
        assert await score(rig, queries=["!!", "q"], documents=["!", "!"], use_activation=False) == pytest.approx(
            [3, 1]
        )
        answer = (await rig.post("/score", text_1="q", text_2="d")).json()
        assert answer.keys() == {"id", "object", "created", "model", "data", "usage"}
        assert answer["data"] == [{"index": 0, "object": "score", "score": 0.5}]
        for fields, param in [
            ({"queries": ["a", "b"], "documents": ["c"]}, "queries"),
            ({"queries": "a"}, "documents"),
            ({"text_1": ["a", "b"], "text_2": ["c", "d" * CONTEXT]}, "text_2[1]"),
            ({"text_1": ["a", "b" * CONTEXT], "text_2": ["c", "d"]}, "text_1[1]"),
            ({"queries": "a", "documents": "b", "top_n": 1}, "top_n"),
        ]:
            assert error_of(await rig.post("/score", **fields)).param == param


async def test_only_the_score_routes_take_the_activation_from_the_model():
    async with cross_encoder(score_activation="Identity") as rig:
        assert await score(rig, queries="q", documents="!!", encoding_format="float", use_activation=True) == [2]
        for fields in ({"raw_scores": False}, {"normalize": True}):
            assert await score(rig, queries="q", documents="!!", **fields) == pytest.approx([sigmoid(2)])
        (result,) = (await rig.post("/rerank", query="q", documents="!!")).json()["results"]
        assert result["relevance_score"] == pytest.approx(sigmoid(2))
    async with cross_encoder(score_activation="Tanh") as rig:
        assert "Tanh" in error_of(await rig.post("/score", queries="q", documents="!!")).message
        assert await score(rig, queries="q", documents="!!", use_activation=False) == [2]


@both_kinds
async def test_texts_get_the_bare_list_of_tei(serve):
    async with serve() as rig:
        assert (await rig.post("/rerank", query="q", texts=["", "!!"])).json() == [
            {"index": 1, "score": pytest.approx(sigmoid(2))},
            {"index": 0, "score": 0.5},
        ]
        long = "!" + "x" * CONTEXT
        answer = await rig.post("/rerank", query="q", texts=[long], raw_scores=True, return_text=True, truncate=True)
        assert answer.json() == [{"index": 0, "score": pytest.approx(1), "text": long}]


async def test_a_request_can_decline_the_servers_cut():
    async with cross_encoder(auto_truncate=True) as rig:
        assert error_of(await rig.post("/rerank", query="q", texts=["x" * CONTEXT], truncate=False)).param == "texts[0]"


@both_kinds
async def test_a_long_query_is_cut_before_a_short_document(serve):
    async with serve() as rig:
        for fields in ({"truncate_prompt_tokens": -1}, {"max_tokens_per_query": 5}):
            scores = await score(rig, queries="q" * 100_000, documents=["xx!", "xx!!"], raw_scores=True, **fields)
            assert scores == pytest.approx([1, 2])
        assert "qqqqq" in rig.list_inputs()[-1]
        assert "qqqqqq" not in rig.list_inputs()[-1]


@pytest.mark.parametrize("max_tokens", [9, 10])
async def test_a_pair_is_cut_as_by_longest_first(max_tokens):
    reference = Tokenizer(models.BPE({letter: ord(letter) for letter in "qd[|]"}, []))
    reference.post_processor = processors.TemplateProcessing("$A", "[ $A | $B ]", [(one, ord(one)) for one in "[|]"])
    reference.enable_truncation(max_tokens, strategy="longest_first")
    pairs = [("q" * first, "d" * second) for first, second in itertools.product(range(1, 15), repeat=2)]
    queries, documents = zip(*pairs, strict=True)
    async with cross_encoder() as rig:
        await score(rig, queries=queries, documents=documents, truncate_prompt_tokens=max_tokens)
    assert sorted(rig.list_inputs()) == sorted(bytes(reference.encode(*pair).ids).decode() for pair in pairs)


PARTS_TEMPLATE = "{% for m in messages %}[{{ m.content[0].text }}]{% endfor %}"
PAIR_TEMPLATE = "{% for m in messages if m.role != 'system' %}[{{ m.content }}]{% endfor %}"


def reranker(folder, template, content_format=None):
    tokenizer = make_tokenizer(template)
    message = {"format": content_format} if content_format else {}
    (folder / TRANSFORMER_FILE).write_text(json.dumps({"modality_config": {"message": message}}))
    return decoder(tokenizer, "10", readout=write_modules(folder, *tokenizer.encode("10")))


@pytest.mark.parametrize("content_format", ["structured", "auto", None])
async def test_a_template_that_reads_parts_gets_them(tmp_path, content_format):
    async with reranker(tmp_path, PARTS_TEMPLATE, content_format) as rig:
        await score(rig, queries="q", documents="d")
        await score(rig, queries="q", documents="<|end|>", instruction="mine")
    assert rig.list_inputs() == ["[search][q][d]", "[mine][q][<|end|>]"]
    assert not set(rig.engine.tokenizer.eos_ids) & set(rig.engine.requests[1].prompt_ids)


@pytest.mark.parametrize(
    ("template", "content_format"),
    [
        (PARTS_TEMPLATE, "flat"),
        ("{% for m in messages %}[{{ m.content[0] }}]{% endfor %}", "flat"),
        (PAIR_TEMPLATE.replace("'system'", "'query'"), None),
        (PAIR_TEMPLATE.replace("'system'", "'document'"), "structured"),
    ],
)
async def test_a_reranker_whose_prompt_lacks_a_text_is_refused(tmp_path, template, content_format):
    async with reranker(tmp_path, template, content_format) as rig:
        error = error_of(await rig.post("/rerank", query="q", documents=["d"]), 404)
    assert "leaves the query or the document out" in error.message


def test_an_unknown_format_of_content_is_refused(tmp_path):
    with pytest.raises(ModelConfigError, match="flat, structured or auto"):
        reranker(tmp_path, PARTS_TEMPLATE, "nested")


async def test_an_instruction_changes_the_prompt_or_is_refused(tmp_path):
    async with reranker(tmp_path, PAIR_TEMPLATE) as rig:
        assert error_of(await rig.post("/rerank", query="q", documents=["d"], instruction="i")).param == "instruction"
        await score(rig, queries="q", documents="d")
    assert rig.list_inputs() == ["[q][d]"]
    async with reranker(tmp_path, PAIR_TEMPLATE + "{{ instruction }}") as rig:
        await score(rig, queries="q", documents="d", instruction="mine")
    assert rig.list_inputs() == ["[q][d]mine"]


async def test_a_template_that_repeats_its_texts_is_cut_until_it_fits(tmp_path):
    fields = {"queries": "q" * 400, "documents": "d" * 400}
    async with reranker(tmp_path, PAIR_TEMPLATE * 2) as rig:
        assert error_of(await rig.post("/score", **fields)).code == "context_length_exceeded"
        await score(rig, **fields, truncate_prompt_tokens=50)
    (prompt,) = rig.list_inputs()
    assert len(prompt) <= 50
    assert prompt.count("q") == pytest.approx(prompt.count("d"), abs=2)
    assert "qq" in prompt


COHERE_FIELDS = {"model": "toy", "documents": ["a", "!"]}
TEI_FIELDS = {"texts": ["a", "!"]}
CLIENT_REQUESTS = {
    "cohere 7.5 Client": ("/v1/rerank", COHERE_FIELDS),
    "cohere 7.5 ClientV2": ("/v2/rerank", COHERE_FIELDS),
    "langchain-cohere 0.6": ("/v2/rerank", COHERE_FIELDS | {"top_n": 3, "max_tokens_per_doc": None}),
    "LlamaIndex 0.14 for Cohere": ("/v2/rerank", COHERE_FIELDS | {"top_n": 2}),
    "LlamaIndex 0.14 for Jina, Open WebUI 0.12": ("/v1/rerank", COHERE_FIELDS | {"top_n": 2}),
    "LlamaIndex 0.14 for TEI": ("/rerank", TEI_FIELDS),
    "LiteLLM 1.117 for Cohere": ("/v2/rerank", COHERE_FIELDS | {"return_documents": True}),
    "LiteLLM 1.117 for Jina": ("/v1/rerank", COHERE_FIELDS | {"return_documents": True}),
    "LiteLLM 1.117 for vLLM": ("/rerank", COHERE_FIELDS | {"return_documents": True}),
    "LiteLLM 1.117 for TEI": (
        "/rerank",
        TEI_FIELDS | {"raw_scores": False, "truncation_direction": "Right", "return_text": True},
    ),
}
"""The paths and fields that these clients were seen to send with their defaults."""


@both_kinds
async def test_the_default_requests_of_clients_are_answered(serve):
    async with serve() as rig:
        for client, (path, fields) in CLIENT_REQUESTS.items():
            answer = await rig.post(path, query="q", **fields)
            assert answer.is_success, (client, answer.text)
            results = answer.json() if "texts" in fields else answer.json()["results"]
            assert [result["index"] for result in results] == [1, 0], client
