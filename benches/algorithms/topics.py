"""Compares LDA with scikit-learn, and NTM and IP Insights with plain PyTorch training loops.

The NTM baseline is the model of Miao, Yu and Blunsom (2016) with the same sizes. AWS has published no paper on IP
Insights, so that baseline follows the AWS guide: hashed entities and IP prefix embeddings. Its data pairs network
owners with their addresses, rather than logins. Baseline times include imports.

Requires torch, scikit-learn, pandas, and the data from `fetch.py review-words networks`.
"""

import functools
import ipaddress
import math
import zlib
from pathlib import Path
from typing import Any

import pair

TOPICS = 20
EPOCHS = 30
EMBEDDING_DIM = 64
BATCH_SIZE = 2000
HASH_BUCKETS = 1 << 16


def build_job(algorithm: str, folder: str, held: str, **settings: int) -> str:
    lines = [f'algorithm = "{algorithm}"']
    for channel, name in ("train", "train"), (held, "test"):
        lines.append(f'channels.{channel}.uri = "{{data}}/{folder}/{name}.csv"')
    return "\n".join(lines + [f"hyperparameters.{name} = {it}" for name, it in settings.items()])


def load_documents(data: Path) -> list[Any]:
    import pandas

    files = (data / f"review-words/{name}.csv" for name in ("train", "test"))
    return [it[it.any(axis=1)] for it in (pandas.read_csv(it).to_numpy("float32") for it in files)]


def lda_baseline(data: Path, clock: pair.Clock) -> float:
    clock.start()
    import numpy
    from scipy import sparse, special
    from sklearn.decomposition import LatentDirichletAllocation

    # The online method needs far fewer passes than the default batch method.
    model = LatentDirichletAllocation(TOPICS, learning_method="online", max_iter=4, random_state=0)
    # scikit-learn is slower with float32.
    train, held_out = (it.astype(float) for it in load_documents(data))
    gamma = model.fit(sparse.csr_matrix(train)).transform(held_out, normalize=False)
    clock.stop()

    # scikit-learn's perplexity includes the topic prior, so compute the bound for the documents alone.
    beta = model.components_ / model.components_.sum(axis=1, keepdims=True)
    alpha = 1 / TOPICS
    expected_log_theta = special.digamma(gamma) - special.digamma(gamma.sum(axis=1, keepdims=True))
    bound = (held_out * numpy.log(numpy.exp(expected_log_theta) @ beta)).sum() - special.gammaln(
        gamma.sum(1)
    ).sum()
    bound += (
        (alpha - gamma) * expected_log_theta + special.gammaln(gamma) - math.lgamma(alpha)
    ).sum()
    return math.exp(-bound / held_out.sum())


def ntm_baseline(data: Path, clock: pair.Clock) -> float:
    clock.start()
    import torch
    from torch.nn import Linear, ReLU, Sequential

    torch.manual_seed(0)
    train, held_out = map(torch.from_numpy, load_documents(data))
    vocab_size = train.shape[1]
    losses = []
    encoder = Sequential(
        Linear(vocab_size, 64), ReLU(), Linear(64, 64), ReLU(), Linear(64, 2 * TOPICS)
    )
    decoder = Linear(TOPICS, vocab_size)

    def loss(counts: Any) -> Any:
        mean, log_variance = encoder(counts).chunk(2, dim=1)
        log_probs = decoder(mean + torch.randn_like(mean) * (log_variance / 2).exp()).log_softmax(1)
        return (
            (mean**2 + log_variance.exp() - log_variance - 1).sum(1) / 2
            - (counts * log_probs).sum(1)
        ).mean()

    optimizer = torch.optim.Adam([*encoder.parameters(), *decoder.parameters()], 0.01)
    for _ in range(EPOCHS):
        for batch in torch.utils.data.DataLoader(train, 256, shuffle=True):
            optimizer.zero_grad()
            loss(batch).backward()
            optimizer.step()
        losses.append(float(loss(held_out).item()))
    return min(losses)


