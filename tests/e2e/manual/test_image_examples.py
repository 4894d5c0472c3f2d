"""The Python examples of the guide to images, with a tiny model and a tiny encoder."""

import pytest

from tests.e2e.manual.examples import check_image_examples
from tests.support.processes import ROOT

pytestmark = pytest.mark.slow


def test_the_python_examples_print_answers(terminal):
    check_image_examples((ROOT / "docs" / "guides" / "images.md").read_text("utf-8"), terminal)
