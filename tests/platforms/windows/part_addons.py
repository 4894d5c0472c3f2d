"""`dspark install` and the Python API on Windows."""

import zipfile

from dspark import LLM, SamplingParams
from tests.support.processes import wait_until

DSPARK = ("-P", "-m", "dspark.cli")
SCRIPT = """
import sys
from dspark import LLM, SamplingParams
llm = LLM(sys.argv[1], drafter=sys.argv[2], threads=1, max_model_len=128)
(result,) = llm.generate("你好", SamplingParams(temperature=0), use_tqdm=False)
print("tokens:", result.outputs[0].token_ids, flush=True)
"""


def test_an_addon_is_installed_found_and_removed(wine):
    """Wine has no network, so pip gets an empty package of the right name."""
    with zipfile.ZipFile(wine.home / "matplotlib-9-py3-none-any.whl", "w") as wheel:
        wheel.writestr("matplotlib/__init__.py", "")
        wheel.writestr("matplotlib-9.dist-info/METADATA", "Metadata-Version: 2.1\nName: matplotlib\nVersion: 9\n")
        wheel.writestr("matplotlib-9.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        wheel.writestr("matplotlib-9.dist-info/RECORD", "")
    offline = {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": "."}
    assert "plots is installed in" in wine.run(*DSPARK, "install", "plots", **offline)
    assert "already installed" in wine.run(*DSPARK, "install", "plots", **offline)
    (name,) = [line.split()[0] for line in wine.run(*DSPARK, "ls").splitlines() if "plots" in line]
    wine.run(*DSPARK, "rm", "--yes", name)
    wine.run("-c", "import dspark, matplotlib", status=1)


def test_a_script_generates_linux_s_tokens_and_leaves_no_process(wine, pair):
    with LLM(pair.target, threads=1, num_speculative_tokens=0) as llm:
        (expected,) = llm.generate("你好", SamplingParams(temperature=0))
    (wine.home / "script.py").write_text(SCRIPT, "utf-8")
    with wine.started("script.py", pair.target, pair.drafter) as script:
        assert script.wait_for(r"tokens: (\[.*\])") == str(expected.outputs[0].token_ids)
        assert script.process.wait() == 0
        wait_until(lambda: not script.family())
