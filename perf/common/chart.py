"""Draws charts as SVG."""

import html
import math

COLORS = ["#0072b2", "#d55e00", "#009e73", "#cc79a7"]
# The chart has its own background, so it is also readable on a page whose theme is not the system's.
THEMED_STYLE = """<style>
svg { fill: #1f2328 } .page { fill: #fff } .grid { stroke: #d8dee4 } .gap { stroke: #8c959f }
.dot0 { fill: #0072b2 } .dot1 { fill: #c45500 }
@media (prefers-color-scheme: dark) {
  svg { fill: #e6edf3 } .page { fill: #0d1117 } .grid { stroke: #30363d } .dot0 { fill: #56b4e9 } .dot1 { fill: #f0a030 }
}
</style>"""


def log_chart(title, x_label, lines, base, reference=None):
    """Returns a chart whose axes are both logarithmic, with a tick at each power of `base`.

    `lines` is {name: [(x, y)]} with positive values. `reference` is the name of a dashed line, and its points or a constant y.
    """

    def powers(values):
        low = math.floor(math.log(min(values), base))
        return range(low, max(math.ceil(math.log(max(values), base)), low + 1) + 1)

    def scale(axis, start, length):
        return lambda value: round(start + length * (math.log(value, base) - axis[0]) / (len(axis) - 1))

    points = [point for line in lines.values() for point in line]
    x_axis = powers([x for x, _ in points])
    reference_name, reference_line = reference or ("", [])
    if not isinstance(reference_line, list):
        reference_line = [(base**power, reference_line) for power in (x_axis[0], x_axis[-1])]
    y_axis = powers([y for _, y in points + reference_line])
    x = scale(x_axis, 70, 420)
    y = scale(y_axis, 310, -260)
    parts = ['<rect width="640" height="360" fill="white"/>', f'<text x="70" y="25" font-weight="bold">{title}</text>',
             f'<text x="280" y="350" text-anchor="middle">{x_label}</text>']  # fmt: skip
    for value in (base**power for power in y_axis):
        parts.append(f'<path d="M70 {y(value)}H490" stroke="#ddd"/><text x="62" y="{y(value) + 4}" text-anchor="end">{value:,}</text>')
    for value in (base**power for power in x_axis):
        parts.append(f'<path d="M{x(value)} 50V310" stroke="#ddd"/><text x="{x(value)}" y="330" text-anchor="middle">{value:,}</text>')
    for place, ((name, line), color) in enumerate(zip([(reference_name, reference_line), *lines.items()], ["#999", *COLORS])):
        if not line:
            continue
        corners = " ".join(f"{x(across)},{y(up)}" for across, up in line)
        dashes = "4" if place == 0 else "none"
        parts.append(f'<polyline points="{corners}" fill="none" stroke="{color}" stroke-width="2" stroke-dasharray="{dashes}"/>')
        if place > 0:
            parts += [f'<circle cx="{x(across)}" cy="{y(up)}" r="3" fill="{color}"/>' for across, up in line]
        parts.append(f'<text x="520" y="{60 + 22 * place}" fill="{color}">{name}</text>')
    header = '<svg xmlns="http://www.w3.org/2000/svg" width="640" height="360" font-family="sans-serif" font-size="13">'
    return "\n".join([header, *parts, "</svg>\n"])


def time_chart(title, x_label, lines):
    """Returns a chart whose axes are linear and start at zero. `lines` is {name: [(x, y)]}."""

    def ticks(values):
        highest = max(*values, 1)
        power = 10 ** math.floor(math.log10(highest / 5))
        step = next(factor * power for factor in (1, 2, 5, 10) if 6 * factor * power >= highest)
        return [step * index for index in range(math.ceil(highest / step) + 1)]

    points = [point for line in lines.values() for point in line]
    x_ticks = ticks([x for x, _ in points])
    y_ticks = ticks([y for _, y in points])

    def x(value):
        return round(70 + 480 * value / x_ticks[-1])

    def y(value):
        return round(210 - 170 * value / y_ticks[-1])

    parts = ['<rect width="640" height="260" fill="white"/>', f'<text x="70" y="22" font-weight="bold">{title}</text>',
             f'<text x="310" y="250" text-anchor="middle">{x_label}</text>']  # fmt: skip
    for value in y_ticks:
        parts.append(f'<path d="M70 {y(value)}H550" stroke="#ddd"/><text x="62" y="{y(value) + 4}" text-anchor="end">{value:,.8g}</text>')
    parts += [f'<text x="{x(value)}" y="230" text-anchor="middle">{value:,.8g}</text>' for value in x_ticks]
    for place, ((name, line), color) in enumerate(zip(lines.items(), COLORS)):
        corners = " ".join(f"{x(across)},{y(up)}" for across, up in line)
        parts.append(f'<polyline points="{corners}" fill="none" stroke="{color}" stroke-width="1.5"/>')
        parts.append(f'<text x="565" y="{50 + 22 * place}" fill="{color}">{name}</text>')
    header = '<svg xmlns="http://www.w3.org/2000/svg" width="640" height="260" font-family="sans-serif" font-size="13">'
    return "\n".join([header, *parts, "</svg>\n"])


