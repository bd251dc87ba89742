"""Scores a text with `transformers` in f32 on the CPU: score_export.py MODEL_FOLDER TEXT_FILE TOP.

Prints the text's first tokens. For each but the first, it also prints the log-probabilities of that
token and of the TOP most likely ones.
"""

import json
import sys
from pathlib import Path

import torch
import transformers

MAX_TOKENS = 256


def main() -> None:
    folder, text_file, top = sys.argv[1:]
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    length = min(MAX_TOKENS, model.config.max_position_embeddings - 1)
    tokens = tokenizer.encode(Path(text_file).read_text(encoding="utf-8"))[:length]
    with torch.no_grad():
        logprobs = model(torch.tensor([tokens])).logits[0, :-1].log_softmax(-1)

    scores = {
        "tokens": tokens,
        "token_logprobs": logprobs.gather(1, torch.tensor(tokens[1:])[:, None])[:, 0].tolist(),
        "top_logprobs": logprobs.topk(int(top)).values.tolist(),
    }
    print(json.dumps(scores))


if __name__ == "__main__":
    main()
