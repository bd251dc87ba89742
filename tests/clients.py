"""Tests a language model endpoint with the OpenAI, LangChain and Hugging Face clients.

Usage: clients.py CLUSTER DIR MODEL

DIR is the folder of a running cluster. If the folder MODEL does not exist, a small random model is created there.
No check depends on the model's quality.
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

CHAT_TEMPLATE = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
CONVERSATION: Any = [{"role": "user", "content": "How is the weather in Köln for 2 days?"}]
GREEDY: Any = {"model": "any", "temperature": 0}


class Weather(BaseModel):
    """Finds the weather."""

    town: Literal["Köln", "Paris"]
    days: int = Field(ge=1, le=7)


def check_completions(client: openai.OpenAI, model: Any, tokenizer: Any) -> None:
    assert [entry.id for entry in client.models.list()] == ["default"]
    assert client.models.retrieve("any/name").id == "default"

    # Score prompts the way lm-evaluation-harness does.
    prompts = [tokenizer.encode(text) for text in ["The hen is here", "Köln is dry"]]
    response = client.completions.create(
        prompt=prompts, echo=True, logprobs=1, max_tokens=1, **GREEDY
    )
    for ids, choice in zip(prompts, response.choices, strict=True):
        log_probs = model(torch.tensor([ids])).logits[0, :-1].log_softmax(-1)
        expected = log_probs[range(len(ids) - 1), ids[1:]]
        actual = torch.tensor(choice.logprobs.token_logprobs[1:-1])
        assert torch.allclose(actual, expected, atol=1e-3), (actual, expected)
        top_log_probs = [max(top.values()) for top in choice.logprobs.top_logprobs[1:-1]]
        assert torch.allclose(torch.tensor(top_log_probs), log_probs.max(-1).values, atol=1e-3)
        assert choice.text.startswith(tokenizer.decode(ids))

    request = {"prompt": "The hen", "max_tokens": 12, "extra_body": {"ignore_eos": True}, **GREEDY}
    text = client.completions.create(**request).choices[0].text
    stop = text[len(text) // 2 :][:2]
    parts = [
        chunk.choices[0] for chunk in client.completions.create(stop=stop, stream=True, **request)
    ]
    assert "".join(part.text for part in parts) == text.split(stop)[0], (text, parts)
    assert parts[-1].finish_reason == "stop"

    (token,) = tokenizer.encode("e")
    assert client.completions.create(logit_bias={token: 100}, **request).choices[0].text == "e" * 12


def check_chat_completions(client: openai.OpenAI) -> None:
    chat = client.chat.completions
    request: Any = {"model": "any", "messages": CONVERSATION, "max_tokens": 6, "n": 2, "seed": 1}
    request |= {"temperature": 2, "logprobs": True, "top_logprobs": 2}
    full_response = chat.create(**request)
    chunks = list(chat.create(stream=True, stream_options={"include_usage": True}, **request))
    assert full_response.choices[0].message.content != full_response.choices[1].message.content
    assert chunks[-1].usage.total_tokens == full_response.usage.total_tokens

    stream_state = openai.lib.streaming.chat.ChatCompletionStreamState()
    for chunk in chunks:
        stream_state.handle_chunk(chunk)
    for choice, from_stream in zip(
        full_response.choices, stream_state.current_completion_snapshot.choices, strict=True
    ):
        assert choice.message.content == from_stream.message.content, (choice, from_stream)
        assert choice.logprobs.model_dump() == from_stream.logprobs.model_dump(), (
            choice,
            from_stream,
        )

    parsed = chat.parse(messages=CONVERSATION, response_format=Weather, **GREEDY).choices[0].message
    # `town` must be the first key, as in the schema.
    assert isinstance(parsed.parsed, Weather) and parsed.content.index("town") < 9, parsed

    tools = [openai.pydantic_function_tool(Weather)]
    request = {"tools": tools, "tool_choice": "required", "parallel_tool_calls": False, **GREEDY}
    tool_response = chat.parse(messages=[*CONVERSATION, parsed, *CONVERSATION], **request).choices[
        0
    ]
    with chat.stream(messages=[*CONVERSATION, parsed, *CONVERSATION], **request) as stream:
        streamed = stream.get_final_completion().choices[0]
    assert tool_response.finish_reason == streamed.finish_reason == "tool_calls"
    (call,), (from_stream,) = tool_response.message.tool_calls, streamed.message.tool_calls
    assert (
        isinstance(call.function.parsed_arguments, Weather)
        and call.function == from_stream.function
    )

    result = {"role": "tool", "tool_call_id": call.id, "content": "dry"}
    chat.create(
        messages=[*CONVERSATION, tool_response.message, result], tools=tools, max_tokens=8, **GREEDY
    )

    unsatisfiable_schema = {"name": "a", "schema": {"type": "integer", "minimum": 2, "maximum": 1}}
    invalid_format: Any = {"type": "json_schema", "json_schema": unsatisfiable_schema}
    try:
        chat.create(messages=CONVERSATION, response_format=invalid_format, **GREEDY)
        raise AssertionError("no value meets this schema")
    except openai.BadRequestError as error:
        assert error.param == "response_format", error


def check_langchain_and_hugging_face(url: str) -> None:
    chat = ChatOpenAI(base_url=url, api_key="none", max_retries=0, max_tokens=200, **GREEDY)
    for method in ["json_schema", "function_calling"]:
        assert isinstance(
            chat.with_structured_output(Weather, method=method).invoke(CONVERSATION), Weather
        )

    tool = StructuredTool.from_function(lambda **_: "dry", name="weather", args_schema=Weather)
    question = HumanMessage(CONVERSATION[0]["content"])
    first_chunk, *other_chunks = chat.bind_tools([tool], tool_choice="weather").stream([question])
    tool_response = sum(other_chunks, first_chunk)
    result = tool.invoke(tool_response.tool_calls[0])
    response = chat.bind_tools([tool]).invoke([question, tool_response, result], max_tokens=8)
    assert response.usage_metadata["output_tokens"] <= 8

    client = huggingface_hub.InferenceClient(base_url=url, api_key="none")
    request = {"messages": CONVERSATION, "max_tokens": 6, "temperature": 0}
    parts = [
        chunk.choices[0].delta.content for chunk in client.chat_completion(stream=True, **request)
    ]
    assert (
        "".join(filter(None, parts)) == client.chat_completion(**request).choices[0].message.content
    )


def main() -> None:
    binary = sys.argv[1]
    cluster_dir = sys.argv[2]
    folder = Path(sys.argv[3])
    os.environ.update(LANGSMITH_TRACING="false", LANGCHAIN_TRACING_V2="false")
    torch.manual_seed(0)
    torch.set_grad_enabled(False)

    if not folder.exists():
        make_model(folder, CHAT_TEMPLATE)
    for command in [["import", str(folder), "--name", "talker"], ["deploy", "talker"]]:
        stdout = subprocess.check_output([binary, "--json", "--dir", cluster_dir, *command])
    url = json.loads(stdout.splitlines()[-1])["url"].replace("/invocations", "/v1")

    client = openai.OpenAI(base_url=url, api_key="none", max_retries=0)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    check_completions(client, model, transformers.AutoTokenizer.from_pretrained(folder))
    check_chat_completions(client)
    check_langchain_and_hugging_face(url)


if __name__ == "__main__":
    main()
