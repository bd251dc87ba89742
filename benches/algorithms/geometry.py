"""Compares K-Means, PCA and k-NN with scikit-learn and faiss on Fashion-MNIST. See pair.py for usage.

Requires scikit-learn and faiss-cpu. Every run reads both splits, trains, and scores the test split.
"""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pair

CLUSTERS = 100
COMPONENTS = 50
NEIGHBOURS = 5
CHANNELS = """[channels]
train = { uri = "{data}/fashion-mnist/train.csv" }
test = { uri = "{data}/fashion-mnist/test.csv" }
"""


def start_clock_and_load(data: Path, clock: pair.Clock) -> tuple[Any, Any, Any, Any]:
    """Starts the clock and returns (train rows, train labels, test rows, test labels)."""
    import numpy

    def read_split(name: str) -> tuple[Any, Any]:
        # Parsing directly to uint8 takes half the CPU time of pyarrow.
        table = numpy.loadtxt(data / "fashion-mnist" / name, "uint8", delimiter=",", skiprows=1)
        return table[:, 1:].astype("float32"), table[:, 0]

    clock.start()
    return *read_split("train.csv"), *read_split("test.csv")


def sklearn_kmeans(name: str) -> Callable[[Path, pair.Clock], float]:
    def run_baseline(data: Path, clock: pair.Clock) -> float:
        import sklearn.cluster

        train, _, test, _ = start_clock_and_load(data, clock)
        model = getattr(sklearn.cluster, name)(CLUSTERS, random_state=0).fit(train)
        return float(-model.score(test) / len(test))

    return run_baseline


def faiss_kmeans(data: Path, clock: pair.Clock) -> float:
    import faiss

    train, _, test, _ = start_clock_and_load(data, clock)
    model = faiss.Kmeans(train.shape[1], CLUSTERS)
    model.train(train)
    return float(model.assign(test)[0].mean())


def explained_variance(projected: Any, centred: Any) -> float:
    return float((projected**2).sum(dtype="float64") / (centred**2).sum(dtype="float64"))


def sklearn_pca(data: Path, clock: pair.Clock) -> float:
    from sklearn.decomposition import PCA

    train, _, test, _ = start_clock_and_load(data, clock)
    model = PCA(COMPONENTS).fit(train)
    projected = model.transform(test)
    clock.stop()
    return explained_variance(projected, test - model.mean_)


def faiss_pca(data: Path, clock: pair.Clock) -> float:
    import faiss

    train, _, test, _ = start_clock_and_load(data, clock)
    model = faiss.PCAMatrix(train.shape[1], COMPONENTS)
    model.train(train)
    projected = model.apply(test)
    clock.stop()
    return explained_variance(projected, test - faiss.vector_to_array(model.mean))


def sklearn_knn(data: Path, clock: pair.Clock) -> float:
    from sklearn.neighbors import KNeighborsClassifier

    train, labels, test, test_labels = start_clock_and_load(data, clock)
    return float(KNeighborsClassifier(NEIGHBOURS).fit(train, labels).score(test, test_labels))


def faiss_knn(data: Path, clock: pair.Clock) -> float:
    import faiss
    import numpy

    train, labels, test, test_labels = start_clock_and_load(data, clock)
    _, nearest = faiss.knn(test, train, NEIGHBOURS)
    votes = (labels[nearest][:, :, None] == numpy.arange(10)).sum(axis=1)
    return float((votes.argmax(axis=1) == test_labels).mean())


def build_job(algorithm: str, settings: str) -> str:
    return f'algorithm = "{algorithm}"\n{CHANNELS}[hyperparameters]\n{settings}'


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    # In each case, `target` is Cohort's minimum speedup over the other libraries.
    pair.main(
        pair.Case(
            name="kmeans",
            job=build_job("kmeans", f"k = {CLUSTERS}"),
            peers={
                "scikit-learn": sklearn_kmeans("KMeans"),
                "scikit-learn, mini-batches": sklearn_kmeans("MiniBatchKMeans"),
                "faiss": faiss_kmeans,
            },
            # The mean squared distance to the nearest cluster centre.
            metric="test:msd",
            higher_is_better=False,
            target=1.2,
        ),
        pair.Case(
            name="pca",
            job=build_job("pca", f"num_components = {COMPONENTS}"),
            peers={"scikit-learn": sklearn_pca, "faiss": faiss_pca},
            metric="test:explained_variance",
            higher_is_better=True,
            target=1.2,
        ),
        pair.Case(
            name="knn",
            job=build_job("knn", f'predictor_type = "classifier"\nk = {NEIGHBOURS}'),
            peers={"scikit-learn": sklearn_knn, "faiss": faiss_knn},
            metric="test:accuracy",
            higher_is_better=True,
            target=1.2,
        ),
    )
