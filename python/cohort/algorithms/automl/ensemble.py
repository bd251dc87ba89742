"""The saved model: a weighted average of members, each of which averages its per-fold models.

Nothing is pickled. Boosted trees use their library's native format, and other models are stored as arrays.
"""

from __future__ import annotations

import io
import json
import zlib
from collections.abc import Callable, Hashable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy

from .features import DenseEncoder, FeatureEncoder

ENSEMBLE_FILE = "ensemble.json"
MEMBERS_DIR = "members"
# A predictor returns one column for regression, one for binary classification (the second class's probability), and
# otherwise one column per class.
Predictor = Callable[["Batch"], Any]


class Batch:
    """A batch of rows, converted on demand to each model family's input format and cached."""

    def __init__(self, features: numpy.ndarray, dense: DenseEncoder, threads: int = 1) -> None:
        self.features = features
        self.scaling = dense
        self.threads = threads
        # A column's size is its number of categories, or 0 for a numeric column.
        self.categorical = [index for index, size in enumerate(dense.sizes) if size]
        self.cache: dict[Any, Any] = {}

    def once(self, key: Hashable, compute: Callable[[], Any]) -> Any:
        if key not in self.cache:
            self.cache[key] = compute()
        return self.cache[key]

    def dense(self, pieces: int) -> Any:
        return self.once(pieces, lambda: self.scaling(self.features, pieces))

    def for_xgboost(self, labels: numpy.ndarray | None = None) -> Any:
        import xgboost

        # XGBoost's codes for categorical and numeric (quantitative) features.
        feature_types = ["c" if size else "q" for size in self.scaling.sizes]
        return xgboost.DMatrix(
            self.features,
            labels,
            feature_types=feature_types,
            enable_categorical=True,
            nthread=self.threads,
        )

    def for_catboost(self, labels: numpy.ndarray | None = None) -> Any:
        import catboost

        cells = self.features
        if self.categorical:
            # CatBoost requires categories to be integers or strings, with no missing values.
            cells = cells.astype(object)
            cells[:, self.categorical] = numpy.nan_to_num(
                self.features[:, self.categorical], nan=-1
            ).astype(int)

        return catboost.Pool(
            cells, labels, cat_features=self.categorical, thread_count=self.threads
        )


def pack_arrays(**arrays: Any) -> bytes:
    stream = io.BytesIO()
    numpy.savez(stream, **arrays)
    return stream.getvalue()


def unpack_arrays(content: bytes) -> dict[str, Any]:
    with numpy.load(io.BytesIO(content)) as arrays:
        return dict(arrays)


def logits_to_probabilities(scores: numpy.ndarray) -> Any:
    if scores.shape[1] == 1:
        return 0.5 + 0.5 * numpy.tanh(scores / 2)
    exponentials = numpy.exp(scores - scores.max(axis=1, keepdims=True))
    return exponentials / exponentials.sum(axis=1, keepdims=True)


def forward(rows: numpy.ndarray, layers: Sequence[tuple[Any, Any]], has_classes: bool) -> Any:
    for weights, bias in layers[:-1]:
        rows = numpy.maximum(rows @ weights + bias, 0)
    scores = rows @ layers[-1][0] + layers[-1][1]
    return logits_to_probabilities(scores) if has_classes else scores


