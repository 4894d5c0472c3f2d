"""What this version makes of files and requests, as plain data: `record.py` stores it, and later tests compare it."""

import dataclasses
import fcntl
import inspect
import json
import pkgutil
import re
import typing
from annotationlib import Format
from pathlib import Path

import typer
from pydantic import BaseModel
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.app.launcher import cluster_file
from dspark.app.options import binding
from dspark_spark.http.anthropic.request import MessageRequest
from dspark_spark.http.decisions.request import DecisionRequest, SystemOneRequest
from dspark_spark.http.infill.request import InfillRequest
from dspark_spark.http.rerank.request import RerankRequest, ScoreRequest
from dspark_spark.http.responses.request import ResponseRequest
from dspark_spark.requests import schema

CHAT = [{"role": "user", "content": "hello"}]
RERANK_PATHS = ("/v1/rerank", "/v2/rerank", "/rerank")
SCORE_PATHS = ("/v1/score", "/score")
OPENAI_QUESTIONS = [
    {"type": "predicate", "instructions": "Angry?", "name": "angry"},
    {"type": "choice", "instructions": "Team?", "choices": [{"value": "a"}, {"value": "b"}]},
    {"type": "score", "instructions": "Urgent?", "levels": [{"label": "low"}, {"label": "high"}]},
]
TYPESAFE_QUESTIONS = {
    "angry": {"type": "noul", "instructions": "Angry?"},
    "team": {"type": "choice", "instructions": "Team?", "criteria": {"a": None, "b": None}},
    "urgency": {"type": "score", "instructions": "Urgent?", "criteria": ["low", "high"]},
}
BODIES = {
    "/v1/chat/completions": {
        "messages": CHAT,
        "max_tokens": 4,
        "ignore_eos": True,
        "logprobs": True,
        "top_logprobs": 1,
        "temperature": 0,
    },
    "/v1/completions": {"prompt": "hello", "max_tokens": 16, "ignore_eos": True, "temperature": 0},
    "/v1/responses": {"input": "hello", "max_output_tokens": 16, "temperature": 0},
    "/v1/messages": {"messages": CHAT, "max_tokens": 16, "temperature": 0},
    "/v1/messages/count_tokens": {"messages": CHAT},
    "/infill": {"input_prefix": "hel", "input_suffix": "o", "n_predict": 4, "temperature": 0},
    "/tokenize": {"prompt": "hello"},
    "/detokenize": {"tokens": [1, 2]},
    "/v1/embeddings": {"input": ["a b", "c"]},
    **{path: {"query": "a", "documents": ["a b", "c"]} for path in RERANK_PATHS},
    **{path: {"queries": "a", "documents": ["a b", "c"]} for path in SCORE_PATHS},
    "/v1/decisions": {"input": "hello", "questions": OPENAI_QUESTIONS},
    "/v1/systemone": {"state": "hello", "questions": TYPESAFE_QUESTIONS},
    "/models/unload": {"model": "alias"},
    "/collective_rpc": {"method": "reload_weights", "kwargs": {"weights_path": "step-1"}, "timeout": 60},
    "/abort_requests": {"request_ids": ["unknown"]},
}
FORMS = {
    "streamed": {"stream": True},
    "with-progress": {"return_progress": True},
    "for-own-chat": {"dspark_chat": True, "dspark_token_origins": True},
    "shortened": {"dimensions": 8, "encoding_format": "base64"},
    "as-tei": {"documents": None, "texts": ["a b", "c"], "raw_scores": True, "return_text": True},
}
"""The further fields of a request, by the word that follows its path in a route's name."""


def plain(value):
    return json.loads(json.dumps(value, default=str))


def request_fields():
    def below(annotation, path):
        if isinstance(annotation, type) and issubclass(annotation, BaseModel):
            for name, field in annotation.model_fields.items():
                yield f"{path}.{field.alias or name}"
                yield from below(field.annotation, f"{path}.{field.alias or name}")
        for part in typing.get_args(annotation):
            yield from below(part, path)

    models = (schema.ChatRequest, schema.CompletionRequest, schema.TokenizeRequest, schema.DetokenizeRequest)
    models += (ResponseRequest, MessageRequest, InfillRequest, schema.EmbeddingRequest)
    models += (RerankRequest, ScoreRequest, DecisionRequest, SystemOneRequest)
    return sorted({path for model in models for path in below(model, model.__name__)})


