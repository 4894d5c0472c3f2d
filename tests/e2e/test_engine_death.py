"""An engine that dies takes its process with it, for a supervisor to start another; what was asked gets an answer."""

import subprocess
import sys
import urllib.error
import urllib.request

import pytest

from tests.conftest import TinyPair

pytestmark = pytest.mark.system

PROGRAM = """
from dspark.app import cli
from dspark.app.serving import endpoints

def broken(spark, *others, serve=endpoints.serve_endpoint, **named):
    spark.engine.core.model.forward = lambda *batch, **rows: 1 / 0
    serve(spark, *others, **named)

endpoints.serve_endpoint = broken
cli.main()
"""


def test_a_process_whose_engine_has_died_exits_with_a_code(packed_pair: TinyPair) -> None:
    options = ["--target", str(packed_pair.target), "--port", "0", "--threads", "1", "--max-context", "64"]
    command = [sys.executable, "-c", PROGRAM, "serve", *options, "--speculative-config", packed_pair.speculative(0)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            url = next(line.split()[1] for line in process.stdout if line.startswith("ready: "))
            body = b'{"model": "target", "prompt": [3, 14], "max_tokens": 4}'
            asked = urllib.request.Request(f"{url}/v1/completions", body, {"Content-Type": "application/json"})
            with pytest.raises(urllib.error.HTTPError) as answer:
                urllib.request.urlopen(asked, timeout=60)
            assert answer.value.code == 500
            _, said = process.communicate(timeout=60)
        finally:
            process.kill()
    assert process.returncode == 1
    assert said.splitlines()[-1] == "dspark: the engine failed, start it again: ZeroDivisionError('division by zero')"
