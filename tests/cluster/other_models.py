"""Deploys tiny models that the built-in engine does not support, and compares them with `transformers`.

Arguments: the `cluster` binary and the cluster folder.
"""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import openai
import torch
import transformers

VOCABULARY = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *"abcdefghijklmnopqrstuvwxyz"]
DEPLOY_ATTEMPTS = 10
MODEL_SIZES = {
    "vocab_size": 31,
    "hidden_size": 32,
    "num_attention_heads": 2,
    "num_hidden_layers": 2,
}
tokenizer = transformers.BertTokenizer(vocab={word: index for index, word in enumerate(VOCABULARY)})
tokenizer.chat_template = "{{ messages[0].content }}"
torch.manual_seed(0)


def cluster(*args):
    return subprocess.check_output([sys.argv[1], "--dir", sys.argv[2], *args], text=True)


def curl(url, body, *options):
    body = body if isinstance(body, str) else json.dumps(body)
    options = options or ("-H", "content-type: application/json")
    return subprocess.check_output(["curl", "-sS", url, "--data-binary", body, *options], text=True)


def save_model(name, model, files):
    folder = Path(sys.argv[2]).with_name(name)
    model.eval().save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    # Add a decoy transformers.py: code that ships with a model must not run.
    for path, document in (files | {"transformers.py": None}).items():
        (folder / path).parent.mkdir(exist_ok=True)
        (folder / path).write_text(json.dumps(document))
    return folder


def deploy(model):
    # Installing PyTorch can take longer than `cluster deploy` waits. Repeating the command waits for the same replica.
    command = [sys.argv[1], "--dir", sys.argv[2], "--json", "deploy", model]
    for _ in range(DEPLOY_ATTEMPTS):
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        if "is still starting after" not in result.stdout + result.stderr:
            break
    assert result.returncode == 0, result

    url = json.loads(result.stdout)["url"]
    return url, openai.OpenAI(base_url=url.replace("/invocations", "/v1"), api_key="none")


neox = transformers.GPTNeoXForCausalLM(transformers.GPTNeoXConfig(**MODEL_SIZES, eos_token_id=None))
url, client = deploy(save_model("neox", neox, {}))
assert "the engine for GPTNeoXForCausalLM is transformers" in cluster("logs", "neox")
tokens = neox.generate(torch.tensor([[5, 6]]), max_new_tokens=8)[0]
expected = tokenizer.decode(tokens, skip_special_tokens=True).removeprefix("a b")
request = {"model": "default", "max_tokens": 8, "temperature": 0}
assert client.completions.create(prompt=[5, 6], **request).choices[0].text == expected

request["messages"], stop = [{"role": "user", "content": "a b"}], expected[5:8]
for options, text in [({}, expected), ({"stop": stop}, expected.split(stop)[0])]:
    chunks = client.chat.completions.create(stream=True, **request, **options)
    assert "".join(chunk.choices[0].delta.content or "" for chunk in chunks) == text
assert (
    json.loads(curl(url, {name: request[name] for name in request if name != "model"}))["text"]
    == expected
)

for key, value, message in [
    ("response_format", {"type": "json_object"}, "a schema"),
    ("num_beams", 2, "`num_beams` is not supported"),
    ("top_p", 2, "`top_p` is 2"),
    ("max_length", 2, "more than the prompt's 2"),
]:
    assert message in curl(f"{client.base_url}chat/completions", request | {key: value})

# An encoder-decoder model, deployed with the TGI image.
config = transformers.T5Config(**MODEL_SIZES, num_decoder_layers=2, decoder_start_token_id=0)
t5 = transformers.T5ForConditionalGeneration(config)
aws = json.loads(cluster("--json", "env"))
archive = shutil.make_archive(folder := save_model("t5", t5, {}), "gztar", folder)
api_url = aws["AWS_ENDPOINT_URL"]
key = "{AWS_ACCESS_KEY_ID}:{AWS_SECRET_ACCESS_KEY}".format(**aws)
options = ["-fu", key, "--aws-sigv4"]
upload_options = ["aws:amz:us-east-1:s3", "-XPUT", "-Hx-amz-content-sha256: UNSIGNED-PAYLOAD"]
for path, body in [("models", ""), ("models/t5.tar.gz", f"@{archive}")]:
    curl(f"{api_url}/{path}", body, *options, *upload_options)

