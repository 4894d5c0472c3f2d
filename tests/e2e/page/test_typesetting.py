"""Rendered formulas and highlighted code: the filter of their markup in Node, and the rest in Chromium."""

import pytest

from tests.e2e.page.browsing import answer_with, reload, say
from tests.e2e.page.node import run_script

READ_MARKUP = """
import { readMarkup } from "./markup.mjs";
const read = async (markup) => readMarkup(markup, 1000);
console.log(JSON.stringify(await Promise.all(cases.map((markup) => read(markup).catch((error) => error.message)))));
"""
CODE = 'if a < b:\n    return "</span><img src=/fetched/1>&amp;"'


def test_markup_keeps_only_harmless_tags_and_attributes():
    cases = ['<span onclick="x()" class="a">&lt;&amp;lt;</span>', '<img src="x"/>', "<span>" * 200, "<path/>" * 1001]
    kept, *refused = run_script(READ_MARKUP, cases)
    assert kept == [{"tag": "span", "attributes": {"class": "a"}, "children": ["<&lt;"]}]
    assert refused == ["<img> is not allowed.", "It is too large.", "It is too large."]


@pytest.mark.slow
def test_formulas_are_rendered_and_a_wrong_one_stays_as_written(page):
    answer_with(page, r"For $5 or $6: \[\frac{\sqrt{x}}{y}\] and \(15% + 1\), but \(\nosuch\,1\)")
    say(page, "hello", 1)
    page.wait_for_selector(".display .katex svg path")
    numerator, denominator = (page.locator(f".mathnormal:text-is('{letter}')").bounding_box() for letter in "xy")
    assert numerator["y"] < denominator["y"]
    assert page.text_content(".katex >> nth=1") == "15%+1"
    assert page.text_content(".formula[title]") == r"\(\nosuch\,1\)"
    assert page.text_content(".answer").startswith("For $5 or $6:")


@pytest.mark.slow
def test_the_switch_highlights_earlier_code_and_is_remembered(page):
    answer_with(page, f"```python\n{CODE}\n```\n\n```nosuch\nif\n```\n\nThe\nvery\nend")
    say(page, "hello", 1)
    with_drafts = page.inner_html(".answer")
    page.select_option("#colours", "syntax")
    assert page.inner_text(".hljs-keyword") == "if"
    assert page.locator("pre").all_text_contents() == [CODE, "if"]
    reload(page)
    page.wait_for_selector(".hljs-keyword")
    page.select_option("#colours", "drafts")
    assert page.inner_html(".answer") == with_drafts


@pytest.mark.slow
def test_a_formula_loads_nothing_and_cannot_grow_without_bounds(page):
    untrusted = [r"\href{/fetched/1}{x}", r"\includegraphics{/fetched/2}", r"\htmlStyle{background:url(/fetched/3)}{x}"]
    unbounded = [r"\def\a{\a\a}\a", r"\begin{alignedat}{999999999}x\end{alignedat}", "x^{" * 200 + "}" * 200]
    answer_with(page, "\n\n".join(rf"\[{latex}\]" for latex in [*untrusted, r"\rule{9999em}{9999em}", *unbounded]))
    say(page, "hello", 1)
    page.wait_for_selector(".formula:not([title], :has(.katex))", state="detached")
    assert page.locator(".formula[title]").count() == len(unbounded)
    assert page.locator(".answer :is(a, img, [style*=url])").count() == 0
    assert page.locator(".answer").bounding_box()["height"] < 2000


@pytest.mark.slow
def test_a_library_that_hangs_costs_only_its_own_block(page):
    endless = "export default { getLanguage() { for (;;); } };"
    page.context.route(
        "**/highlight.min.mjs", lambda route: route.fulfill(body=endless, content_type="text/javascript")
    )
    answer_with(page, f"$x$\n```python\n{CODE}\n```")
    page.select_option("#colours", "syntax")
    say(page, "hello", 1)
    assert page.text_content("pre[title*='too long']") == CODE
    page.wait_for_selector(".katex")


@pytest.mark.slow
def test_a_growing_code_block_keeps_its_colours(page):
    page.select_option("#colours", "syntax")
    answer = page.evaluate_handle("import('./ui/answer.mjs').then(({ AnswerView }) => new AnswerView())")
    answer.evaluate("answer => document.querySelector('#messages').append(answer.node)")
    grow = """(answer, text) => {
        (window.pieces ??= []).push(["text", text, false]);
        answer.draw(pieces);
        return answer.node.innerHTML;
    }"""
    answer.evaluate(grow, "```python\nif a")
    page.wait_for_selector(".hljs-keyword")
    assert "if</span> a: 1" in answer.evaluate(grow, ": 1\n``")
    answer.evaluate(grow, "`\n")
    page.wait_for_selector(".hljs-number")
    assert page.text_content("pre") == "if a: 1"
