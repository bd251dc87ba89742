"""Updates the benchmark figures that other pages quote."""

import re
import statistics
from pathlib import Path
from typing import Any

from results import Row

from . import ROOT, SuiteError

FIGURE_PATTERN = r"\d[\d.]*(?: to \d[\d.]*)?"
# Each sentence must occur exactly once in its page, with a figure in place of each placeholder.
SENTENCES = {
    "README.md": [
        "on fifteen public tables, with {seconds} s on one core.",
        "it wins {autogluon_wins}, ties {autogluon_ties} and loses {autogluon_losses} against AutoGluon,",
        "wins {flaml_wins}, ties {flaml_ties} and loses {flaml_losses} against FLAML.",
        "training continues after about {recovery} s; torchrun needs about {torchrun} s.",
        "restart about {restart} times as fast as under torchrun",
        "continue after {spare} s.",
        "On an {llama_processor}, Cohort serves this model {llama} times as fast as llama.cpp.",
        "A small GPT trains {gpt} times as fast as with PyTorch on an {gpt_processor}, but",
    ],
    "docs/what-to-expect.md": [
        "after about {recovery} s; torchrun needs about {torchrun} s (",
        "restart about {restart} times as fast as under torchrun",
        "On an {gpt_processor}, a small GPT trains {gpt} times as fast as with PyTorch.",
        "is served {llama} times as fast as by llama.cpp,** and LoRA trains {lora} times as fast as with PEFT",
        "ties with AutoGluon on {autogluon_ties} of 15 tables,** wins on {autogluon_wins} and loses on {autogluon_losses}, in {seconds} s on one core.",
        "At worst, it is {behind} % behind the best",
        "algorithms are {algorithms} times as fast** as",
        "a CSV file {flows} times as fast as pandas",
        "at least {features} times as many reads as Feast's server",
    ],
}


def format_short(value: float) -> str:
    """Formats a value with two significant digits."""
    return f"{float(f'{value:.2g}'):g}" if value >= 10 else f"{value:#.2g}".rstrip(".")


def automl_seconds(measurements: dict[str, Any]) -> str:
    return str(re.findall(r"--seconds (\d+)", measurements["parts"]["automl"]["command"])[0])


def quoted_figures(measurements: dict[str, Any], parts: dict[str, list[Row]]) -> dict[str, str]:
    def find_row(part: str, name: str) -> Row:
        matches = [it for it in parts[part] if it.name.startswith(name)]
        if not matches:
            raise SuiteError(f"the part {part} has no row `{name}`, which {__file__} expects")
        return matches[0]

    def format_ratio_range(*rows: Row) -> str:
        medians = [it.median for it in rows if it.peer]
        return " to ".join(dict.fromkeys([format_short(min(medians)), format_short(max(medians))]))

    def format_median(values: list[float]) -> str:
        return format_short(statistics.median(values))

    def count_tables(outcome: str) -> str:
        return f"{find_row('automl', outcome).median:.0f}"

    def processor_of(part: str) -> str:
        return str(measurements["parts"][part].get("processor", measurements["processor"]))

    # An empty name selects the benchmark's first row.
    recovery = find_row("recovery", "")
    algorithms = ("linear", "geometry", "factorization", "forest", "text", "deepar")
    return {
        "gpt_processor": processor_of("gpt"),
        "llama_processor": processor_of("llama"),
        "seconds": automl_seconds(measurements),
        "autogluon_wins": count_tables("better than AutoGluon"),
        "autogluon_ties": count_tables("tied with AutoGluon"),
        "autogluon_losses": count_tables("worse than AutoGluon"),
        "flaml_wins": count_tables("better than FLAML"),
        "flaml_ties": count_tables("tied with FLAML"),
        "flaml_losses": count_tables("worse than FLAML"),
        "behind": format_short(find_row("automl", "most behind").median),
        "recovery": format_median(recovery.ours),
        "torchrun": format_median(recovery.theirs),
        "restart": format_ratio_range(find_row("restarts", "a script with DDP")),
        "spare": format_median(find_row("restarts", "`cohort.torch` with a spare").ours),
        "gpt": format_ratio_range(*parts["gpt"]),
        "llama": format_ratio_range(*(it for it in parts["llama"] if it.unit == "tokens/s")),
        "lora": format_ratio_range(*parts["lora"]),
        "algorithms": format_ratio_range(*(it for name in algorithms for it in parts[name])),
        "flows": format_ratio_range(find_row("flows", "flights as CSV")),
        # Quote the lowest ratio, because Feast runs at half its usual rate in some rounds.
        "features": str(int(min(find_row("features", "reads at the leader").values))),
    }


def update_page(page: str, values: dict[str, str]) -> str:
    text = (ROOT / page).read_text()
    for sentence in SENTENCES[page]:
        pattern = re.sub(r"\\\{\w+_processor\\\}", r"[^,\\n]+", re.escape(sentence))
        matches = list(re.finditer(re.sub(r"\\\{\w+\\\}", lambda _: FIGURE_PATTERN, pattern), text))
        if len(matches) != 1:
            advice = f"expected once; change it in {__file__}, too"
            raise SuiteError(f"{page} has `{sentence}` {len(matches)} times, {advice}")
        text = text[: matches[0].start()] + sentence.format_map(values) + text[matches[0].end() :]
    return text


def updated_pages(measurements: dict[str, Any], parts: dict[str, list[Row]]) -> dict[Path, str]:
    values = quoted_figures(measurements, parts)
    return {Path(page): update_page(page, values) for page in SENTENCES}
