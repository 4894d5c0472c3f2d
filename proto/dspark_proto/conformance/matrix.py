"""Renders a conformance report as one HTML page, with a row per case and a column per tested peer and transport.

Failures come first, with a hex diff of the frames. Then come skipped cases, passes with a remark, and plain passes.
*Residue* is what the tested peer leaked in a case. All text from the tested peer is escaped.
"""

from html import escape
from itertools import zip_longest

from .record import Case
from .report import run_label
from .runner import Report
from .verdicts import Behaviour, CaseResult

_BYTES_PER_LINE = 16
BAD, SKIPPED, NOTED, GOOD = range(4)  # the ranks of a result, which sort the page and index `_CSS_CLASSES`
_CSS_CLASSES = ("bad", "skipped", "noted", "good")
_STYLE = """
body { font: 15px/1.5 system-ui, sans-serif; margin: 2rem auto; max-width: 75rem; padding: 0 1rem; color: #1b1f24; }
table { border-collapse: collapse; width: 100%; } th, td { text-align: left; padding: .3rem .6rem;
border-bottom: 1px solid #d8dee4; vertical-align: top; } th { position: sticky; top: 0; background: #fff; }
.good { color: #116329; } .noted { color: #7d4e00; } .skipped { color: #57606a; }
.bad { color: #a40e26; font-weight: 600; }
td:first-child { white-space: nowrap; }
pre { background: #f6f8fa; padding: .6rem; overflow-x: auto; } mark { background: #ffd7d5; }
summary { cursor: pointer; } .small { color: #57606a; font-size: 13px; }
"""


def as_html(report: Report) -> str:
    """Return the report as a complete HTML page."""
    columns = list(dict.fromkeys(run_label(result) for result in report.results))
    cells = {(result.case.id, run_label(result)): result for result in report.results}
    cases = _cases_worst_first(report)
    header_cells = "".join(f"<th>{escape(name)}</th>" for name in columns)
    rows = "\n".join(_render_row(case, [cells.get((case.id, name)) for name in columns]) for case in cases)
    unavailable_items = "".join(f"<li>{escape(name)}: {escape(why)}</li>" for name, why in report.unavailable.items())
    unavailable = f"<p>Transports that were not available:</p><ul>{unavailable_items}</ul>" if unavailable_items else ""
    return f"""<!doctype html>
<html lang="en"><head><meta charset="utf-8"><title>Wire conformance: {escape(report.testee)}</title>
<meta name="viewport" content="width=device-width"><style>{_STYLE}</style></head><body>
<h1>Wire conformance: {escape(report.testee)}</h1>
<p>{len(cases)} cases, {len(report.results)} runs: {len(report.must_failed)} MUST failed,
{len(report.should_failed)} SHOULD failed, {len(report.residue)} left residue, {_count(report, SKIPPED)} not supported
by the testee or skipped, {_count(report, NOTED)} passed with a remark.</p>{unavailable}
<table><thead><tr><th>case</th><th>rule</th>{header_cells}</tr></thead><tbody>
{rows}
</tbody></table></body></html>
"""


def _rank(result: CaseResult) -> int:
    """Classify a result as BAD (failed or leaked), SKIPPED, NOTED (passed with a remark) or GOOD."""
    if not result.good:
        return BAD
    if result.left_out:
        return SKIPPED
    return GOOD if result.behaviour is Behaviour.PASS else NOTED


def _cases_worst_first(report: Report) -> list[Case]:
    """Return the cases, sorted by their worst result."""
    cases = {result.case.id: result.case for result in report.results}
    worst_ranks: dict[str, int] = {}
    for result in report.results:
        worst_ranks[result.case.id] = min(worst_ranks.get(result.case.id, GOOD), _rank(result))
    return sorted(cases.values(), key=lambda case: worst_ranks[case.id])


def _count(report: Report, rank: int) -> int:
    return sum(_rank(result) == rank for result in report.results)


def _render_row(case: Case, results: list[CaseResult | None]) -> str:
    name = f'{escape(case.id)}<br><span class="small">{escape(case.role.value)}, {case.level.value}</span>'
    rule = (
        f'{escape(case.title)}<br><span class="small">{escape(case.anchor)}: {escape(case.requirement)}<br>'
        f"hunts: {escape(case.bug)}</span>"
    )
    return f"<tr><td>{name}</td><td>{rule}</td>{''.join(map(_render_cell, results))}</tr>"


def _render_cell(result: CaseResult | None) -> str:
    if result is None:
        return "<td></td>"
    css_class = _CSS_CLASSES[_rank(result)]
    text = (
        f"{result.behaviour.value}<br><span class='small'>{result.closure.value}, residue {result.residue.value}, "
        f"{result.duration_ms} ms</span>"
    )
    if not result.note:
        return f'<td class="{css_class}">{text}</td>'
    details = f"<details><summary>why</summary>{escape(result.note)}{_render_hex_diff(result)}</details>"
    return f'<td class="{css_class}">{text}{details}</td>'


def _render_hex_diff(result: CaseResult) -> str:
    if not result.expected_frame and not result.actual_frame:
        return ""
    parts = []
    if result.expected_frame:
        parts.append(f"expected<pre>{hex_lines(result.expected_frame, result.actual_frame)}</pre>")
    if result.actual_frame:
        parts.append(f"actual<pre>{hex_lines(result.actual_frame, result.expected_frame)}</pre>")
    return "<br>" + "".join(parts)


def hex_lines(frame: bytes, other: bytes) -> str:
    """Return a hex dump that marks the bytes that differ from ``other``, unless ``other`` is empty."""
    lines = []
    for start in range(0, len(frame), _BYTES_PER_LINE):
        line_bytes = frame[start : start + _BYTES_PER_LINE]
        other_line_bytes = other[start : start + _BYTES_PER_LINE]
        cells = [
            f"<mark>{byte:02x}</mark>" if other and byte != other_byte else f"{byte:02x}"
            for byte, other_byte in zip_longest(line_bytes, other_line_bytes[: len(line_bytes)])
        ]
        lines.append(f"{start:04x}  {' '.join(cells)}")
    return "\n".join(lines)
