"""Serving: requests to language models."""

from typing import Any

from .rig import Cluster
from .samples import deploy, invoke, language_model, size, words
from .table import MOST, holds, refusal, refuses, row, section, tested

section("Serving")


def ask(c: Cluster, route: str = "invocations", **body: Any) -> None:
    invoke(c, deploy(c, language_model(c)), body, route)


def prompt(c: Cluster, **more: Any) -> None:
    ask(c, **{"prompt": "a", "max_tokens": 1, **more})


def complete(c: Cluster, **more: Any) -> None:
    prompt(c, route="v1/completions", model="any", **more)


def tokens(c: Cluster, count: int) -> None:
    each = [min(8192, count - start) for start in range(0, count, 8192)]
    ask(c, instances=[{"prompt": "a", "max_tokens": it} for it in each])


row("requests in one body")
refuses(
    "1,024", "more than {n}", lambda c, n: ask(c, instances=[{"prompt": "a", "max_tokens": 1}] * n)
)
row("max_tokens")
refuses("8,192", "to {n}", lambda c, n: prompt(c, max_tokens=n))
refuses("65,536", MOST, tokens, at="untried")
row("prompt")
refuses("256 KiB", MOST, lambda c, n: prompt(c, prompt="a" * n), at="passes")
row("temperature")
refuses("100", "to {n}", lambda c, n: prompt(c, temperature=n))
row("stop sequences")
refuses("64", MOST, lambda c, n: complete(c, stop=words(n)))
refuses("1 KiB", "to {n}", lambda c, n: complete(c, stop=["a" * n]))
row("log-probabilities")
refuses("20", "to {n}", lambda c, n: complete(c, logprobs=n))
refuses(
    "1,048,576",
    "more than {n}",
    lambda c, n: complete(c, prompt=["a"] * (n // 2100 + 1), logprobs=20, max_tokens=100),
    at="untried",
)


def cache(c: Cluster, _: int) -> None:
    prompt(c)
    refusal("serve.cache_size", lambda: prompt(c, prompt="a" * 100, max_tokens=20))


row("prompt and response in the cache")
holds("serve.cache_size", cache, config="serve.cache_size = '4KiB'")
row("wait of a body")
tested(
    "serve.queue_wait", "serve/tests/http/main.rs", "texts_wait_for_the_cache_and_then_are_refused"
)
row("completions of one prompt")
refuses("128", "1 to {n}", lambda c, n: complete(c, n=n))
refuses(
    "64 MiB",
    MOST,
    lambda c, n: complete(c, n=128, prompt=["a" * (n // 128 // 4 + 1)] * 4),
    at="untried",
)


def chat(c: Cluster, **more: Any) -> None:
    messages = [{"role": "user", "content": "a"}]
    ask(c, "v1/chat/completions", model="any", messages=messages, max_tokens=1, **more)


def tools(c: Cluster, names: list[str]) -> None:
    chat(c, tools=[{"type": "function", "function": {"name": it}} for it in names])


def schema(c: Cluster, schema: Any) -> None:
    form = {"type": "json_schema", "json_schema": {"name": "s", "schema": schema}}
    complete(c, response_format=form)


def members(schemas: list[Any]) -> Any:
    return {"type": "object", "properties": dict(zip(words(len(schemas)), schemas, strict=True))}


def patterns(total: int) -> Any:
    sizes = [min(4096, total - start) for start in range(0, total, 4096)]
    return members(
        [
            {"type": "string", "pattern": f"[{'a' * it}]"[:it] if it < 3 else f"[{'a' * (it - 2)}]"}
            for it in sizes
        ]
    )


def nested(levels: int, inner: Any, wrap: Any) -> Any:
    return wrap(nested(levels - 1, inner, wrap)) if levels else inner


def arrays(inner: Any) -> Any:
    return {"type": "array", "items": inner, "minItems": 1}


row("tools of a request")
refuses("128", MOST, lambda c, n: tools(c, words(n)), at="passes")
refuses("128 bytes", "1 to {n}", lambda c, n: tools(c, ["a" * n]), at="passes")
row("JSON schemas")
refuses(
    "1 MiB",
    "larger than 1 MiB",
    lambda c, n: schema(c, {"description": "a" * (n - size({"description": ""}))}),
)
HARD = [{"type": "string", "pattern": f"a.{{{n}}}$", "maxLength": 999} for n in range(20, 999)]
holds("about a second", lambda c, _: refusal("too complex", lambda: schema(c, {"allOf": HARD})))
holds(
    "about a second", lambda c, _: refusal("too complex", lambda: schema(c, members([{}] * 19_000)))
)
refuses(
    "20,000",
    "more than {n}",
    lambda c, n: schema(c, members([{"type": "null"}] * (n - 1))),
    at="passes",
)
refuses("256 KiB", "too large in all", lambda c, n: schema(c, patterns(n)), step=3, at="passes")
refuses("4 KiB", "longer than {n}", lambda c, n: schema(c, {"pattern": f"[{'a' * (n - 2)}]"}))
row("nesting in a response")
refuses(
    "20 levels", "more than {n} levels", lambda c, n: schema(c, nested(n, {"type": "null"}, arrays))
)
refuses(
    "32 levels",
    "more than {n} levels",
    lambda c, n: schema(c, nested(n, {"type": "null"}, lambda it: {"allOf": [it]})),
)

HUB = "python/tests/test_limits.py", "test_a_request_to_a_model_of_hugging_face"
row("a request to a model of Hugging Face")
tested("128", *HUB)
row("its max_new_tokens")
tested("8,192; 131,072", *HUB)
row("its inputs")
tested("1,048,576", *HUB)
row("its texts")
tested("65,536; 64; 2,048", *HUB)
