"""Runs those modules of the page that need no document in Node."""

import json
import shutil
import subprocess

import pytest

from dspark_spark.page_files import FOLDER


def run_script(script, cases):
    """Return the JSON that `script` prints. It finds `cases` in a variable, and imports from the page's folder."""
    if not shutil.which("node"):
        pytest.skip("node is not installed")
    command = ["node", "--input-type=module"]
    source = f"const cases = {json.dumps(cases)};\n{script}"
    done = subprocess.run(command, input=source, cwd=FOLDER, capture_output=True, encoding="utf-8", timeout=120)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)
