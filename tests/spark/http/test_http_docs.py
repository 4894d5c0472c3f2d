"""The reference names everything that the code knows, on the page where a reader looks for it."""

import re
from pathlib import Path

import pytest

from dspark_spark.http.anthropic.request import MessageRequest
from dspark_spark.http.decisions.request import DecisionRequest, SystemOneRequest
from dspark_spark.http.infill.request import InfillRequest
from dspark_spark.http.refusals import UNSUPPORTED_FEATURES
from dspark_spark.http.rerank.request import RerankRequest, ScoreRequest
from dspark_spark.http.responses.request import ResponseRequest
from dspark_spark.monitoring.metrics import ServerMetrics
from dspark_spark.requests.schema import ChatRequest, CompletionRequest, EmbeddingRequest


def page(name):
    return (Path(__file__).parents[3] / "docs" / "reference" / name).read_text(encoding="utf-8")


def section(name, heading):
    return page(name).partition(f"# {heading}\n")[2].partition("\n#")[0]


def missing(names, text):
    assert names
    return sorted(name for name in names if not re.search(rf"`{re.escape(name)}[`{{:]", text))


@pytest.mark.parametrize(
    ("model", "own_page"),
    [
        (ChatRequest, "http-openai.md"),
        (CompletionRequest, "http-openai.md"),
        (ResponseRequest, "http-responses.md"),
        (MessageRequest, "http-anthropic.md"),
        (InfillRequest, "http-infill.md"),
        (EmbeddingRequest, "http-embeddings.md"),
        (RerankRequest, "http-rerank-decisions.md"),
        (ScoreRequest, "http-rerank-decisions.md"),
        (DecisionRequest, "http-rerank-decisions.md"),
        (SystemOneRequest, "http-rerank-decisions.md"),
    ],
)
def test_parameters_are_documented(model, own_page):
    text = page(own_page) + page("http-parameters.md") + section("http.md", "Ignored parameters")
    assert missing(model.model_fields, text) == []


def test_refused_parameters_are_documented():
    names = {name for features in UNSUPPORTED_FEATURES.values() for name in features}
    assert missing(names, section("http.md", "Refused parameters")) == []


def test_series_are_documented():
    series = re.findall(r"^# TYPE dspark:(\S+) ", ServerMetrics(1).render().decode(), re.MULTILINE)
    assert missing([name for name in series if not name.endswith("_created")], page("metrics.md")) == []