def ip_insights_baseline(data: Path, clock: pair.Clock) -> float:
    clock.start()
    import pandas
    import torch
    from sklearn.metrics import roc_auc_score

    def read_split(name: str) -> Any:
        rows = pandas.read_csv(data / f"networks/{name}.csv").to_numpy()
        keys = [
            (zlib.crc32(owner.encode()), int(ipaddress.ip_address(address)))
            for owner, address in rows
        ]
        return torch.tensor(keys)

    torch.manual_seed(0)
    train = read_split("train")
    held_out = read_split("test")
    aucs = []
    owner_embeddings = torch.nn.Embedding(HASH_BUCKETS // 4, EMBEDDING_DIM)
    prefix_embeddings = torch.nn.EmbeddingBag(HASH_BUCKETS, EMBEDDING_DIM)
    model = torch.nn.ModuleList(
        [
            owner_embeddings,
            prefix_embeddings,
            layer := torch.nn.Linear(EMBEDDING_DIM, EMBEDDING_DIM),
        ]
    )
    for table in owner_embeddings, prefix_embeddings:
        torch.nn.init.normal_(table.weight, std=0.1)

    def score_with_negatives(rows: Any) -> tuple[Any, Any]:
        true_addresses = rows[:, 1]
        count = len(rows)
        addresses = torch.cat(
            [
                true_addresses,
                torch.randint(1 << 32, (count,)),
                true_addresses[torch.randperm(count)],
            ]
        )
        # Take the /8, /16 and /24 prefixes. The leading 1 bit keeps prefixes of different lengths distinct.
        prefixes = (addresses[:, None] | 1 << 32) >> torch.tensor([24, 16, 8])
        vectors = layer(prefix_embeddings(prefixes % (HASH_BUCKETS - 15)))
        logits = (owner_embeddings(rows[:, 0].repeat(3) % (HASH_BUCKETS // 4)) * vectors).sum(1)
        return logits, (torch.arange(3 * count) < count).float()

    optimizer = torch.optim.Adam(model.parameters(), 0.01, weight_decay=1e-5)
    for _ in range(10):
        for batch in train[torch.randperm(len(train))].split(BATCH_SIZE):
            optimizer.zero_grad()
            torch.nn.functional.binary_cross_entropy_with_logits(
                *score_with_negatives(batch)
            ).backward()
            optimizer.step()
        logits, labels = score_with_negatives(held_out)
        aucs.append(float(roc_auc_score(labels, logits.detach())))
    return max(aucs)


def perplexity(data: Path, result: dict[str, Any]) -> float:
    # `pwll` is the per-word log-likelihood.
    return math.exp(-result["metrics"]["test:pwll"])


if __name__ == "__main__":
    lda = build_job("lda", "review-words", "test", num_topics=TOPICS)
    no_early_stopping = {"epochs": EPOCHS, "num_patience_epochs": EPOCHS}
    ntm = build_job("ntm", "review-words", "validation", num_topics=TOPICS, **no_early_stopping)
    ip_insights = build_job(
        "ipinsights", "networks", "validation", vector_dim=EMBEDDING_DIM, mini_batch_size=BATCH_SIZE
    )
    loss_metric = "validation:total_loss"
    auc_metric = "validation:discriminator_auc"
    # A minimum speedup of 0.91 lets Cohort take 10 % longer. The boolean in each case below is `higher_is_better`.
    build_case = functools.partial(pair.Case, target=0.91, installs=True)
    pair.main(
        build_case("lda", lda, {"sklearn": lda_baseline}, "perplexity", False, score=perplexity),
        build_case("ntm", ntm, {"PyTorch": ntm_baseline}, loss_metric, False),
        build_case("ipinsights", ip_insights, {"PyTorch": ip_insights_baseline}, auc_metric, True),
    )
