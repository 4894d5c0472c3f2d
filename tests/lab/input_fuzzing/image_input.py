"""Fuzzes image files, and the image parts of all three APIs.

It damages small files of every supported format, and gives them to the decoder, to libmtmd with tiny vision towers, and
to the three chat APIs on the real HTTP server. `tests/lab/input_fuzzing/image_cases.py` says what must hold for each.

A bad image must cost only its own request. Findings are judged and saved as in `rank_frames`.
"""

import json
import sys
import tempfile

from dspark.models.engines.llama_cpp.llama_install import mtmd_obstacle
from tests.lab.input_fuzzing import campaign

WITHOUT_LIBMTMD = ("decoder", "chat", "decoder", "responses", "decoder", "messages")
TARGETS = (*WITHOUT_LIBMTMD, "encoder")
PROGRAM = ("-m", "tests.lab.input_fuzzing.image_cases")


def outcomes(folder, seed, numbers, targets=TARGETS, program=PROGRAM):
    def command_from(first):
        return [*program, json.dumps([str(folder), targets, seed, first, numbers.stop])]

    return campaign.run_in_children(command_from, numbers)


def main():
    asked = campaign.make_parser(__doc__, default_cases=10_000).parse_args()
    if obstacle := mtmd_obstacle():
        return obstacle
    numbers = range(asked.first, asked.first + asked.cases)
    with tempfile.TemporaryDirectory() as folder:
        return campaign.report(outcomes(folder, asked.seed, numbers), TARGETS, asked.seed, asked.out)


if __name__ == "__main__":
    sys.exit(main())