def dot_chart(title, names, labels, panels):
    """Returns a chart that compares two servers, with one row for each label and a logarithmic axis.

    `panels` is {heading: pairs}, with a pair of positive values for each label, in the order of `names`.
    """
    left, top, row_height, panel_width, margin = 390, 74, 21, 262, 34
    values = [value for pairs in panels.values() for pair in pairs for value in pair]
    low = math.floor(math.log10(min(values)))
    high = max(math.ceil(math.log10(max(values))), low + 1)
    width = left + len(panels) * panel_width
    bottom = top + (len(labels) - 1) * row_height + 12

    def text(x, y, content, anchor="start", attributes=""):
        return f'<text x="{x}" y="{y + 4}" text-anchor="{anchor}"{attributes}>{html.escape(content, quote=False)}</text>'

    def dot(server, x, y):
        """The shapes differ too, for readers who cannot tell the colors apart."""
        if server == 0:
            return f'<circle class="dot0" cx="{x}" cy="{y}" r="4"/>'
        return f'<path class="dot1" d="M{x - 5} {y}l5 -5l5 5l-5 5z"/>'

    def position(panel, value):
        share = (math.log10(value) - low) / (high - low)
        return round(left + panel * panel_width + margin / 2 + share * (panel_width - 1.5 * margin))

    parts = [THEMED_STYLE, '<rect class="page" width="100%" height="100%"/>', text(10, 18, title, attributes=' font-weight="bold"')]
    for server, name in enumerate(names):
        parts += [dot(server, 16 + 90 * server, 46), text(26 + 90 * server, 46, name, attributes=f' class="dot{server}"')]
    parts += [text(left - 14, top + row * row_height, label, "end") for row, label in enumerate(labels)]
    for panel, (heading, pairs) in enumerate(panels.items()):
        parts.append(text(position(panel, 10 ** ((low + high) / 2)), 46, heading, "middle", ' font-weight="bold"'))
        for tick in (10**power for power in range(low, high + 1)):
            x = position(panel, tick)
            parts += [f'<path class="grid" d="M{x} {top - 12}V{bottom}"/>', text(x, bottom + 12, f"{tick:,}", "middle")]
        for row, pair in enumerate(pairs):
            y = top + row * row_height
            parts.append(f'<path class="gap" d="M{position(panel, pair[0])} {y}H{position(panel, pair[1])}"/>')
            # The figures point away from each other, so that they never overlap.
            for (value, server), anchor, offset in zip(sorted(zip(pair, (0, 1))), ("end", "start"), (-8, 8)):
                x = position(panel, value)
                figure = f"{value:,.0f}" if value >= 10 else f"{value:.1f}"
                parts.append(dot(server, x, y) + text(x + offset, y, figure, anchor, f' class="dot{server}" font-size="11"'))
    size = f'width="{width}" height="{bottom + 28}" viewBox="0 0 {width} {bottom + 28}"'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="12">', *parts, "</svg>\n"])


def bar_chart(title, names, labels, pairs):
    """Returns a chart that compares two servers, with two bars for each label and a linear axis that starts at zero.

    `pairs` has a pair of values for each label, in the order of `names`.
    """
    left, top, bar_height, row_height, length, width = 215, 40, 16, 44, 400, 740
    highest = max(value for pair in pairs for value in pair)
    height = top + len(labels) * row_height
    parts = [THEMED_STYLE, '<rect class="page" width="100%" height="100%"/>',
             f'<text x="10" y="22" font-weight="bold">{html.escape(title, quote=False)}</text>']  # fmt: skip
    for row, (label, pair) in enumerate(zip(labels, pairs)):
        y = top + row * row_height
        parts.append(f'<text x="{left - 10}" y="{y + bar_height + 4}" text-anchor="end">{html.escape(label, quote=False)}</text>')
        for server, (name, value) in enumerate(zip(names, pair)):
            bar = round(length * value / highest)
            bar_y = y + server * (bar_height + 1)
            parts.append(f'<rect class="dot{server}" x="{left}" y="{bar_y}" width="{bar}" height="{bar_height}"/>')
            # Each bar is named, for readers who cannot tell the colors apart.
            parts.append(f'<text x="{left + bar + 6}" y="{bar_y + 13}">{name} {value:,.0f}</text>')
    size = f'width="{width}" height="{height}" viewBox="0 0 {width} {height}"'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13">', *parts, "</svg>\n"])
