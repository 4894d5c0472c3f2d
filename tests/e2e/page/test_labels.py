"""The accessible names of the page's controls, in Chromium."""

import pytest

from tests.e2e.page.browsing import answer_with, attach, rewrite, save_first_turn
from tests.e2e.page.streams import Streams

pytestmark = pytest.mark.slow

# The style sheet draws most labels. A symbol such as × is no label.
VISIBLE_LABELS_AND_NAMES = r"""(controls) => controls.map((control) => {
    const drawn = getComputedStyle(control, "::before").content.match(/^"(.*)"$/)?.[1];
    const written = control.labels?.[0]?.firstChild.textContent ?? control.textContent;
    return [(drawn ?? written).trim(), control.ariaLabel];
}).filter(([label]) => /\p{L}/u.test(label))"""


def test_a_controls_name_has_its_visible_label(page):
    """A user of voice control says the visible label (WCAG 2.5.3)."""
    answer_with(page, "```\ncode\n```")
    save_first_turn(page)
    attach(page, "notes.txt", b"text")
    streams = Streams(page)
    page.click(".regenerate")
    stream = streams.next()
    stream.write("half")
    page.wait_for_selector(".answer :text-is('half')")
    stream.cut()
    page.wait_for_selector(".keep")
    controls = page.locator(":is(button, a, input)[aria-label]")
    pairs = controls.evaluate_all(VISIBLE_LABELS_AND_NAMES)
    page.click(".dismiss")
    page.wait_for_selector(".regenerate")
    pairs += controls.evaluate_all(VISIBLE_LABELS_AND_NAMES)
    rewrite(page, 0, "rewritten")
    page.press("#rewrite", "Escape")
    page.click(".regenerate")
    streams.next().finish("whole")
    page.wait_for_selector(".undo")
    pairs += controls.evaluate_all(VISIBLE_LABELS_AND_NAMES)
    page.click(".undo")
    page.click("#list")
    page.wait_for_selector(".delete")
    pairs += controls.evaluate_all(VISIBLE_LABELS_AND_NAMES)

    expected = {"Regenerate", "Keep this instead", "Dismiss", "Send", "Resume edit", "Undo", "Redo", "Delete"}
    assert expected <= {label for label, _ in pairs}
    assert {label for label, name in pairs if label.lower() not in name.lower()} == set()
