"""Draws a line chart as SVG."""

import math

COLORS = ["#0072b2", "#d55e00", "#009e73"]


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
