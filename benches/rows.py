"""The rows in which the benchmarks compare Quorate with its peers, and their Markdown."""

import re
from collections.abc import Iterable
from typing import NamedTuple

#: How many times better than the best peer Quorate should be. A miss does not fail a run.
GOAL = 2
HEADER = "| | | Quorate | best peer | times better | other peers |\n|---|---|--:|--:|--:|--:|"


class Comparison(NamedTuple):
    """The figures of one workload. Less is better, unless the unit is a rate."""

    title: str
    unit: str
    ours: float
    peers: dict[str, float]

    def __str__(self) -> str:
        ranking = sorted(self.peers, key=self.ratio)
        best, *others = [f"{peer} {show(self.peers[peer])}" for peer in ranking] or [""]
        ratio = f"{self.ratio(ranking[0]):.2f} ×" if ranking else ""
        cells = [self.title, self.unit, show(self.ours), best, ratio, ", ".join(others)]
        return f"| {' | '.join(cells)} |"

    def ratio(self, peer: str) -> float:
        """Returns how many times better than this peer Quorate is."""
        is_rate = self.unit.endswith("per second")
        return self.ours / self.peers[peer] if is_rate else self.peers[peer] / self.ours


def show(figure: float) -> str:
    return f"{figure:,.0f}" if figure >= 100 else f"{figure:.3g}"


def rank(lines: Iterable[str]) -> list[tuple[float, str]]:
    """Returns the rows among these lines that have a peer, with their ratios, worst first."""
    rows = (re.fullmatch(r"(\|[^|]*){4}\| ([\d.]+) × \|[^|]*\|", line) for line in lines)
    return sorted((float(row[2]), row[0]) for row in rows if row)
