"""Checks the documented limits on requests to served language models.

`row` selects a row of docs/reference/limits.md. Each check after it quotes a limit from that row, and
`rejects_above` also takes the expected error text. A request exactly at the limit must succeed, unless `at` is
"untried" (it is not sent) or "passes" (it may fail a later check). See `table.py` for `step` and `config`.
"""

from typing import Any

from .rig import LimitsCluster
from .samples import deploy, invoke, language_model, numbered_names, size
from .table import (
    AT_MOST_MESSAGE,
    assert_rejected,
    check_limit,
    covered_by_test,
    rejects_above,
    row,
    section,
)

section("Serving")


def invoke_model(c: LimitsCluster, route: str = "invocations", **body: Any) -> None:
    invoke(c, deploy(c, language_model(c)), body, route)


def send_prompt(c: LimitsCluster, **extra_fields: Any) -> None:
    invoke_model(c, **{"prompt": "a", "max_tokens": 1, **extra_fields})


def request_completion(cluster: LimitsCluster, **extra_fields: Any) -> None:
    send_prompt(cluster, route="v1/completions", model="any", **extra_fields)


def request_total_tokens(cluster: LimitsCluster, count: int) -> None:
    token_counts = [min(8192, count - start) for start in range(0, count, 8192)]
    invoke_model(cluster, instances=[{"prompt": "a", "max_tokens": it} for it in token_counts])


