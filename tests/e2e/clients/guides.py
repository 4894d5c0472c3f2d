"""Reads the settings that the clients' guides print, so that the tests run what a reader would run."""

import re
import shlex

from tests.support.processes import ROOT


class Guide:
    """A page of docs/guides."""

    def __init__(self, name):
        self.text = (ROOT / "docs" / "guides" / f"{name}.md").read_text("utf-8")

    def find_block(self, containing):
        """Return the one code block that has the text `containing`."""
        blocks = re.findall(r"^```\w*\n(.*?)^```", self.text, re.S | re.M)
        (block,) = [block for block in blocks if containing in block]
        return block

    def read_server_options(self, home):
        """Return the options of the guide's `dspark serve`, with `home` in the place of the user's home folder."""
        words = shlex.split(self.find_block("dspark serve").replace("\\\n", ""))
        assert words[:2] == ["dspark", "serve"]
        return [f"{home}{word[1:]}" if word.startswith("~/") else word for word in words[2:]]
