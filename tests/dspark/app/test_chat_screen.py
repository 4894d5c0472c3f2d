"""What a terminal shows of an answer in Markdown, while it comes and afterwards."""

import io
import random
import re
from types import SimpleNamespace

import pytest
from rich.cells import cell_len
from rich.console import Console

from dspark.app.chat import screen
from dspark.app.chat.client import ChatClient
from dspark.app.chat.conversation import ChatOptions, TerminalChat
from dspark.app.chat.markdown import MarkdownLayout
from tests.support.markdown_texts import BARE_CODE, DEEP, HOSTILE, TOUR, letters, random_text


class Terminal(io.StringIO):
    """Obeys colours and the erasing of the row above. Anything else that is no text fails the test."""

    def __init__(self, width=60, height=24, **environment):
        super().__init__()
        self.width, self.height = width, height
        self.rows, self.top, self.style = [[]], 0, []
        self.console = Console(file=self, width=width, height=height, _environ={"TERM": "xterm", **environment})

    def isatty(self):
        return True

    def write(self, text):
        for up, style, letter in re.findall(r"(\r\x1b\[1A\x1b\[2K)|\x1b\[([\d;]+)m|(.)", text, re.DOTALL):
            if up:
                self.rows[-2:] = [[]]
                assert len(self.rows) > self.top, "that row has scrolled away"
            elif style:
                self.style = [] if style == "0" else style.split(";")
            elif letter == "\n":
                self.rows.append([])
            else:
                assert letter.isprintable()
                if len(self.rows[-1]) * 2 >= self.width and cell_len(self._text(-1) + letter) > self.width:
                    self.rows.append([])
                self.rows[-1].append((letter, self.style))
            self.top = max(self.top, len(self.rows) - self.height)
        return len(text)

    @property
    def lines(self):
        return [self._text(row).rstrip() for row in range(len(self.rows))]

    def _text(self, row):
        return "".join(letter for letter, _ in self.rows[row])

    def having(self, code):
        return "".join(letter for row in self.rows for letter, style in row if code in style)


GREEN, BOLD, DIM = "32", "1", "2"


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    """A drawing costs nothing, so each piece is drawn."""
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now, process_time=lambda: clock.now)
    monkeypatch.setattr(screen, "time", clock)
    return clock


def answered(terminal, deltas, monkeypatch):
    """A delta that is a string is text, and a draft if it is in capitals."""

    def event(delta):
        if isinstance(delta, dict):
            return {"choices": [{"delta": delta}]}
        return {"choices": [{"delta": {"content": delta}, "dspark": {"from_draft": [delta.isupper()]}}]}

    monkeypatch.setattr(ChatClient, "stream", lambda self, fields: (event(delta) for delta in deltas))
    conversation = TerminalChat(ChatOptions("", None, None, None, None), terminal.console, terminal.console)
    conversation.ask("why?")
    return conversation


@pytest.fixture
def shown(monkeypatch):
    def show(deltas, *size, **environment):
        answered(terminal := Terminal(*size, **environment), deltas, monkeypatch)
        assert terminal.lines[-1] == ""
        del terminal.rows[max(n for n, line in enumerate(terminal.lines) if line.startswith("0 tokens")) :]
        return terminal

    return show


def test_every_kind_of_block(shown):
    terminal = shown(TOUR, 50)
    assert terminal.lines == [
        "Two sorts",
        "",
        "Use merge sort or sorted(x), not this: see the",
        "manual (https://example.org/a_b Sorting).",
        "",
        "┌───────┬─────────┬────────┐",
        "│ Name  │    Time │ Stable │",
        "├───────┼─────────┼────────┤",
        "│ merge │ n log n │  yes   │",
        "│ quick │      n² │   no   │",
        "└───────┴─────────┴────────┘",
        "",
        "1. Split the list.",
        "2. Merge:",
        "   • take the smaller head",
        "",
        "   python " + "─" * 33,
        "   if a < b:",
        "       return a",
        "   " + "─" * 40,
        "",
        "│ Measure first.",
        "",
        "─" * 40,
    ]
    assert terminal.having(BOLD).startswith("Two sortsmerge sortsorted(x)")


