"""Deploys tiny models that the built-in engine lacks, and compares them with `transformers`.

Arguments: the program, and the folder of a cluster.
"""

import json
import subprocess
import sys
from pathlib import Path

import httpx
import openai
import torch
import transformers
from langchain_openai import OpenAIEmbeddings

WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *"abcdefghijklmnopqrstuvwxyz"]
SIZES = {
    "vocab_size": len(WORDS),
    "hidden_size": 32,
    "num_attention_heads": 2,
    "num_hidden_layers": 2,
}
tokenizer = transformers.BertTokenizer(vocab={word: at for at, word in enumerate(WORDS)})
tokenizer.chat_template = "{{ messages[0].content }}"
torch.manual_seed(0)


def deploy(name, model, files):
    folder, cluster = (
        Path(sys.argv[2]).with_name(name),
        [sys.argv[1], "--dir", sys.argv[2], "--json"],
    )
    model.eval().save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    for path, document in files.items():
        (folder / path).parent.mkdir(exist_ok=True)
        (folder / path).write_text(json.dumps(document))
    url = json.loads(subprocess.check_output([*cluster, "deploy", folder, "--name", name]))["url"]
    return url, openai.OpenAI(base_url=url.replace("/invocations", "/v1"), api_key="none")


neox = transformers.GPTNeoXForCausalLM(transformers.GPTNeoXConfig(**SIZES, eos_token_id=None))
url, client = deploy("neox", neox, {})
tokens = neox.generate(torch.tensor([[5, 6]]), max_new_tokens=8)[0]
expected = tokenizer.decode(tokens, skip_special_tokens=True).removeprefix("a b")
asked = {"model": "default", "max_tokens": 8, "temperature": 0}
assert expected and client.completions.create(prompt=[5, 6], **asked).choices[0].text == expected
asked["messages"] = [{"role": "user", "content": "a b"}]
parts = [
    it.choices[0].delta.content or "" for it in client.chat.completions.create(stream=True, **asked)
]
assert "".join(parts) == expected, parts
assert httpx.post(url, json=asked | {"model": None}).json()["text"] == expected
refused = httpx.post(
    f"{client.base_url}chat/completions", json=asked | {"response_format": {"type": "json_object"}}
)
assert refused.status_code == 400 and "a schema" in refused.text, refused.text

bert = transformers.BertModel(transformers.BertConfig(**SIZES))
kinds = {"": "Transformer", "1": "Pooling"}
files = {
    "modules.json": [
        {"name": it, "path": path, "type": f"sentence_transformers.models.{it}"}
        for path, it in kinds.items()
    ],
    "1/config.json": {"embedding_dimension": 32, "pooling_mode": "max"},
    "sentence_bert_config.json": {"max_seq_length": 6},
    "config_sentence_transformers.json": {
        "prompts": {"query": "q "},
        "default_prompt_name": "query",
    },
}
url, client = deploy("bert", bert, files)
texts = ["a", "b c d e f g"]
expected = [bert(**tokenizer(it, return_tensors="pt"))[0][0].amax(0) for it in ("q a", "q b c d")]
answer = client.embeddings.create(model="any", input=texts)
assert answer.usage.prompt_tokens == 10, answer.usage
chain = OpenAIEmbeddings(
    base_url=str(client.base_url), api_key="none", check_embedding_ctx_length=False
)
jumpstart = httpx.post(url, json={"text_inputs": texts, "mode": "embedding"}).json()["embedding"]
for found in ([it.embedding for it in answer.data], chain.embed_documents(texts), jumpstart):
    torch.testing.assert_close(torch.tensor(found), torch.stack(expected))