image = "763104351884.dkr.ecr.us-east-1.amazonaws.com/huggingface-pytorch-tgi-inference:2"
container = {"Image": image, "ModelDataUrl": "s3://models/t5.tar.gz"}
options += ["aws:amz:us-east-1:sagemaker", "-Hx-amz-target: SageMaker.CreateModel"]
options += ["-Hcontent-type: application/x-amz-json-1.1"]
curl(api_url, {"ModelName": "tgi", "PrimaryContainer": container}, *options)

url, _ = deploy("tgi")
tokens = t5.generate(torch.tensor([[2, 5, 6, 3]]), max_new_tokens=6, no_repeat_ngram_size=1)[0]
expected = tokenizer.decode(tokens, skip_special_tokens=True)
request = {"inputs": "a b", "parameters": {"max_length": 7, "no_repeat_ngram_size": 1}}
assert expected and json.loads(curl(url, request)) == [{"generated_text": expected}]
events = [json.loads(event) for event in curl(url, request | {"stream": True}).split("data:")[1:]]
assert (
    "".join(event["token"]["text"] for event in events if not event["token"]["special"]) == expected
)

bert = transformers.BertModel(transformers.BertConfig(**MODEL_SIZES))
files = {
    "modules.json": [
        {"name": "0", "path": "", "type": "sentence_transformers.models.Transformer"},
        {"name": "1", "path": "1", "type": "sentence_transformers.models.Pooling"},
    ],
    "1/config.json": {"embedding_dimension": 32, "pooling_mode": "max"},
    "sentence_bert_config.json": {"max_seq_length": 6},
    "config_sentence_transformers.json": {"prompts": {"q": "q "}, "default_prompt_name": "q"},
}

url, client = deploy(folder := save_model("bert", bert.half(), files))
# On a CPU, the server computes in float32, so convert the reference too.
bert.float()
texts = ["a", "b c d e f g", ""]
# The same texts with the default prompt added, truncated to `max_seq_length`.
effective_texts = ["q a", "q b c d", "q"]
expected = torch.stack(
    [bert(**tokenizer(text, return_tensors="pt"))[0][0].amax(0) for text in effective_texts]
)

# By default, the client asks for base64.
for options in [{}, {"encoding_format": "float"}]:
    response = client.embeddings.create(model="any", input=texts, **options)
    assert response.usage.prompt_tokens == 13, response.usage
    torch.testing.assert_close(torch.tensor([item.embedding for item in response.data]), expected)

lines = "\n".join(
    json.dumps({"id": index, "text_inputs": text}) for index, text in enumerate(texts)
)
for line in curl(url, lines, "-Hcontent-type: application/jsonlines").splitlines():
    result = json.loads(line)
    torch.testing.assert_close(torch.tensor(result["embedding"]), expected[result["id"]])
assert result["id"] == 2

assert "must be 32" in curl(f"{client.base_url}embeddings", {"input": "a", "dimensions": 8})
assert "are treated as one text" in curl(url, "a\nb", "-iHcontent-type: application/x-text")
result = json.loads(cluster("--json", "predict", "bert", "--text", "a"))
torch.testing.assert_close(torch.tensor(result["embedding"]), expected[0])

# A __pycache__ in the source tree would make cargo rebuild the binary.
sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).parents[2] / "python"))
from cohort.serving import pipelines

pipelines.check_trained(transformers.pipeline("feature-extraction", str(folder)))
try:
    pipelines.check_trained(transformers.pipeline("text-classification", str(folder)))
except pipelines.Unusable as error:
    assert "no weights `classifier.bias`" in str(error), error
else:
    raise AssertionError("random classes are served")

# JumpStart's handlers accept TGI's parameters, too.
from cohort.serving.hub.forms import HubHandlers

pipeline = pipelines.Seq2SeqPipeline(t5, tokenizer, pipelines.SEQUENCE, "generated_text")
t5.name_or_path = str(folder.with_name("t5"))
handlers = HubHandlers(pipeline)


def generate(**parameters):
    body = {"inputs": "a b", "parameters": {"max_new_tokens": 8, "do_sample": True, **parameters}}
    request = handlers.decode(json.dumps(body).encode(), "application/json", pipeline)
    return handlers.predict(request, pipeline)[0]["generated_text"]


sample = generate(seed=1, details=False)
assert sample != generate(seed=2)
assert generate(seed=1, return_full_text=True) == "a b" + sample
