"""K-Means, PCA and k-NN on Fashion-MNIST, beside scikit-learn and faiss. See pair.py.

Needs scikit-learn and faiss-cpu. Every run reads the training and the test rows, trains,
and scores the test rows.
"""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pair

CLUSTERS, COMPONENTS, NEIGHBOURS = 100, 50, 5
CHANNELS = """[channels]
train = { uri = "{data}/fashion-mnist/train.csv" }
test = { uri = "{data}/fashion-mnist/test.csv" }
"""


def start(data: Path, clock: pair.Clock) -> tuple[Any, Any, Any, Any]:
    """Starts the clock, and returns the rows and labels of training and test."""
    import numpy

    def read(name: str) -> tuple[Any, Any]:
        # Reading bytes this way takes half the processor time of pyarrow.
        table = numpy.loadtxt(data / "fashion-mnist" / name, "uint8", delimiter=",", skiprows=1)
        return table[:, 1:].astype("float32"), table[:, 0]

    clock.start()
    return *read("train.csv"), *read("test.csv")


def sklearn_kmeans(name: str) -> Callable[[Path, pair.Clock], float]:
    def peer(data: Path, clock: pair.Clock) -> float:
        import sklearn.cluster

        train, _, test, _ = start(data, clock)
        model = getattr(sklearn.cluster, name)(CLUSTERS, random_state=0).fit(train)
        return float(-model.score(test) / len(test))

    return peer


def faiss_kmeans(data: Path, clock: pair.Clock) -> float:
    import faiss

    train, _, test, _ = start(data, clock)
    model = faiss.Kmeans(train.shape[1], CLUSTERS)
    model.train(train)
    return float(model.assign(test)[0].mean())


def explained(projected: Any, centred: Any) -> float:
    return float((projected**2).sum(dtype="float64") / (centred**2).sum(dtype="float64"))


def sklearn_pca(data: Path, clock: pair.Clock) -> float:
    from sklearn.decomposition import PCA

    train, _, test, _ = start(data, clock)
    model = PCA(COMPONENTS).fit(train)
    projected = model.transform(test)
    clock.stop()
    return explained(projected, test - model.mean_)


def faiss_pca(data: Path, clock: pair.Clock) -> float:
    import faiss

    train, _, test, _ = start(data, clock)
    model = faiss.PCAMatrix(train.shape[1], COMPONENTS)
    model.train(train)
    projected = model.apply(test)
    clock.stop()
    return explained(projected, test - faiss.vector_to_array(model.mean))


def sklearn_knn(data: Path, clock: pair.Clock) -> float:
    from sklearn.neighbors import KNeighborsClassifier

    train, labels, test, truth = start(data, clock)
    return float(KNeighborsClassifier(NEIGHBOURS).fit(train, labels).score(test, truth))


def faiss_knn(data: Path, clock: pair.Clock) -> float:
    import faiss
    import numpy

    train, labels, test, truth = start(data, clock)
    _, nearest = faiss.knn(test, train, NEIGHBOURS)
    votes = (labels[nearest][:, :, None] == numpy.arange(10)).sum(axis=1)
    return float((votes.argmax(axis=1) == truth).mean())


def job(algorithm: str, settings: str) -> str:
    return f'algorithm = "{algorithm}"\n{CHANNELS}[hyperparameters]\n{settings}'


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    pair.main(
        pair.Case(
            name="kmeans",
            job=job("kmeans", f"k = {CLUSTERS}"),
            peers={
                "scikit-learn": sklearn_kmeans("KMeans"),
                "scikit-learn, mini-batches": sklearn_kmeans("MiniBatchKMeans"),
                "faiss": faiss_kmeans,
            },
            metric="test:msd",
            higher_is_better=False,
            target=1.2,
        ),
        pair.Case(
            name="pca",
            job=job("pca", f"num_components = {COMPONENTS}"),
            peers={"scikit-learn": sklearn_pca, "faiss": faiss_pca},
            metric="test:explained_variance",
            higher_is_better=True,
            target=1.2,
        ),
        pair.Case(
            name="knn",
            job=job("knn", f'predictor_type = "classifier"\nk = {NEIGHBOURS}'),
            peers={"scikit-learn": sklearn_knn, "faiss": faiss_knn},
            metric="test:accuracy",
            higher_is_better=True,
            target=1.2,
        ),
    )
