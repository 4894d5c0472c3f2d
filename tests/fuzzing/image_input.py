"""Fuzzes image files, and the image parts of all three APIs; docs/internals/fuzzing.md says how to run it."""

import json
import sys
import tempfile

from dspark.models.engines.llama_cpp.llama_install import mtmd_obstacle
from tests.fuzzing import campaign

WITHOUT_LIBMTMD = ("decoder", "chat", "decoder", "responses", "decoder", "messages")
TARGETS = (*WITHOUT_LIBMTMD, "encoder")
PROGRAM = ("-m", "tests.fuzzing.image_cases")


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
