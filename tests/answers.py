"""Compares one Cohort training step on packed conversations with `transformers`, using a small random Qwen3.

In the reference, each response is a separate example whose prompt has labels of -100. The script compares the loss,
the accuracy, the exported weights and the validation loss.

Usage: answers.py CLUSTER FOLDER [TEMPLATE]
"""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import tokenizers
import torch
import transformers

# Only the last response keeps its reasoning.
CHAT_TEMPLATE = (
    "{% if tools %}<|im_start|>system\n{{ tools | tojson }}<|im_end|>\n{% endif %}"
    "{% for m in messages %}<|im_start|>{{ m.role }}\n"
    "{{ m.content if loop.last else m.content.split('</think>')[-1] }}"
    "{% for call in m.tool_calls or [] %}<tool_call>\n{{ call.function | tojson }}\n</tool_call>"
    "{% endfor %}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
CITY_SCHEMA = {"type": "object", "properties": {"city": {"type": "string"}}}
TOOLS = [{"type": "function", "function": {"name": "weather", "parameters": CITY_SCHEMA}}]
TOOL_CALL = {"type": "function", "function": {"name": "weather", "arguments": {"city": "Köln"}}}
LEARNING_RATE = 0.5


def make_conversation(*contents: str) -> list[dict[str, Any]]:
    roles = ["user", "assistant"]
    return [{"role": roles[index % 2], "content": text} for index, text in enumerate(contents)]


ROWS: list[dict[str, Any]] = [
    {"messages": make_conversation("Hello", "Good day.", "How are you?", "Well, thank you.")},
    {"messages": make_conversation("2 + 2?", "<think>Two pairs.</think>4", "And 1 more?", "5")},
    {
        "messages": [
            {"role": "system", "content": "Be brief."},
            *make_conversation("Why? " * 30, "So."),
        ]
    },
    {
        "prompt": make_conversation("One", "1", "Two"),
        "completion": [{"role": "assistant", "content": "2"}],
    },
    {"prompt": "The hen is ", "completion": "here"},
    {
        "tools": TOOLS,
        "messages": [
            *make_conversation("Rain?"),
            {"role": "assistant", "content": "", "tool_calls": [TOOL_CALL]},
            {"role": "tool", "content": "dry"},
            {"role": "assistant", "content": "No."},
        ],
    },
]


def make_model(folder: Path, template: str) -> tuple[Any, Any]:
    bpe = tokenizers.ByteLevelBPETokenizer()
    special_tokens = ["<|im_start|>", "<|im_end|>"]
    bpe.train_from_iterator(
        [json.dumps(ROWS)], 300, special_tokens=special_tokens, show_progress=False
    )
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=bpe, eos_token=special_tokens[1], chat_template=template
    )

    config = transformers.Qwen3Config(
        vocab_size=len(tokenizer),
        hidden_size=20,
        intermediate_size=24,
        num_hidden_layers=2,
        num_attention_heads=4,
        num_key_value_heads=2,
        head_dim=8,
        max_position_embeddings=1024,
        eos_token_id=1,
    )
    model = transformers.Qwen3ForCausalLM(config)
    for weights in model.parameters():
        weights.data += 0.2 * torch.randn_like(weights)

    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return model, tokenizer


def split_into_examples(tokenizer: Any, row: dict[str, Any]) -> list[tuple[str, str]]:
    """Returns a (prompt, response) pair for each assistant turn."""
    if isinstance(row.get("prompt"), str):
        return [(row["prompt"], row["completion"] + tokenizer.eos_token)]

    messages = row.get("messages") or row["prompt"] + row["completion"]
    pairs = []
    for index in range(len(row.get("prompt", [])), len(messages)):
        if messages[index]["role"] == "assistant":
            template_options = {"tools": row.get("tools"), "tokenize": False}
            prompt = tokenizer.apply_chat_template(
                messages[:index], add_generation_prompt=True, **template_options
            )
            text = tokenizer.apply_chat_template(messages[: index + 1], **template_options)
            assert text.startswith(prompt)
            pairs.append((prompt, text[len(prompt) :].rstrip()))
    return pairs


def loss_and_accuracy(model: Any, tokenizer: Any) -> tuple[torch.Tensor, float]:
    total_loss = torch.zeros(())
    correct_tokens = 0
    token_count = 0
    for texts in (example for row in ROWS for example in split_into_examples(tokenizer, row)):
        prompt, response = (tokenizer.encode(text) for text in texts)
        labels = torch.tensor([[-100] * len(prompt) + response])
        output = model(input_ids=torch.tensor([prompt + response]), labels=labels)
        total_loss = total_loss + output.loss * len(response)
        correct_tokens += int((output.logits[0, :-1].argmax(-1) == labels[0, 1:]).sum())
        token_count += len(response)
    return total_loss / token_count, correct_tokens / token_count


def main() -> None:
    binary = sys.argv[1]
    folder = Path(sys.argv[2])

    def run_cluster(*args: str) -> Any:
        command = [binary, "--dir", str(folder / "state"), "--json", *args]
        result = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, text=True, check=True)
        return json.loads(result.stdout.splitlines()[-1])

    torch.manual_seed(1)
    torch.set_num_threads(1)
    template = Path(sys.argv[3]).read_text() if sys.argv[3:] else CHAT_TEMPLATE
    model, tokenizer = make_model(folder / "qwen3", template)

    (folder / "rows").mkdir()
    for index, row in enumerate(ROWS):
        (folder / f"rows/{index}.jsonl").write_text(json.dumps(row))
    (folder / "job.toml").write_text(
        'name = "tuned"\nalgorithm = "transformer"\nmodel.from = "tiny"\nstop.max_steps = 1\n'
        'channels = { train = { uri = "rows" }, validation = { uri = "rows" } }\n'
        f'[hyperparameters]\noptimizer = "sgd"\nlearning_rate = {LEARNING_RATE}\nschedule = "constant"\n'
        "warmup_steps = 0\nweight_decay = 0.0\nclip_norm = 0.0\n"
    )

    run_cluster("import", "qwen3", "--name", "tiny")
    samples = run_cluster("data", "check", "job.toml")["samples"]
    assert 1 < samples < sum(len(split_into_examples(tokenizer, row)) for row in ROWS), samples

    batch_args = ["--set", f"batch.global={samples}", "--set", "batch.lanes=1"]
    job_result = run_cluster("submit", "job.toml", "--local", *batch_args)
    run_cluster("export", job_result["model"], "--format", "safetensors", "--output", "exported")

    def compare_metrics(name: str) -> torch.Tensor:
        loss, accuracy = loss_and_accuracy(model, tokenizer)
        cohort_metrics = [job_result["metrics"][f"{name}:{kind}"] for kind in ("loss", "accuracy")]
        print(name, cohort_metrics, [loss.item(), accuracy])
        assert (
            abs(cohort_metrics[0] - loss.item()) < 1e-4 and abs(cohort_metrics[1] - accuracy) < 1e-6
        )
        return loss

    compare_metrics("train").backward()
    torch.optim.SGD(model.parameters(), lr=LEARNING_RATE).step()
    compare_metrics("validation")

    exported = transformers.AutoModelForCausalLM.from_pretrained(folder / "exported")
    assert isinstance(exported, transformers.Qwen3ForCausalLM)
    torch.testing.assert_close(exported.state_dict(), model.state_dict(), atol=1e-5, rtol=0)


if __name__ == "__main__":
    main()
