"""The jobs that measure what a format costs in quality. They time nothing, and every run gives the same figures."""

import json
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass

from dspark.bench.peer_servers import START_TIMEOUT_S
from dspark.errors import UserError
from tests.benchmarks.jobs.testbed import OWN, Model, Testbed

_TRIAL_TEXT = "A trial scores only this sentence."


@dataclass(frozen=True, slots=True)
class QualityJob:
    """`dspark bench perplexity` with `options`, beside the same checkpoint in fp32."""

    name: str
    model: Model
    options: Sequence[str]

    def measure(self, testbed: Testbed) -> tuple[float, float]:
        """Return the perplexity, and the KL divergence in nats. Raises UserError."""
        testbed.share({})
        checkpoint = str(testbed.programs.model_folder / self.model.file_name)
        command = [str(testbed.programs.builds[OWN]), "bench", "perplexity", "--json", *self.options]
        command += ["--target", checkpoint, "--reference", checkpoint]
        if testbed.is_trial:
            text_file = testbed.scratch_folder / "text.txt"
            text_file.write_text(_TRIAL_TEXT, "utf-8")
            command += ["--text", str(text_file)]
        try:
            ended = subprocess.run(command, capture_output=True, text=True, timeout=START_TIMEOUT_S, check=False)
        except subprocess.TimeoutExpired as error:
            raise UserError(str(error)) from None
        if ended.returncode:
            raise UserError(f"`dspark bench perplexity` ended with {ended.returncode}:\n{ended.stderr}")
        figures = json.loads(ended.stdout)
        return figures["perplexity"], figures["divergence"]