@pytest.mark.expensive_except("0", "1", "2")
@pytest.mark.parametrize("seed", range(40))
def test_a_stream_ends_as_the_whole_text_would_with_every_letter_in_its_colour(shown, monkeypatch, seed):
    text = random_text(seed)
    streamed = shown(text, 36, 6)
    monkeypatch.setattr(screen, "time", SimpleNamespace(monotonic=lambda: -1))  # only the last drawing is made
    assert streamed.rows == shown(text, 36, 6).rows
    assert sorted(letters("".join(streamed.lines))) == sorted(letters(text))
    assert sorted(letters(streamed.having(GREEN))) == sorted(filter(str.isupper, letters(text)))


@pytest.mark.parametrize(
    "form", ["x{}", "**x {}**", "`x` `{}`", "```x\nx\n{}\n```", "|x|x|\n|-|-|\n|x|{}|", "- x\n  > {}", "[x]({})"]
)
def test_of_equal_words_only_the_draft_is_green(form):
    before, after = form.split("{}")
    drafted = bytes(len(before)) + b"\1" + bytes(len(after))
    lines = MarkdownLayout(form.format("x"), drafted, Terminal().console, 40).lines
    colours = ["green" in str(part.style) for line in lines for part in line for letter in part.text if letter == "x"]
    assert colours == [False] * before.count("x") + [True]


def test_a_table_that_widens_beyond_the_screens_height_is_printed_once_and_whole(shown):
    rows = ["h|i\n-|-\n", *(f"{'x' * number}|y\n" for number in range(1, 12))]
    assert shown(rows, 40, 6).lines == shown(["".join(rows)], 40, 50).lines


def test_text_is_rendered_before_its_line_ends(monkeypatch):
    terminal, seen = Terminal(), []

    def deltas():
        for piece in ("# Ti", "tle\n```\nif", " x"):
            yield piece
            seen.append([line for line in terminal.lines if line.strip("─")])

    answered(terminal, deltas(), monkeypatch)
    assert seen == [["Ti"], ["Title", "if"], ["Title", "if x"]]


def test_words_are_not_cut_in_thought_or_text_and_code_stays_whole(monkeypatch):
    prose, code = "The sky is blue because of Rayleigh scattering.", "x = a + b + c + d + e + f + g"
    deltas = [*({"reasoning": letter} for letter in prose), *f"{prose}\n```\n{code}\n```"]
    conversation = answered(terminal := Terminal(24), deltas, monkeypatch)
    wrapped = ["The sky is blue because", "of Rayleigh scattering."]
    assert terminal.lines[:8] == [*wrapped, "", *wrapped, "─" * 23, code[:24].rstrip(), code[24:]]
    assert terminal.having(DIM).startswith("".join(wrapped) + "─")
    assert conversation.history.turns[0].answer == f"{prose}\n```\n{code}\n```"


@pytest.mark.parametrize("environment", [{}, {"TERM": "dumb"}])
@pytest.mark.parametrize("part", ["content", "reasoning"])
def test_the_model_cannot_command_the_terminal(shown, part, environment):
    text = "".join(shown([{part: HOSTILE + "\ud83d"}], 200, **environment).lines)
    assert "␛]0;ran␇ ␛[2J \ufffd2J" in text
    assert all(f"/fetched/{number}" in text for number in range(1, 10))
    assert "surplus" in text


@pytest.mark.parametrize(
    ("text", "kept"),
    [
        *(pytest.param(text, "bottom", id=name) for name, text in DEEP.items()),
        ("42.", "42."),
        ("3. a\n3. b", "3.a3.b"),
        pytest.param("|h" * 30 + "\n" + "|-" * 30 + "\n" + "|x" * 29 + "|bottom", "bottom", id="columns"),
    ],
)
def test_no_text_is_dropped(shown, text, kept):
    assert kept in re.sub(r"[\s│]", "", "".join(shown([text]).lines))


def test_code_without_fences_keeps_its_indentation_and_its_operators(shown):
    assert shown(BARE_CODE).lines == BARE_CODE.split("\n")
    assert shown("- `a\n  b`\n  c\n    d").lines == ["• a b", "  c", "    d"]


def test_no_color_leaves_the_layout(shown):
    terminal = shown(["**", "AB", "** `c`"], NO_COLOR="1")
    assert (terminal.lines, {tuple(style) for _, style in terminal.rows[0]}) == (["AB c"], {(BOLD,), ()})