def field_paths(value, path=""):
    for part in value if isinstance(value, list) else ():
        yield from field_paths(part, f"{path}[]")
    for name, part in value.items() if isinstance(value, dict) else ():
        yield f"{path}.{name}"
        yield from field_paths(part, f"{path}.{name}")


def answer(client, route):
    """Return the media type of a route's answer, and its fields. `route` is `METHOD PATH`, and any of `FORMS`."""
    method, path, *forms = route.split()
    body = BODIES.get(path)
    for form in forms:
        body = body | FORMS[form]
    answered = client.request(method, path, json=body).raise_for_status()
    kind = answered.headers["content-type"].partition(";")[0]
    if "streamed" in forms:
        events = [json.loads(line) for line in re.findall(r"^data: (\{.*)", answered.text, re.M)]
        return [kind, *sorted({field for event in events for field in field_paths(event, event.get("type", ""))})]
    has_fields = kind == "application/json" and path not in ("/openapi.json", "/trace")
    return [kind, *sorted(set(field_paths(answered.json() if has_fields else None)))]


def metrics(text):
    """`name type` of every metric in Prometheus text, and `name{label}` for each of its labels."""
    names = re.findall(r"^# TYPE ((?:dspark|vllm)\S+ \w+)", text, re.M)
    for name, labels in re.findall(r"^((?:dspark|vllm)[\w:]+)\{(.*)\}", text, re.M):
        names += [f"{name}{{{label}}}" for label in re.findall(r'(\w+)="', labels)]
    return sorted({name for name in names if "_created" not in name})


def cluster(path):
    """Return the cluster that a file describes, without what depends on where the file and the interpreter lie."""
    read = plain(dataclasses.asdict(cluster_file.read(typer.Context(typer.main.get_command(app)), path)))
    del read["file"]
    for host in read["hosts"].values() if read["backend"] == "local" else ():
        del host["python"], host["directory"]
    return read


def options(command, path):
    """The value of each parameter that a `--config` file sets, and under `models` what it sets for each model."""
    context = typer.main.get_command(app).commands[command].make_context(command, ["--config", str(path)])
    given = [name for name in context.params if context.get_parameter_source(name).name == "DEFAULT_MAP"]
    values = {name: context.params[name] for name in given}
    if sections := context.meta.get(binding.MODEL_SECTIONS):
        values["models"] = {name: binding.file_defaults(context, section) for name, section in sections.items()}
    return plain(values)


def launcher_view(state: Path):
    """What `dspark status` and `dspark logs` show of the cluster whose folder was copied to `state`."""

    def printed(*words):
        return CliRunner().invoke(app, words, env={"XDG_STATE_HOME": str(state)}, catch_exceptions=False).stdout

    with (state / "dspark" / "tiny" / "launcher.lock").open("a+b") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # as its launcher does while it lives
        (state / "dspark" / "tiny" / "run.json").touch()  # it also renews its record, or it would count as paused
        return {"status": json.loads(printed("status", "--json")), "logs": printed("logs", "pool").splitlines()}


def weighted_sum(tensor):
    """Changes with every value, and with their order."""
    return sum(place * value for place, value in enumerate(tensor.flatten().tolist(), 1))


def interface(name):
    """Return what a caller can name of an exported class or function: `(parameter`, `attribute`, `method(parameter`."""

    def parameters(function, prefix):
        if not inspect.isfunction(function):
            return set()
        names = inspect.signature(function, annotation_format=Format.STRING).parameters
        return {f"{prefix}({name}" for name in names if name != "self"}

    exported = pkgutil.resolve_name(name)
    if not inspect.isclass(exported):
        return parameters(exported, "")
    found = set(getattr(exported, "__members__", ()))
    for base in exported.__mro__:
        if base.__module__.startswith("dspark"):
            if vars(base).get("__init__") is exported.__init__:
                found |= parameters(exported.__init__, "")
            for attribute in (*vars(base), *inspect.get_annotations(base)):
                if not attribute.startswith("_"):
                    found |= {attribute, *parameters(getattr(base, attribute, None), attribute)}
    return {name for name in found if not name.endswith(("(args", "(kwargs"))}


def keys_of(model):
    """Return the keys of a JSON option, such as `--speculative-config`."""
    return sorted(field.alias or name for name, field in model.model_fields.items())
