"""Named tokens, decisions and reranking on a real engine, behind a gateway and behind a router."""

import json
import math
import re
import shutil

import httpx
import openai
import pytest
from tokenizers import Tokenizer

from tests.support.processes import child

pytestmark = pytest.mark.system

KEY = "hush"
INPUT = " ".join(f"line {number}" for number in range(100))


@pytest.fixture(scope="module", params=["gateway", "router"])
def client(request, packed_pair):
    options = ["--port=0", "--threads=1", "--num-speculative-tokens=0", "--max-context=2048", f"--api-key={KEY}"]
    if request.param == "gateway":
        options += ["--models-dir", str(packed_pair.target.parent)]
    else:
        options += [str(packed_pair.target), "--served-model-name=target", "--data-parallel-size=2"]
    with child("serve", *options) as server:
        url = server.wait_for(r"ready: (http://[\d.:]+)")
        with httpx.Client(base_url=url, headers={"x-api-key": KEY}, timeout=120, trust_env=False) as client:
            yield client


def post(client, path, **fields):
    return client.post(path, json={"model": "target", **fields}).raise_for_status().json()


def read_total(client, name):
    return sum(map(float, re.findall(rf"^dspark:{name}(?:{{.*}})? (\S+)$", client.get("/metrics").text, re.MULTILINE)))


def test_named_tokens_have_the_logprobs_that_scoring_gives_them(client):
    named = [70, 3, 200]
    fields = {"return_tokens_as_token_ids": True, "logprobs": 0, "temperature": 0}
    (choice,) = post(client, "/v1/completions", prompt=[5, 6], max_tokens=2, logprob_token_ids=named, **fields)[
        "choices"
    ]
    scored = post(
        client, "/v1/completions", prompt=[[5, 6, token] for token in named], max_tokens=0, echo=True, **fields
    )
    found = choice["logprobs"]["top_logprobs"][0]
    wanted = [one["logprobs"]["token_logprobs"][-1] for one in scored["choices"]]
    assert [found[f"token_id:{token}"] for token in named] == pytest.approx(wanted, abs=1e-3)

    chat = {"model": "target", "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 1, **fields}
    (choice,) = post(client, "/v1/chat/completions", **chat | {"logprobs": True, "logprob_token_ids": named})["choices"]
    shown = choice["logprobs"]["content"][0]["top_logprobs"]
    assert sorted(one["token"] for one in shown) == sorted(f"token_id:{token}" for token in named)
    for wrong in ({"logprobs": None, "logprob_token_ids": named}, {"logprobs": True, "logprob_token_ids": [9999]}):
        error = client.post("/v1/chat/completions", json=chat | wrong).json()["error"]
        assert error["param"].startswith("logprob_token_ids")


def test_the_questions_about_one_input_read_it_once(client):
    choices = [{"value": "a"}, {"value": "b"}]
    questions = [{"type": "choice", "instructions": f"{number}?", "choices": choices} for number in range(40)]
    api = openai.OpenAI(base_url=str(client.base_url.join("/v1")), api_key=KEY)
    hits_before = read_total(client, "prefix_cache_hits_total")
    with api:
        decision = api.decisions.create(model="target", input=INPUT, questions=questions)
        alone = api.decisions.create(
            model="target", input=INPUT, questions=questions[7:8], extra_body={"cache_salt": "x"}
        )
    cached_tokens = decision.usage.input_tokens_details.cached_tokens
    assert cached_tokens >= 39 * len(INPUT)  # each byte is a token
    assert read_total(client, "prefix_cache_hits_total") - hits_before == cached_tokens
    assert alone.answers[0] == decision.answers[7]


def test_a_score_is_the_probability_of_yes_against_no(client):
    system = "Judge whether the Document meets the requirements based on the Query and the Instruct provided. "
    system += 'Note that the answer can only be "yes" or "no".'
    messages = [
        {"role": "system", "content": system},
        {"role": "user", "content": "<Instruct>: i\n<Query>: q\n<Document>: d"},
    ]
    named = post(client, "/tokenize", prompt="yn", add_special_tokens=False)["tokens"]
    answer = post(
        client, "/v1/chat/completions", messages=messages, max_tokens=1, logprobs=True, logprob_token_ids=named
    )
    logprobs = {one["token"]: one["logprob"] for one in answer["choices"][0]["logprobs"]["content"][0]["top_logprobs"]}
    (result,) = post(client, "/v2/rerank", query="q", documents=["d"], instruction="i")["results"]
    assert result["relevance_score"] == pytest.approx(1 / (1 + math.exp(logprobs["n"] - logprobs["y"])))
    logit = pytest.approx(logprobs["y"] - logprobs["n"], abs=1e-5)
    for path in ("/score", "/v1/score"):
        (item,) = post(client, path, text_1="q", text_2="d", instruction="i", use_activation=False)["data"]
        assert item["score"] == logit
    ranked = post(client, "/rerank", query="q", texts=["d"], instruction="i", raw_scores=True)
    assert ranked == [{"index": 0, "score": logit}]


def test_keys_and_missing_routes(client):
    for path in ("/v1/systemone", "/rerank", "/score"):
        assert client.post(path, json={}, headers={"x-api-key": "wrong"}).status_code == 401
    assert "/v1/rerank" in client.get("/v1/classify").json()["error"]["message"]
    assert str(client.base_url.join("/v1")) in client.post("/api/chat", json={}).json()["error"]["message"]


def test_a_decoder_in_sentence_transformers_format_has_the_scores_of_transformers(packed_pair, tmp_path):
    import torch
    import transformers

    folder = shutil.copytree(packed_pair.target, tmp_path / "reranker")
    (folder / "chat_template.jinja").write_text("{% for m in messages %}{{ m.role }}={{ m.content }};{% endfor %}")
    modules = [{"type": "Transformer", "path": ""}, {"type": "LogitScore", "path": "1_LogitScore"}]
    (folder / "modules.json").write_text(json.dumps(modules))
    (folder / "1_LogitScore").mkdir()
    (folder / "1_LogitScore" / "config.json").write_text('{"true_token_id": 16, "false_token_id": 15}')
    documents = ["one", "two words", "and a third"]
    with (
        child("serve", str(folder), "--served-model-name=target", "--port=0", "--threads=1") as server,
        httpx.Client(base_url=server.wait_for(r"ready: (http://[\d.:]+)"), timeout=120, trust_env=False) as client,
    ):
        results = post(client, "/v1/rerank", query="q", documents=documents)["results"]
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32).requires_grad_(False)
    tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    for result in results:
        ids = tokenizer.encode(f"query=q;document={documents[result['index']]};").ids
        logits = model(torch.tensor([ids])).logits[0, -1]
        assert result["relevance_score"] == pytest.approx(torch.sigmoid(logits[16] - logits[15]).item(), abs=0.01)
