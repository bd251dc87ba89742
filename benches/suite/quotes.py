"""The figures that other pages repeat."""

import re
import statistics
from pathlib import Path
from typing import Any

from results import Row

from . import ROOT, Refused

FIGURE = r"\d[\d.]*(?: to \d[\d.]*)?"
# Each must occur once in its page, with a figure in the place of each name.
SENTENCES = {
    "README.md": [
        "In {seconds} s on ten public tables, its mean rank is {rank}, against {AutoGluon} for AutoGluon and {FLAML} for FLAML.",
        "training continues after about {recovery} s; torchrun needs about {torchrun} s.",
        "restart about {restart} times as fast as under torchrun",
        "continue after {spare} s.",
        "On an {processor}, Cohort serves this model {llama} times as fast as llama.cpp.",
        "A small GPT trains {gpt} times as fast as with PyTorch on an {processor}, but",
    ],
    "docs/what-to-expect.md": [
        "after about {recovery} s; torchrun needs about {torchrun} s (",
        "restart about {restart} times as fast as under torchrun",
        "On an {processor}, a small GPT trains {gpt} times as fast as with PyTorch.",
        "is served {llama} times as fast as by llama.cpp,** and LoRA trains {lora} times as fast as with PEFT",
        "has a mean rank of {rank} on ten tables, against {AutoGluon} for AutoGluon and {FLAML} for FLAML,** in {seconds} s on one core.",
        "At worst, it is {behind} % behind the best",
        "algorithms are {algorithms} times as fast** as",
        "a CSV file {flows} times as fast as pandas",
        "at least {features} times as many reads as Feast's server",
    ],
}


def short(value: float) -> str:
    """Two significant digits."""
    return f"{float(f'{value:.2g}'):g}" if value >= 10 else f"{value:#.2g}".rstrip(".")


def figures(measured: dict[str, Any], parts: dict[str, list[Row]]) -> dict[str, str]:
    def row(part: str, name: str) -> Row:
        found = [it for it in parts[part] if it.name.startswith(name)]
        if not found:
            raise Refused(f"the part {part} has no row `{name}`, which {__file__} expects")
        return found[0]

    def ratios(*rows: Row) -> str:
        medians = [it.median for it in rows if it.peer]
        return " to ".join(dict.fromkeys([short(min(medians)), short(max(medians))]))

    def middle(values: list[float]) -> str:
        return short(statistics.median(values))

    recovery, ranks = row("recovery", ""), row("automl", "mean rank").scores
    algorithms = ("linear", "geometry", "factorization", "forest", "text", "deepar")
    return {tool: short(rank) for tool, rank in ranks.items()} | {
        "processor": measured["processor"],
        "rank": short(ranks["Cohort"]),
        "seconds": re.findall(r"--seconds (\d+)", measured["parts"]["automl"]["command"])[0],
        "behind": short(row("automl", "most behind").median),
        "recovery": middle(recovery.ours),
        "torchrun": middle(recovery.theirs),
        "restart": ratios(row("restarts", "a script with DDP")),
        "spare": middle(row("restarts", "`cohort.torch` with a spare").ours),
        "gpt": ratios(*parts["gpt"]),
        "llama": ratios(*(it for it in parts["llama"] if it.unit == "tokens/s")),
        "lora": ratios(*parts["lora"]),
        "algorithms": ratios(*(it for name in algorithms for it in parts[name])),
        "flows": ratios(row("flows", "flights as CSV")),
        # Feast has rounds with half its rate.
        "features": short(min(row("features", "reads at the leader").values)),
    }


def fill(page: str, values: dict[str, str]) -> str:
    text = (ROOT / page).read_text()
    for sentence in SENTENCES[page]:
        pattern = re.escape(sentence).replace(r"\{processor\}", "[^,\n]+")
        found = list(re.finditer(re.sub(r"\\\{\w+\\\}", lambda _: FIGURE, pattern), text))
        if len(found) != 1:
            advice = f"expected once; change it in {__file__}, too"
            raise Refused(f"{page} has `{sentence}` {len(found)} times, {advice}")
        text = text[: found[0].start()] + sentence.format_map(values) + text[found[0].end() :]
    return text


def rewritten(measured: dict[str, Any], parts: dict[str, list[Row]]) -> dict[Path, str]:
    values = figures(measured, parts)
    return {Path(page): fill(page, values) for page in SENTENCES}