@pytest.mark.parametrize("form", ["word ", "- item\n", "A line.\n\n", "```\n|code\n", "a|b\n-|-\n|row\n"])
def test_the_work_grows_no_faster_than_the_answer(monkeypatch, clock, form):
    """Laying out a character takes one unit of time, and a piece comes every 100."""
    head, _, piece = form.rpartition("|")

    def layout(text, *rest):
        work.append(len(text))
        clock.now += len(text)
        return MarkdownLayout(text, *rest)

    def deltas():
        yield head
        for _ in range(150):
            clock.now += 100
            yield piece

    work = []
    monkeypatch.setattr(screen, "MarkdownLayout", layout)
    answered(Terminal(), deltas(), monkeypatch)
    assert sum(work) < 4 * 150 * len(piece)


@pytest.mark.parametrize("piece", ["- item\n", "A line.\n\n"])
def test_finished_blocks_are_not_laid_out_again(shown, monkeypatch, piece):
    lengths = []
    monkeypatch.setattr(
        screen, "MarkdownLayout", lambda text, *rest: lengths.append(len(text)) or MarkdownLayout(text, *rest)
    )
    shown([piece] * 30)
    assert max(lengths) <= 3 * len(piece)


FORMULAS = [
    r"So \(S = \{1, 2\}, a *b* \# \|c\|\) holds.",
    r"It is $3\,000 \& {x}_{1} + {y}_{2}$ or $ \#a *b* $.",
    r"Pay $5 for $\|x\|$, \(\$6\) or \boxed{3\,000}.",
    "So:\n\\[\n  a\n=\n- b \\\\[2pt]\n\n+ \\#c\n> d\n\\]\nholds.",
    "So $$\na \\\\\n+ \\#b\n$$ and $$\n- c\n$$",
    "\\begin{align*}\n1 &lt; 2 \\\\\n* \\_\n\\end{align*}",
]


@pytest.mark.parametrize("text", FORMULAS)
def test_latex_is_verbatim_after_every_character(text):
    terminal = Terminal()
    view = screen.RenderedScreen(terminal.console, is_reasoning=False)
    for length, character in enumerate(text, 1):
        view.add(character, is_drafted=False)
        assert "\n".join(terminal.lines).rstrip() == text[:length].rstrip()
    view.add("\n\n**end**", is_drafted=False)
    assert terminal.having(BOLD) == "end"


@pytest.mark.parametrize(
    ("text", "lines"),
    [
        ("$5 for *one*, **$8** for two, or \\$9", ["$5 for one, $8 for two, or $9"]),
        ("*$5*-*$10*", ["$5-$10"]),
        ("5$ or *6* $", ["5$ or 6 $"]),
        ("- Price: $$\n- *Good*: **$$$**", ["• Price: $$", "• Good: $$$"]),
        ("`$$` and `\\[`\n- *a*", ["$$ and \\[", "• a"]),
        ("**$a *b* c$**", ["$a *b* c$"]),
        ("1. So\n   $$\n   + a\n   $$\n2. *b*", ["1. So", "   $$", "   + a", "   $$", "2. b"]),
        ("> \\[\n> - a\n> \\]", ["│ \\[", "│ - a", "│ \\]"]),
    ],
)
def test_prices_stay_text_and_markdown_works_around_formulas(shown, text, lines):
    assert shown(text).lines == lines


def test_a_formulas_bars_do_not_split_a_tables_cell(shown):
    rows = [["Price ($)", "Tax ($)"], ["$|x|$", r"\(\|y\|\)"], ["$$", "$$$"], ["$5", "$P(A | B)$"]]
    text = "\n".join(f"| {left} | {right} |" for left, right in [rows[0], "--", *rows[1:]])
    assert [[cell.strip() for cell in line.split("│")[1:-1]] for line in shown([text]).lines if "│" in line] == rows


@pytest.mark.expensive_except("0", "1")
@pytest.mark.parametrize("seed", range(20))
def test_stray_delimiters_of_formulas_stream_as_the_whole_text_would(shown, seed):
    draw = random.Random(seed)
    delimiters = ["$", "$$", r"\(", r"\)", r"\[", r"\]", r"\,", "\n$$\n", "\n\\[\n", "\n\\]\n"]
    text = re.sub(r"[<字_]|&#38;", lambda _: draw.choice(delimiters), random_text(seed))
    streamed = shown(text, 36, 6).lines
    assert streamed == shown([text], 36, 6).lines
    assert sorted(letters("".join(streamed))) == sorted(letters(text))
