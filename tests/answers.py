"""Compares one step on packed conversations with `transformers`, for a small random Qwen3.

Usage: answers.py CLUSTER FOLDER [TEMPLATE]. There, each answer is an example by itself, whose prompt has
labels of -100. Compares the loss, the accuracy, the exported weights and the loss of the validation.
"""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import tokenizers
import torch
import transformers

# Only the last answer keeps its thought.
TEMPLATE = (
    "{% if tools %}<|im_start|>system\n{{ tools | tojson }}<|im_end|>\n{% endif %}"
    "{% for m in messages %}<|im_start|>{{ m.role }}\n"
    "{{ m.content if loop.last else m.content.split('</think>')[-1] }}"
    "{% for call in m.tool_calls or [] %}<tool_call>\n{{ call.function | tojson }}\n</tool_call>"
    "{% endfor %}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
CITY = {"type": "object", "properties": {"city": {"type": "string"}}}
TOOLS = [{"type": "function", "function": {"name": "weather", "parameters": CITY}}]
CALL = {"type": "function", "function": {"name": "weather", "arguments": {"city": "Köln"}}}
RATE = 0.5


def talk(*contents: str) -> list[dict[str, Any]]:
    roles = ["user", "assistant"]
    return [{"role": roles[at % 2], "content": text} for at, text in enumerate(contents)]


ROWS: list[dict[str, Any]] = [
    {"messages": talk("Hello", "Good day.", "How are you?", "Well, thank you.")},
    {"messages": talk("2 + 2?", "<think>Two pairs.</think>4", "And 1 more?", "5")},
    {"messages": [{"role": "system", "content": "Be brief."}, *talk("Why? " * 30, "So.")]},
    {"prompt": talk("One", "1", "Two"), "completion": [{"role": "assistant", "content": "2"}]},
    {"prompt": "The hen is ", "completion": "here"},
    {
        "tools": TOOLS,
        "messages": [
            *talk("Rain?"),
            {"role": "assistant", "content": "", "tool_calls": [CALL]},
            {"role": "tool", "content": "dry"},
            {"role": "assistant", "content": "No."},
        ],
    },
]


def make_model(folder: Path, template: str) -> tuple[Any, Any]:
    bpe = tokenizers.ByteLevelBPETokenizer()
    special = ["<|im_start|>", "<|im_end|>"]
    bpe.train_from_iterator([json.dumps(ROWS)], 300, special_tokens=special, show_progress=False)
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=bpe, eos_token=special[1], chat_template=template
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


def examples(tokenizer: Any, row: dict[str, Any]) -> list[tuple[str, str]]:
    """Each answer with its prompt."""
    if isinstance(row.get("prompt"), str):
        return [(row["prompt"], row["completion"] + tokenizer.eos_token)]
    messages = row.get("messages") or row["prompt"] + row["completion"]
    found = []
    for at in range(len(row.get("prompt", [])), len(messages)):
        if messages[at]["role"] == "assistant":
            how = {"tools": row.get("tools"), "tokenize": False}
            prompt = tokenizer.apply_chat_template(messages[:at], add_generation_prompt=True, **how)
            text = tokenizer.apply_chat_template(messages[: at + 1], **how)
            assert text.startswith(prompt)
            found.append((prompt, text[len(prompt) :].rstrip()))
    return found


def loss_and_accuracy(model: Any, tokenizer: Any) -> tuple[torch.Tensor, float]:
    total, right, count = torch.zeros(()), 0, 0
    for texts in (example for row in ROWS for example in examples(tokenizer, row)):
        prompt, answer = (tokenizer.encode(text) for text in texts)
        labels = torch.tensor([[-100] * len(prompt) + answer])
        output = model(input_ids=torch.tensor([prompt + answer]), labels=labels)
        total = total + output.loss * len(answer)
        right += int((output.logits[0, :-1].argmax(-1) == labels[0, 1:]).sum())
        count += len(answer)
    return total / count, right / count


def main() -> None:
    program, folder = sys.argv[1], Path(sys.argv[2])

    def cluster(*words: str) -> Any:
        command = [program, "--dir", str(folder / "state"), "--json", *words]
        ended = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, text=True, check=True)
        return json.loads(ended.stdout.splitlines()[-1])

    torch.manual_seed(1)
    torch.set_num_threads(1)
    template = Path(sys.argv[3]).read_text() if sys.argv[3:] else TEMPLATE
    model, tokenizer = make_model(folder / "qwen3", template)
    (folder / "rows").mkdir()
    for at, row in enumerate(ROWS):
        (folder / f"rows/{at}.jsonl").write_text(json.dumps(row))
    (folder / "job.toml").write_text(
        'name = "tuned"\nalgorithm = "transformer"\nmodel.from = "tiny"\nstop.max_steps = 1\n'
        'channels = { train = { uri = "rows" }, validation = { uri = "rows" } }\n'
        f'[hyperparameters]\noptimizer = "sgd"\nlearning_rate = {RATE}\nschedule = "constant"\n'
        "warmup_steps = 0\nweight_decay = 0.0\nclip_norm = 0.0\n"
    )
    cluster("import", "qwen3", "--name", "tiny")
    samples = cluster("data", "check", "job.toml")["samples"]
    assert 1 < samples < sum(len(examples(tokenizer, row)) for row in ROWS), samples
    batch = ["--set", f"batch.global={samples}", "--set", "batch.lanes=1"]
    ended = cluster("submit", "job.toml", "--local", *batch)
    cluster("export", ended["model"], "--format", "safetensors", "--output", "exported")

    def compare(name: str) -> torch.Tensor:
        loss, accuracy = loss_and_accuracy(model, tokenizer)
        ours = [ended["metrics"][f"{name}:{kind}"] for kind in ("loss", "accuracy")]
        print(name, ours, [loss.item(), accuracy])
        assert abs(ours[0] - loss.item()) < 1e-4 and abs(ours[1] - accuracy) < 1e-6
        return loss

    compare("train").backward()
    torch.optim.SGD(model.parameters(), lr=RATE).step()
    compare("validation")
    exported = transformers.AutoModelForCausalLM.from_pretrained(folder / "exported")
    assert isinstance(exported, transformers.Qwen3ForCausalLM)
    torch.testing.assert_close(exported.state_dict(), model.state_dict(), atol=1e-5, rtol=0)


if __name__ == "__main__":
    main()
