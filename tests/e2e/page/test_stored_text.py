"""The texts that the page hands out, in Node: the blocks of a download."""

from markdown_it import MarkdownIt

from tests.e2e.page.node import run_script


def call_on_each(module, function, texts):
    script = (
        f'import {{ {function} }} from "./{module}"; console.log(JSON.stringify(cases.map((one) => {function}(one))));'
    )
    return run_script(script, texts)


def test_no_open_block_swallows_the_next_turn_and_other_texts_stay_as_they_are():
    fences = ["```python\nx =", "```", "~~~~\n~~~\n", "````md\n```\n```", "a\r\n  ```\r\nb", "```\n```js", "- a\n```"]
    html = ["<!-- to do", "<PRE class=a>\nx", "<script", "<?php\necho", "<![CDATA[", "<!DOCTYPE html", "<style>\n```"]
    closed = ["", "```\nx\n```", "- a\n  ```\n  x", "> ```\n> x", "``` a ``` b", "    ```", "<div>", "<!-- a -->"]
    texts = [*fences, *html, *closed]
    results = call_on_each("open_blocks.mjs", "closeOpenBlock", texts)
    assert results[-len(closed) :] == closed
    for text, result in zip(texts, results, strict=True):
        assert result.startswith(text)
        assert MarkdownIt().render(f"{result}\n\n## User").endswith("<h2>User</h2>\n"), result