def load_network(content: bytes, has_classes: bool) -> Predictor:
    arrays = unpack_arrays(content)
    layers = [
        (arrays[f"weights{index}"], arrays[f"bias{index}"]) for index in range(len(arrays) // 2)
    ]
    return lambda batch: forward(batch.dense(int(arrays["pieces"])), layers, has_classes)


def load_lightgbm(content: bytes, _: bool) -> Predictor:
    import lightgbm

    model = lightgbm.Booster(model_str=content.decode())
    return lambda batch: model.predict(batch.features, num_threads=batch.threads)


def load_xgboost(content: bytes, _: bool) -> Predictor:
    import xgboost

    model = xgboost.Booster({"nthread": 1}, model_file=bytearray(content))
    return lambda batch: model.predict(batch.once("xgboost", batch.for_xgboost))


def load_catboost(content: bytes, has_classes: bool) -> Predictor:
    import catboost

    model = catboost.CatBoost().load_model(blob=content)

    def predict(batch: Batch) -> Any:
        rows = batch.once("catboost", batch.for_catboost)
        scores = model.predict(rows, "RawFormulaVal", thread_count=batch.threads)
        return logits_to_probabilities(scores.reshape(len(scores), -1)) if has_classes else scores

    return predict


def load_forest(content: bytes, _: bool) -> Predictor:
    from scipy.sparse import csr_matrix

    arrays = unpack_arrays(content)
    roots, children, columns, thresholds = (
        arrays[it] for it in ("roots", "children", "columns", "limits")
    )
    leaves = csr_matrix(
        (arrays["values"], arrays["classes"], arrays["starts"]), shape=tuple(arrays["shape"])
    )

    def predict(batch: Batch) -> Any:
        rows = batch.dense(0)
        # Traverse all trees for all rows at once. A child index of 0 marks a leaf.
        nodes = numpy.tile(roots, len(rows))
        cells = rows.ravel()
        row_offsets = numpy.repeat(numpy.arange(len(rows)) * rows.shape[1], len(roots))
        active = numpy.flatnonzero(children[nodes, 0])
        while len(active):
            current_nodes = nodes[active]
            is_right = (
                cells[row_offsets[active] + columns[current_nodes]] > thresholds[current_nodes]
            )
            nodes[active] = current_nodes = children[current_nodes, is_right.view("int8")]
            active = active[children[current_nodes, 0] > 0]

        tree_weights = numpy.full(len(nodes), 1 / len(roots), dtype="float32")
        leaf_weights = csr_matrix(
            (tree_weights, nodes, numpy.arange(len(rows) + 1) * len(roots)),
            (len(rows), len(columns)),
        )
        return (leaf_weights @ leaves).toarray()

    return predict


LOADERS = {"lightgbm": load_lightgbm, "xgboost": load_xgboost, "catboost": load_catboost}
LOADERS |= {"linear": load_network, "network": load_network, "forest": load_forest}


def load_predictor(family: str, content: bytes, has_classes: bool) -> Predictor:
    predict = LOADERS[family](content, has_classes)
    return lambda batch: predict(batch).reshape(len(batch.features), -1).astype("float32")


@dataclass
class EnsembleMember:
    name: str
    family: str
    weight: float
    # The number of models, stored zlib-compressed as `members/NAME.0`, `members/NAME.1` and so on.
    models: int


@dataclass
class Ensemble:
    dense: DenseEncoder
    members: list[EnsembleMember]
    # None for regression.
    classes: list[Any] | None
    # Regression members predict the target standardized by this mean and deviation.
    mean: float = 0.0
    deviation: float = 1.0
    # Per-class multipliers, applied to the probabilities before the argmax.
    factors: list[float] | None = None
    # Per-class multipliers that correct the probabilities, if the members were fitted with rare classes oversampled.
    prior_corrections: list[float] | None = None

    def save(self, folder: Path, features: FeatureEncoder) -> None:
        fields = asdict(self) | asdict(features)
        (folder / ENSEMBLE_FILE).write_text(json.dumps(fields))

    @classmethod
    def read(cls, folder: Path) -> tuple[Ensemble, FeatureEncoder]:
        fields = json.loads((folder / ENSEMBLE_FILE).read_text())
        features = FeatureEncoder(fields.pop("categories"))
        fields |= {
            "dense": DenseEncoder(**fields["dense"]),
            "members": [EnsembleMember(**it) for it in fields["members"]],
        }
        return cls(**fields), features

    def predictor(self, folder: Path, max_models: int | None = None) -> Callable[[Any], Any]:
        """Loads up to `max_models` models per member, and returns a function from features to predictions."""
        models = []
        total_weight = sum(it.weight for it in self.members)
        for member in self.members:
            paths = [
                folder / MEMBERS_DIR / f"{member.name}.{index}" for index in range(member.models)
            ][:max_models]
            for path in paths:
                model = load_predictor(
                    member.family, zlib.decompress(path.read_bytes()), bool(self.classes)
                )
                models.append((member.weight / total_weight / len(paths), model))

        def predict(features: numpy.ndarray) -> Any:
            batch = Batch(features, self.dense)
            return self.finished(
                sum(weight * model(batch).astype(float) for weight, model in models)
            )

        return predict

    def finished(self, outputs: numpy.ndarray) -> Any:
        """Converts raw member outputs into regression values or per-class probabilities."""
        if not self.classes:
            return outputs[:, 0].astype(float) * self.deviation + self.mean
        outputs = outputs.astype(float).clip(0, 1)
        probabilities = numpy.hstack([1 - outputs, outputs]) if outputs.shape[1] == 1 else outputs
        if self.prior_corrections:
            probabilities *= self.prior_corrections
            probabilities /= probabilities.sum(axis=1, keepdims=True)
        return probabilities

    def guesses(self, predictions: numpy.ndarray) -> Any:
        return (predictions * (self.factors or 1)).argmax(axis=1)