row("requests in one body")
rejects_above(
    "1,024",
    "more than {n}",
    lambda cluster, n: invoke_model(cluster, instances=[{"prompt": "a", "max_tokens": 1}] * n),
)
row("max_tokens")
rejects_above("8,192", "to {n}", lambda cluster, n: send_prompt(cluster, max_tokens=n))
rejects_above("65,536", AT_MOST_MESSAGE, request_total_tokens, at="untried")
row("prompt")
rejects_above(
    "256 KiB", AT_MOST_MESSAGE, lambda cluster, n: send_prompt(cluster, prompt="a" * n), at="passes"
)
row("temperature")
rejects_above("100", "to {n}", lambda cluster, n: send_prompt(cluster, temperature=n))
row("stop sequences")
rejects_above(
    "64", AT_MOST_MESSAGE, lambda cluster, n: request_completion(cluster, stop=numbered_names(n))
)
rejects_above("1 KiB", "to {n}", lambda cluster, n: request_completion(cluster, stop=["a" * n]))
row("log-probabilities")
rejects_above("20", "to {n}", lambda cluster, n: request_completion(cluster, logprobs=n))
rejects_above(
    "1,048,576",
    "more than {n}",
    # Each prompt counts as 100 tokens with 21 log-probabilities each.
    lambda cluster, n: request_completion(
        cluster, prompt=["a"] * (n // 2100 + 1), logprobs=20, max_tokens=100
    ),
    at="untried",
)


def cache(cluster: LimitsCluster, _: int) -> None:
    """Checks that a request too large for the KV cache is rejected."""
    send_prompt(cluster)
    assert_rejected(
        "serve.cache_size", lambda: send_prompt(cluster, prompt="a" * 100, max_tokens=20)
    )


row("prompt and response in the cache")
check_limit("serve.cache_size", cache, config="serve.cache_size = '4KiB'")
# How long a request may wait in the queue.
row("wait of a body")
covered_by_test(
    "serve.queue_wait", "serve/tests/http/main.rs", "generations_time_out_waiting_for_cache_space"
)
row("completions of one prompt")
rejects_above("128", "1 to {n}", lambda cluster, n: request_completion(cluster, n=n))
rejects_above(
    "64 MiB",
    AT_MOST_MESSAGE,
    lambda cluster, n: request_completion(cluster, n=128, prompt=["a" * (n // 128 // 4 + 1)] * 4),
    at="untried",
)


def request_chat(cluster: LimitsCluster, **extra_fields: Any) -> None:
    messages = [{"role": "user", "content": "a"}]
    invoke_model(
        cluster, "v1/chat/completions", model="any", messages=messages, max_tokens=1, **extra_fields
    )


def chat_with_tools(cluster: LimitsCluster, names: list[str]) -> None:
    request_chat(cluster, tools=[{"type": "function", "function": {"name": it}} for it in names])


def complete_with_schema(cluster: LimitsCluster, json_schema: Any) -> None:
    response_format = {"type": "json_schema", "json_schema": {"name": "s", "schema": json_schema}}
    request_completion(cluster, response_format=response_format)


def object_schema(schemas: list[Any]) -> Any:
    return {
        "type": "object",
        "properties": dict(zip(numbered_names(len(schemas)), schemas, strict=True)),
    }


def schema_with_patterns(total: int) -> Any:
    sizes = [min(4096, total - start) for start in range(0, total, 4096)]
    return object_schema(
        [
            {"type": "string", "pattern": f"[{'a' * it}]"[:it] if it < 3 else f"[{'a' * (it - 2)}]"}
            for it in sizes
        ]
    )


def nest(levels: int, inner: Any, wrap: Any) -> Any:
    return wrap(nest(levels - 1, inner, wrap)) if levels else inner


def array_schema(inner: Any) -> Any:
    return {"type": "array", "items": inner, "minItems": 1}


row("tools of a request")
rejects_above(
    "128",
    AT_MOST_MESSAGE,
    lambda cluster, n: chat_with_tools(cluster, numbered_names(n)),
    at="passes",
)
rejects_above(
    "128 bytes", "1 to {n}", lambda cluster, n: chat_with_tools(cluster, ["a" * n]), at="passes"
)
row("JSON schemas")
rejects_above(
    "1 MiB",
    "larger than 1 MiB",
    lambda cluster, n: complete_with_schema(
        cluster, {"description": "a" * (n - size({"description": ""}))}
    ),
)
EXPENSIVE_SCHEMAS = [
    {"type": "string", "pattern": f"a.{{{n}}}$", "maxLength": 999} for n in range(20, 999)
]
check_limit(
    "about a second",
    lambda cluster, _: assert_rejected(
        "too complex", lambda: complete_with_schema(cluster, {"allOf": EXPENSIVE_SCHEMAS})
    ),
)
check_limit(
    "about a second",
    lambda cluster, _: assert_rejected(
        "too complex", lambda: complete_with_schema(cluster, object_schema([{}] * 19_000))
    ),
)
rejects_above(
    "20,000",
    "more than {n}",
    lambda cluster, n: complete_with_schema(cluster, object_schema([{"type": "null"}] * (n - 1))),
    at="passes",
)
rejects_above(
    "256 KiB",
    "too large in total",
    lambda cluster, n: complete_with_schema(cluster, schema_with_patterns(n)),
    step=3,
    at="passes",
)
rejects_above(
    "4 KiB",
    "longer than {n}",
    lambda cluster, n: complete_with_schema(cluster, {"pattern": f"[{'a' * (n - 2)}]"}),
)
row("nesting in a response")
rejects_above(
    "20 levels",
    "more than {n} levels",
    lambda cluster, n: complete_with_schema(cluster, nest(n, {"type": "null"}, array_schema)),
)
rejects_above(
    "32 levels",
    "more than {n} levels",
    lambda cluster, n: complete_with_schema(
        cluster, nest(n, {"type": "null"}, lambda it: {"allOf": [it]})
    ),
)

HUGGING_FACE_TEST = (
    "python/tests/test_limits.py",
    "test_hugging_face_requests_are_accepted_up_to_each_limit",
)
row("a request to a model of Hugging Face")
covered_by_test("128", *HUGGING_FACE_TEST)
row("its max_new_tokens")
covered_by_test("8,192; 131,072", *HUGGING_FACE_TEST)
row("its inputs")
covered_by_test("1,048,576", *HUGGING_FACE_TEST)
# More limits on a Hugging Face request: texts times `candidate_labels`, `num_workers`, and texts in
# a JumpStart or embeddings request.
row("its texts")
covered_by_test("65,536; 64; 2,048", *HUGGING_FACE_TEST)
