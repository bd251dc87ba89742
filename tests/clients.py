"""Uses a language model's endpoint with the clients of OpenAI, LangChain and Hugging Face.

Usage: clients.py CLUSTER DIR MODEL. DIR has a running cluster. If the folder MODEL does not exist, it gets
a small random model. Nothing here depends on what a model knows.
"""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any, Literal

import huggingface_hub
import openai
import torch
import transformers
from answers import make_model
from langchain_core.messages import HumanMessage
from langchain_core.tools import StructuredTool
from langchain_openai import ChatOpenAI
from pydantic import BaseModel, Field

TEMPLATE = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
TALK: Any = [{"role": "user", "content": "How is the weather in Köln for 2 days?"}]
GREEDY: Any = {"model": "any", "temperature": 0}


class Weather(BaseModel):
    """Finds the weather."""

    town: Literal["Köln", "Paris"]
    days: int = Field(ge=1, le=7)


def texts(client: openai.OpenAI, model: Any, tokenizer: Any) -> None:
    assert [entry.id for entry in client.models.list()] == ["default"]
    assert client.models.retrieve("any/name").id == "default"
    # As lm-evaluation-harness scores texts.
    prompts = [tokenizer.encode(text) for text in ["The hen is here", "Köln is dry"]]
    scored = client.completions.create(
        prompt=prompts, echo=True, logprobs=1, max_tokens=1, **GREEDY
    )
    for ids, choice in zip(prompts, scored.choices, strict=True):
        all_scores = model(torch.tensor([ids])).logits[0, :-1].log_softmax(-1)
        expected = all_scores[range(len(ids) - 1), ids[1:]]
        found = torch.tensor(choice.logprobs.token_logprobs[1:-1])
        assert torch.allclose(found, expected, atol=1e-3), (found, expected)
        best = [max(top.values()) for top in choice.logprobs.top_logprobs[1:-1]]
        assert torch.allclose(torch.tensor(best), all_scores.max(-1).values, atol=1e-3)
        assert choice.text.startswith(tokenizer.decode(ids))

    ask = {"prompt": "The hen", "max_tokens": 12, "extra_body": {"ignore_eos": True}, **GREEDY}
    text = client.completions.create(**ask).choices[0].text
    stop = text[len(text) // 2 :][:2]
    parts = [chunk.choices[0] for chunk in client.completions.create(stop=stop, stream=True, **ask)]
    assert "".join(part.text for part in parts) == text.split(stop)[0], (text, parts)
    assert parts[-1].finish_reason == "stop"
    (token,) = tokenizer.encode("e")
    assert client.completions.create(logit_bias={token: 100}, **ask).choices[0].text == "e" * 12


def chats(client: openai.OpenAI) -> None:
    chat = client.chat.completions
    ask: Any = {"model": "any", "messages": TALK, "max_tokens": 6, "n": 2, "seed": 1}
    ask |= {"temperature": 2, "logprobs": True, "top_logprobs": 2}
    whole = chat.create(**ask)
    chunks = list(chat.create(stream=True, stream_options={"include_usage": True}, **ask))
    assert whole.choices[0].message.content != whole.choices[1].message.content
    assert chunks[-1].usage.total_tokens == whole.usage.total_tokens
    joined = openai.lib.streaming.chat.ChatCompletionStreamState()
    for chunk in chunks:
        joined.handle_chunk(chunk)
    for one, other in zip(whole.choices, joined.current_completion_snapshot.choices, strict=True):
        assert one.message.content == other.message.content, (one, other)
        assert one.logprobs.model_dump() == other.logprobs.model_dump(), (one, other)

    parsed = chat.parse(messages=TALK, response_format=Weather, **GREEDY).choices[0].message
    assert isinstance(parsed.parsed, Weather) and parsed.content.index("town") < 9, parsed
    tools = [openai.pydantic_function_tool(Weather)]
    ask = {"tools": tools, "tool_choice": "required", "parallel_tool_calls": False, **GREEDY}
    called = chat.parse(messages=[*TALK, parsed, *TALK], **ask).choices[0]
    with chat.stream(messages=[*TALK, parsed, *TALK], **ask) as stream:
        streamed = stream.get_final_completion().choices[0]
    assert called.finish_reason == streamed.finish_reason == "tool_calls"
    (call,), (other,) = called.message.tool_calls, streamed.message.tool_calls
    assert isinstance(call.function.parsed_arguments, Weather) and call.function == other.function
    result = {"role": "tool", "tool_call_id": call.id, "content": "dry"}
    chat.create(messages=[*TALK, called.message, result], tools=tools, max_tokens=8, **GREEDY)

    impossible = {"name": "a", "schema": {"type": "integer", "minimum": 2, "maximum": 1}}
    wrong: Any = {"type": "json_schema", "json_schema": impossible}
    try:
        chat.create(messages=TALK, response_format=wrong, **GREEDY)
        raise AssertionError("no value meets this schema")
    except openai.BadRequestError as error:
        assert error.param == "response_format", error


def other_clients(url: str) -> None:
    chat = ChatOpenAI(base_url=url, api_key="none", max_retries=0, max_tokens=200, **GREEDY)
    for method in ["json_schema", "function_calling"]:
        assert isinstance(chat.with_structured_output(Weather, method=method).invoke(TALK), Weather)
    tool = StructuredTool.from_function(lambda **_: "dry", name="weather", args_schema=Weather)
    question = HumanMessage(TALK[0]["content"])
    first, *more = chat.bind_tools([tool], tool_choice="weather").stream([question])
    called = sum(more, first)
    result = tool.invoke(called.tool_calls[0])
    answer = chat.bind_tools([tool]).invoke([question, called, result], max_tokens=8)
    assert answer.usage_metadata["output_tokens"] <= 8

    client = huggingface_hub.InferenceClient(base_url=url, api_key="none")
    ask = {"messages": TALK, "max_tokens": 6, "temperature": 0}
    parts = [chunk.choices[0].delta.content for chunk in client.chat_completion(stream=True, **ask)]
    assert "".join(filter(None, parts)) == client.chat_completion(**ask).choices[0].message.content


def main() -> None:
    program, cluster, folder = sys.argv[1], sys.argv[2], Path(sys.argv[3])
    os.environ.update(LANGSMITH_TRACING="false", LANGCHAIN_TRACING_V2="false")
    torch.manual_seed(0)
    torch.set_grad_enabled(False)
    if not folder.exists():
        make_model(folder, TEMPLATE)
    for command in [["import", str(folder), "--name", "talker"], ["deploy", "talker"]]:
        printed = subprocess.check_output([program, "--json", "--dir", cluster, *command])
    url = json.loads(printed.splitlines()[-1])["url"].replace("/invocations", "/v1")
    client = openai.OpenAI(base_url=url, api_key="none", max_retries=0)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    texts(client, model, transformers.AutoTokenizer.from_pretrained(folder))
    chats(client)
    other_clients(url)


if __name__ == "__main__":
    main()
