"""LDA beside scikit-learn; NTM and IP Insights beside plain loops of PyTorch.

The peer of NTM is the model of Miao, Yu and Blunsom (2016) with the same sizes. AWS has published no
paper on IP Insights, so its peer follows the guide: hashed entities, and vectors of prefixes. Its data
are no logins, but owners of networks with their addresses. The peers' times include their imports.

Needs torch, scikit-learn and pandas, and `fetch.py review-words networks`.
"""

import functools
import ipaddress
import math
import zlib
from pathlib import Path
from typing import Any

import pair

TOPICS, EPOCHS, SIZE, BATCH, SLOTS = 20, 30, 64, 2000, 1 << 16


def job(algorithm: str, folder: str, held: str, **settings: int) -> str:
    lines = [f'algorithm = "{algorithm}"']
    for channel, name in ("train", "train"), (held, "test"):
        lines.append(f'channels.{channel}.uri = "{{data}}/{folder}/{name}.csv"')
    return "\n".join(lines + [f"hyperparameters.{name} = {it}" for name, it in settings.items()])


def documents(data: Path) -> list[Any]:
    import pandas

    files = (data / f"review-words/{name}.csv" for name in ("train", "test"))
    return [it[it.any(axis=1)] for it in (pandas.read_csv(it).to_numpy("float32") for it in files)]


def scikit_learn(data: Path, clock: pair.Clock) -> float:
    clock.start()
    import numpy
    from scipy import sparse, special
    from sklearn.decomposition import LatentDirichletAllocation

    # Its online method needs far fewer passes than the usual one.
    model = LatentDirichletAllocation(TOPICS, learning_method="online", max_iter=4, random_state=0)
    # It is slower with float32.
    train, held = (it.astype(float) for it in documents(data))
    gamma = model.fit(sparse.csr_matrix(train)).transform(held, normalize=False)
    clock.stop()
    # Its own perplexity includes the prior of the topics. This is the bound of the documents alone.
    beta, alpha = model.components_ / model.components_.sum(axis=1, keepdims=True), 1 / TOPICS
    logs = special.digamma(gamma) - special.digamma(gamma.sum(axis=1, keepdims=True))
    bound = (held * numpy.log(numpy.exp(logs) @ beta)).sum() - special.gammaln(gamma.sum(1)).sum()
    bound += ((alpha - gamma) * logs + special.gammaln(gamma) - math.lgamma(alpha)).sum()
    return math.exp(-bound / held.sum())


def autoencoder(data: Path, clock: pair.Clock) -> float:
    clock.start()
    import torch
    from torch.nn import Linear, ReLU, Sequential

    torch.manual_seed(0)
    train, held = map(torch.from_numpy, documents(data))
    width, losses = train.shape[1], []
    encoder = Sequential(Linear(width, 64), ReLU(), Linear(64, 64), ReLU(), Linear(64, 2 * TOPICS))
    decoder = Linear(TOPICS, width)

    def loss(counts: Any) -> Any:
        mean, spread = encoder(counts).chunk(2, dim=1)
        logs = decoder(mean + torch.randn_like(mean) * (spread / 2).exp()).log_softmax(1)
        return ((mean**2 + spread.exp() - spread - 1).sum(1) / 2 - (counts * logs).sum(1)).mean()

    optimizer = torch.optim.Adam([*encoder.parameters(), *decoder.parameters()], 0.01)
    for _ in range(EPOCHS):
        for batch in torch.utils.data.DataLoader(train, 256, shuffle=True):
            optimizer.zero_grad()
            loss(batch).backward()
            optimizer.step()
        losses.append(float(loss(held).item()))
    return min(losses)


def embeddings(data: Path, clock: pair.Clock) -> float:
    clock.start()
    import pandas
    import torch
    from sklearn.metrics import roc_auc_score

    def read(name: str) -> Any:
        rows = pandas.read_csv(data / f"networks/{name}.csv").to_numpy()
        keys = [(zlib.crc32(who.encode()), int(ipaddress.ip_address(it))) for who, it in rows]
        return torch.tensor(keys)

    torch.manual_seed(0)
    train, held, areas = read("train"), read("test"), []
    owners, parts = torch.nn.Embedding(SLOTS // 4, SIZE), torch.nn.EmbeddingBag(SLOTS, SIZE)
    model = torch.nn.ModuleList([owners, parts, layer := torch.nn.Linear(SIZE, SIZE)])
    for table in owners, parts:
        torch.nn.init.normal_(table.weight, std=0.1)

    def scores(rows: Any) -> tuple[Any, Any]:
        true, count = rows[:, 1], len(rows)
        addresses = torch.cat([true, torch.randint(1 << 32, (count,)), true[torch.randperm(count)]])
        prefixes = (addresses[:, None] | 1 << 32) >> torch.tensor([24, 16, 8])
        vectors = layer(parts(prefixes % (SLOTS - 15)))
        found = (owners(rows[:, 0].repeat(3) % (SLOTS // 4)) * vectors).sum(1)
        return found, (torch.arange(3 * count) < count).float()

    optimizer = torch.optim.Adam(model.parameters(), 0.01, weight_decay=1e-5)
    for _ in range(10):
        for batch in train[torch.randperm(len(train))].split(BATCH):
            optimizer.zero_grad()
            torch.nn.functional.binary_cross_entropy_with_logits(*scores(batch)).backward()
            optimizer.step()
        found, labels = scores(held)
        areas.append(float(roc_auc_score(labels, found.detach())))
    return max(areas)


def perplexity(data: Path, result: dict[str, Any]) -> float:
    return math.exp(-result["metrics"]["test:pwll"])


if __name__ == "__main__":
    lda = job("lda", "review-words", "test", num_topics=TOPICS)
    whole = {"epochs": EPOCHS, "num_patience_epochs": EPOCHS}
    ntm = job("ntm", "review-words", "validation", num_topics=TOPICS, **whole)
    ips = job("ipinsights", "networks", "validation", vector_dim=SIZE, mini_batch_size=BATCH)
    loss, area = "validation:total_loss", "validation:discriminator_auc"
    case = functools.partial(pair.Case, target=0.91, installs=True)
    pair.main(
        case("lda", lda, {"sklearn": scikit_learn}, "perplexity", False, score=perplexity),
        case("ntm", ntm, {"PyTorch": autoencoder}, loss, False),
        case("ipinsights", ips, {"PyTorch": embeddings}, area, True),
    )
