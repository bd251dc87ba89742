"""Compares the Object2Vec, Seq2Seq and Semantic Segmentation examples with plain PyTorch.

Each baseline is written for this script and shares no code with Cohort. It uses the example's model sizes, batches,
steps, average learning rate and validation frequency, and its time includes its imports. Each round has other random
numbers on both sides. They move the segmentation's mIOU by about 0.06, so compare its quality over many rounds.

Requires torch, torchvision, timm, and the data from `fetch.py movie-pairs sounds nuclei`.
"""

import itertools
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pair


def build_case(name: str, peer: Any, metric: str, target: float) -> pair.Case:
    text = (pair.DATA.parent / f"{name}.toml").read_text().replace('"data/', '"{data}/')
    text = re.sub(r"(?m)^(name|bleu_sample_size) = .*", "", text)
    higher_is_better = "error" not in metric
    peers = {"PyTorch": peer}
    return pair.Case(
        name, text, peers, metric, higher_is_better, target, installs=True, varies_seed=True
    )


def read_splits(folder: Path) -> list[list[Any]]:
    return [[*map(json.loads, (folder / f"{it}.jsonl").open())] for it in ("train", "test")]


def train_epochs(
    model: Any, learning_rate: float, epochs: int, rows: Any, batch_size: int, loss: Any
) -> Iterator[int]:
    """Trains the model, yielding after each epoch of at most 1,000 steps."""
    import torch

    optimizer = torch.optim.Adam(model.parameters(), learning_rate, fused=True)
    loader = torch.utils.data.DataLoader(rows, batch_size, shuffle=True, collate_fn=list)
    for epoch in range(epochs):
        model.train().requires_grad_(True)
        for batch in itertools.islice(loader, 1000):
            optimizer.zero_grad()
            loss(batch).backward()
            optimizer.step()
        model.eval().requires_grad_(False)
        yield epoch


def object2vec_baseline(data: Path, clock: pair.Clock) -> float:
    clock.start()
    import torch
    from torch import nn

    towers = [nn.Sequential(nn.Embedding(1683, 32), nn.Linear(32, 32)) for _ in range(2)]
    for tower in towers:
        nn.init.normal_(tower[0].weight, std=0.1)
    head = nn.Sequential(
        nn.Linear(128, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 1)
    )

    def loss(rows: list[Any]) -> Any:
        u, v = (towers[side](torch.tensor([it[f"in{side}"][0] for it in rows])) for side in (0, 1))
        predicted_ratings = head(torch.cat([u * v, u, v, (u - v).abs()], 1))[:, 0] + 3.5
        return (predicted_ratings - torch.tensor([it["label"] for it in rows])).square().mean()

    train, test = read_splits(data / "movie-pairs")
    epochs = train_epochs(nn.ModuleList([*towers, head]), 0.002, 4, train, 256, loss)
    return min(float(loss(test)) for _ in epochs)


def seq2seq_baseline(data: Path, clock: pair.Clock) -> float:
    """Trains an LSTM with Luong attention and input feeding, as in Sockeye, the basis of SageMaker's Seq2Seq."""
    clock.start()
    import torch
    from torch import nn
    from torch.nn.utils import rnn

    (train, test), vocabulary = read_splits(data / "sounds"), {"<pad>": 0}
    encoder = nn.LSTM(64, 64, bidirectional=True)
    decoder = nn.LSTMCell(192, 128)
    key_projection = nn.Linear(128, 128)
    attention_projection = nn.Linear(256, 128)
    embedding = nn.Embedding(70, 64)
    output = nn.Linear(128, 70)

    def encode_and_pad(texts: list[str]) -> Any:
        rows = [
            [vocabulary.setdefault(it, len(vocabulary)) for it in text.split()] for text in texts
        ]
        return rnn.pad_sequence([torch.tensor(it) for it in rows])

    def predict(rows: list[Any]) -> tuple[Any, Any]:
        source = encode_and_pad([it["source"] for it in rows])
        # `<` and `>` are the start and end tokens.
        target = encode_and_pad([f"< {it['target']} >" for it in rows])
        packed = rnn.pack_padded_sequence(
            embedding(source), (source > 0).sum(0), enforce_sorted=False
        )
        packed, final_state = encoder(packed)
        memory = rnn.pad_packed_sequence(packed)[0]
        state = [torch.cat([*it], 1) for it in final_state]

        keys = key_projection(memory)
        attention_outputs = [torch.zeros(len(rows), 128)]
        for inputs in embedding(target[:-1]):
            state = decoder(torch.cat([inputs, attention_outputs[-1]], 1), state)
            weights = (keys * state[0]).sum(2).masked_fill(source == 0, -1e9).softmax(0)
            attention_outputs.append(
                attention_projection(
                    torch.cat([state[0], (weights[..., None] * memory).sum(0)], 1)
                ).tanh()
            )
        return output(torch.stack(attention_outputs[1:]))[target[1:] > 0], target[1:][
            target[1:] > 0
        ]

    model = nn.ModuleList(
        [encoder, decoder, embedding, key_projection, attention_projection, output]
    )
    next(train_epochs(model, 0.003, 1, train, 64, lambda it: nn.CrossEntropyLoss()(*predict(it))))
    logits, labels = predict(test)
    return float((logits.argmax(1) == labels).float().mean())


def segmentation_baseline(data: Path, clock: pair.Clock) -> float:
    """Trains torchvision's FCN with the transforms from its reference recipe."""
    clock.start()
    import timm
    import torch
    from torchvision import io, tv_tensors
    from torchvision.models.segmentation.fcn import FCNHead
    from torchvision.transforms import v2

    def load(name: str) -> Iterator[Any]:
        for path in sorted((data / "nuclei" / name).iterdir()):
            mask = io.decode_image(data / f"nuclei/{name}_annotation" / path.name)[0]
            yield (io.decode_image(path, "RGB") / 255 - 0.45) / 0.225, tv_tensors.Mask(mask)

    def predict(rows: Any) -> tuple[Any, Any]:
        images, masks = map(torch.stack, zip(*rows, strict=True))
        return v2.functional.resize(head(backbone.forward_features(images)), [64, 64]), masks.long()

    backbone = timm.create_model("resnet18.a1_in1k", True, output_stride=8)
    head = FCNHead(512, 2)
    augment = v2.Compose([v2.RandomResize(64, 256), v2.RandomHorizontalFlip(), v2.RandomCrop(64)])
    model = torch.nn.ModuleList([backbone, head])
    loss = torch.nn.CrossEntropyLoss()
    validation = [
        (v2.functional.resize(image, [128, 128]), mask) for image, mask in load("validation")
    ]

    for _ in train_epochs(
        model, 3e-3, 4, [*load("train")], 4, lambda it: loss(*predict(map(augment, it)))
    ):
        logits, true_masks = predict(validation)

    masks = [(logits.argmax(1) == class_id, true_masks == class_id) for class_id in (0, 1)]
    return float(
        sum((predicted & actual).sum() / (predicted | actual).sum() for predicted, actual in masks)
        / 2
    )


if __name__ == "__main__":
    pair.TOLERANCE = 0.02
    pair.main(
        build_case("object2vec", object2vec_baseline, "validation:mean_squared_error", 1),
        # Seq2Seq may take 10 % longer.
        build_case("seq2seq", seq2seq_baseline, "validation:accuracy", 0.91),
        build_case("semantic-segmentation", segmentation_baseline, "validation:mIOU", 1),
    )
