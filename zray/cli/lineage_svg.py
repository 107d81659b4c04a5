"""Draws a lineage graph as SVG, with the object at the bottom.

Each step is a box, in a row for its distance from the object, with its details in a tooltip.
"""

from collections.abc import Iterator
from html import escape

from zray.protocol import knobs
from zray.protocol.sizes import truncated

from .lineage_graph import AFTER, BY, TAKES, LineageGraph, Step
from .lineage_text import details, missing_notes, omissions, title

_WIDTH, _HEIGHT, _GAP_X, _GAP_Y, _MARGIN = 210, 40, 20, 50, 20
_CHARACTERS_MAX = knobs.counts(30)
"""The length of a line in a box. A longer one ends with an ellipsis."""
_LINES = {TAKES: "", AFTER: ' stroke-dasharray="1 4"', BY: ' stroke-dasharray="7 4"'}
_FILLS = {"task": "#dceaf7", "call": "#e3f3df", "actor": "#fbecd2", "put": "#eeeeee"}
_FONT = 'font-family="sans-serif" font-size="12"'


def svg(lineage: LineageGraph) -> str:
    rows = _rows(lineage)
    positions = {
        step.id: (
            _MARGIN + column * (_WIDTH + _GAP_X),
            _MARGIN + 30 + row * (_HEIGHT + _GAP_Y),
        )
        for row, steps in enumerate(rows)
        for column, step in enumerate(steps)
    }
    footnotes = missing_notes(lineage)
    width = max(600, 2 * _MARGIN + max(map(len, rows)) * (_WIDTH + _GAP_X))
    height = 2 * _MARGIN + 30 + len(rows) * (_HEIGHT + _GAP_Y) + 16 * len(footnotes)
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}">',
        '<rect width="100%" height="100%" fill="white"/>',
        *_legend(),
        *(line for step in lineage.steps.values() for line in _link_paths(step, positions)),
        *(line for step in lineage.steps.values() for line in _box(step, *positions[step.id])),
    ]
    for position, text in enumerate(footnotes, 1):
        y = height - _MARGIN - 16 * (len(footnotes) - position)
        lines.append(f'<text x="{_MARGIN}" y="{y}" {_FONT}>{escape(text)}</text>')
    return "\n".join([*lines, "</svg>", ""])


def _rows(lineage: LineageGraph) -> list[list[Step]]:
    """Return the steps grouped by their distance from the object, the farthest first."""
    distance = dict.fromkeys(lineage.steps, 0)
    for _round in lineage.steps:  # Use longest paths, so that a step is above all its consumers.
        moved = False
        for step in lineage.steps.values():
            for _label, other in step.links:
                if distance[other] <= distance[step.id] < len(lineage.steps):
                    distance[other] = distance[step.id] + 1
                    moved = True
        if not moved:
            break
    rows: dict[int, list[Step]] = {}
    for step_id, step in lineage.steps.items():
        rows.setdefault(distance[step_id], []).append(step)
    return [rows[each] for each in sorted(rows, reverse=True)]


def _legend() -> Iterator[str]:
    for position, (label, dashes) in enumerate(_LINES.items()):
        x = _MARGIN + 150 * position
        yield f'<path d="M{x} 16h36" stroke="#555" fill="none"{dashes}/>'
        yield f'<text x="{x + 44}" y="20" {_FONT}>{escape(label)}</text>'


def _link_paths(step: Step, positions: dict[bytes, tuple[int, int]]) -> Iterator[str]:
    to_x, to_y = positions[step.id]
    for label, other in step.links:
        x, y = positions[other]
        begin, end = (x + _WIDTH // 2, y + _HEIGHT), (to_x + _WIDTH // 2, to_y)
        bend = f"C{begin[0]} {begin[1] + 25} {end[0]} {end[1] - 25} {end[0]} {end[1]}"
        yield f'<path d="M{begin[0]} {begin[1]}{bend}" stroke="#555" fill="none"{_LINES[label]}/>'


def _box(step: Step, x: int, y: int) -> Iterator[str]:
    tooltip = f"{step.id.hex()} {title(step)}{details(step)}"
    yield f"<g><title>{escape('; '.join([tooltip, *omissions(step)]))}</title>"
    fill = _FILLS.get(step.kind, "white")
    size = f'width="{_WIDTH}" height="{_HEIGHT}" rx="5"'
    yield f'<rect x="{x}" y="{y}" {size} fill="{fill}" stroke="#555"/>'
    step_id = step.id.hex()
    # This is the form that `zray-node why` accepts.
    short = f"{step_id[:12]}:{step_id[16:].lstrip('0') or '0'}"
    for line, text in enumerate((title(step), short), 1):
        shown = truncated(text, _CHARACTERS_MAX, lambda: knobs.reached("_CHARACTERS_MAX"))
        yield f'<text x="{x + 8}" y="{y + 15 * line + 1}" {_FONT}>{escape(shown)}</text>'
    yield "</g>"
