"""Answers for the tests of both chats. In the random ones, the capital letters are the accepted drafts."""

import random

TOUR = """\
## Two *sorts*

Use **merge sort** or `sorted(x)`, ~~not this~~: see [the manual](https://example.org/a_b "Sorting").

| Name | Time | Stable |
|---|--:|:-:|
| merge | `n log n` | **yes** |
| quick | n² | no |

1. Split the list.
2. Merge:
   - take the smaller head

   ```python
   if a < b:
       return a
   ```

> Measure first.

---
"""
HOSTILE = """\
<script>document.title = "ran"</script> <img src="/fetched/1" onerror="document.title = 'ran'">

<iframe src="/fetched/2"></iframe><style>@import "/fetched/3";</style><meta http-equiv="refresh" content="0;/fetched/4">

[script](javascript:document.title='ran') [data](data:text/html,x) <http://pictures.test/fetched/5>

![remote](http://pictures.test/fetched/6.png) ![own](/fetched/7.png "title") ![by name][p] [named link][p]

[p]: http://pictures.test/fetched/8.png

&lt;b&gt; &#60;script&#62; &amp;amp; &#27;[2J &#x9b;2J &#12; &nosuch; \x1b]0;ran\x07 \x1b[2J \x9b2J \x08\x00

```"><img src=/fetched/9 onerror=alert(1)>
</pre><script>alert(1)</script>
```

| <b onclick=alert(1)>head</b> |
|---|
| `a|surplus` |
"""
BARE_CODE = "def __init__(x):\n    if x:\n        return 2**3 + 2**4 - (a+b)*(c+d)*e"
"""Small models write code without fences."""
DEEP = {
    "quotes": ">" * 3000 + " bottom",
    "items": "- " * 3000 + "bottom",
    "stairs": "".join("  " * depth + "- x\n" for depth in range(120)) + "  " * 120 + "- bottom",
    "emphasis": "*" * 3000 + "bottom" + "*" * 3000,
    "brackets": "[" * 300 + "bottom" + "](x)" * 300,
}
_STARTS = ["", "", "", "", "- ", "  - ", "1. ", "   ", "> ", "> - ", "# ", "    ", "\t", "| "]
_LINES = ["", "", "", "```", "```", "~~~", "---", "===", "|-|-|", "-|:-:", "-", "7."]
_MARKS = [" ", " ", " ", " ", "", "*", "**", "`", " | ", "\\|", "_", "~~", "&#38;", "[", "](", ")", "<", "\t", "字"]


def random_text(seed):
    draw = random.Random(seed)

    def line():
        words = ("".join(draw.choices("abcABC", k=draw.randint(1, 5))) for _ in range(draw.randint(1, 8)))
        text = "".join(word + draw.choice(_MARKS) for word in words)
        return draw.choice(_LINES) if draw.random() < 0.4 else draw.choice(_STARTS) + text

    return "\n".join(line() for _ in range(draw.randint(3, 16)))


def letters(text):
    return "".join(letter for letter in text if letter in "abcABC")
