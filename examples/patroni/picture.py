"""Draws the outcomes as an SVG, with a bar for each time in which a database was primary."""

WIDTH, LEFT, RIGHT = 720, 96, 20
TOP, PANEL_HEIGHT, ROW_HEIGHT, BAR_HEIGHT = 8, 92, 24, 16
# The picture has its own background, since a page's theme need not be the browser's.
STYLE = """
text { font: 13px system-ui, sans-serif; fill: #1f2328 }
.title { font-size: 14px; font-weight: 600 }
.card { fill: #fff; stroke: #d0d7de }
.cut { fill: #e6e9ed }
.kept { fill: #2a6fc9 }
.lost { fill: #e8710a }
.both { fill: none; stroke: #1f2328; stroke-dasharray: 4 3 }
@media (prefers-color-scheme: dark) {
  text { fill: #e6edf3 }
  .card { fill: #0d1117; stroke: #3d444d }
  .cut { fill: #272d36 }
  .kept { fill: #4c93f0 }
  .both { stroke: #e6edf3 }
}
"""
LEGEND = [
    (LEFT, "cut", "partition"),
    (LEFT + 110, "kept", "primary, rows kept"),
    (LEFT + 265, "lost", "primary, rows lost"),
    (LEFT + 420, "both", "two primaries"),
]


def rect(kind, x, y, width, height):
    return f'<rect class="{kind}" x="{x:.1f}" y="{y}" width="{width:.1f}" height="{height}"/>'


def text(x, y, words, attributes=""):
    return f'<text x="{x:.0f}" y="{y}"{attributes}>{words}</text>'


def draw(outcomes, first_second):
    """Returns the picture. The time axis ends with the shortest run."""
    last_second = min(outcome.ended for outcome in outcomes)

    def x(second):
        share = (second - first_second) / (last_second - first_second)
        return LEFT + min(max(share, 0), 1) * (WIDTH - LEFT - RIGHT)

    def bar(kind, span, y, height=BAR_HEIGHT):
        return rect(kind, x(span[0]), y, max(x(span[1]) - x(span[0]), 1), height)

    parts = []
    for at, outcome in enumerate(outcomes):
        top = TOP + at * PANEL_HEIGHT
        parts.append(text(16, top + 20, f"{outcome.mode}: {outcome.verdict()}", ' class="title"'))
        parts.append(bar("cut", (0, outcome.healed), top + 30, 2 * ROW_HEIGHT + 8))
        for row, name in enumerate(outcome.primary):
            y = top + 38 + row * ROW_HEIGHT
            parts.append(text(16, y + 13, f"database {name}"))
            parts += [bar("kept", span, y) for span in outcome.primary[name]]
            parts += [bar("lost", span, y) for span in outcome.lost[name]]
        parts += [bar("both", span, top + 34, 2 * ROW_HEIGHT) for span in outcome.two_primaries]

    y = TOP + len(outcomes) * PANEL_HEIGHT + 12
    for second in range(0, int(last_second) + 1, 10):
        parts.append(text(x(second), y, f"{second} s", ' text-anchor="middle"'))
    for left, kind, words in LEGEND:
        parts += [rect(kind, left, y + 15, 16, 12), text(left + 22, y + 26, words)]
    height = y + 40
    size = f'width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}"'
    card = f'<rect class="card" x="0.5" y="0.5" width="{WIDTH - 1}" height="{height - 1}" rx="6"/>'
    head = [f'<svg xmlns="http://www.w3.org/2000/svg" {size}>', f"<style>{STYLE}</style>", card]
    return "\n".join([*head, *parts, "</svg>\n"])
