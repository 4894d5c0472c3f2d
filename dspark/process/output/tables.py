"""Tables of reports, as plain text, markdown and HTML. In each, the first row is the header."""

import html
from collections.abc import Callable, Sequence

Rows = Sequence[Sequence[object]]
_STYLE = (
    "body{font:15px/1.5 system-ui,sans-serif;max-width:72rem;margin:2rem auto;padding:0 1rem;color:#222}"
    "table{border-collapse:collapse;margin:1rem 0}td,th{border:1px solid #ccc;padding:.25rem .6rem;text-align:left;"
    "vertical-align:top}th{background:#f3f3f3}img{max-width:100%}"
)


def as_columns(rows: Rows, align: Callable[[str, int], str] = str.rjust) -> str:
    """Format a table for a terminal. The first column is left-aligned, and `align` applies to the others."""
    cells = [[str(cell) for cell in row] for row in rows]
    first_width, *other_widths = (max(map(len, column)) for column in zip(*cells, strict=True))
    return "\n".join(
        "  ".join([row[0].ljust(first_width), *map(align, row[1:], other_widths, strict=True)]).rstrip()
        for row in cells
    )


def as_markdown(rows: Rows) -> str:
    head, *body = ([str(cell).replace("|", "\\|").replace("\n", " ") for cell in row] for row in rows)
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, ["---"] * len(head), *body))


def as_html(rows: Rows) -> str:
    def line(cells: Sequence[object], tag: str) -> str:
        return "<tr>" + "".join(f"<{tag}>{html.escape(str(cell))}</{tag}>" for cell in cells) + "</tr>"

    return f"<table>{line(rows[0], 'th')}{''.join(line(row, 'td') for row in rows[1:])}</table>"


def html_page(title: str, opening: str, sections: Sequence[tuple[str, str]]) -> str:
    """Return a self-contained page. `opening` is HTML, and each section is a (plain heading, HTML body) pair."""
    title = html.escape(title)
    body = "".join(f"<h2>{html.escape(heading)}</h2>{part}" for heading, part in sections)
    return (
        f'<!doctype html><html lang="en"><meta charset="utf-8"><title>{title}</title><style>{_STYLE}</style>'
        f"<h1>{title}</h1>{opening}{body}</html>\n"
    )
