"""Each stage of `dspark run`'s start imports nothing slow that only a later stage, or a rare request, needs."""

import subprocess
import sys

import pytest

BEFORE_SPAWNING = ["dspark.cli", "dspark.app.instances.head_start"]
CLIENT = ["dspark.app.cli", "dspark.app.commands.chatting", "dspark.app.chat.session", "dspark.hub.model_names"]
BEFORE_THE_WORKER = ["dspark.app.cli", "dspark.app.commands.serving"]
SERVER = ["dspark.app.commands.serving", "dspark.startup.steps", "dspark_spark.build", "dspark_spark.http"]


@pytest.mark.parametrize(
    ("modules", "unwanted"),
    [
        (BEFORE_SPAWNING, ["logging", "msgspec", "dspark_proto.prefix", "msgpack", "psutil", "typer"]),
        (CLIENT, ["dspark_proto.messages", "gguf", "jinja2", "numpy", "tokenizers"]),
        (BEFORE_THE_WORKER, ["dspark.startup.speculative", "dspark_spark", "gguf", "jinja2", "tokenizers"]),
        (
            SERVER,
            ["dspark_spark.ranks", "huggingface_hub", "jsonschema_rs", "llguidance", "PIL", "rich", "torch", "zmq"],
        ),
    ],
    ids=["before the server is spawned", "client", "before the worker is spawned", "server"],
)
def test_a_stage_leaves_out_what_it_does_not_need(modules, unwanted):
    program = f"import sys, {', '.join(modules)}; print(*sys.modules)"
    imported = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert set(modules) <= set(imported)
    assert not set(unwanted).intersection(imported)
