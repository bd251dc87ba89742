"""The saved model: a weighted mean of members, each the mean of its models from the folds.

No file is a pickle. Each library's trees are in its own format, and all else is arrays.
"""

from __future__ import annotations

import io
import json
import zlib
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy

from .features import Dense, Features

FILE, MEMBERS = "ensemble.json", "members"
# From rows to a column for an amount or for the second of two classes, or else to one for each class.
Predictor = Callable[["Batch"], Any]


class Batch:
    """Rows, in the forms that the families take. Each form is made once."""

    def __init__(self, features: Any, dense: Dense, threads: int = 1) -> None:
        self.features, self.scaling, self.threads = features, dense, threads
        self.categorical = [at for at, size in enumerate(dense.sizes) if size]
        self.made: dict[Any, Any] = {}

    def once(self, key: Any, make: Callable[[], Any]) -> Any:
        if key not in self.made:
            self.made[key] = make()
        return self.made[key]

    def dense(self, pieces: int) -> Any:
        return self.once(pieces, lambda: self.scaling(self.features, pieces))

    def for_xgboost(self, labels: Any = None) -> Any:
        import xgboost

        kinds = ["c" if size else "q" for size in self.scaling.sizes]
        return xgboost.DMatrix(
            self.features,
            labels,
            feature_types=kinds,
            enable_categorical=True,
            nthread=self.threads,
        )

    def for_catboost(self, labels: Any = None) -> Any:
        import catboost

        cells = self.features
        if self.categorical:
            # The library takes categories only as whole numbers or texts, and none may be missing.
            cells = cells.astype(object)
            cells[:, self.categorical] = numpy.nan_to_num(
                self.features[:, self.categorical], nan=-1
            ).astype(int)
        return catboost.Pool(
            cells, labels, cat_features=self.categorical, thread_count=self.threads
        )


def packed(**arrays: Any) -> bytes:
    stream = io.BytesIO()
    numpy.savez(stream, **arrays)
    return stream.getvalue()


def unpacked(content: bytes) -> dict[str, Any]:
    with numpy.load(io.BytesIO(content)) as arrays:
        return dict(arrays)


def probabilities(scores: Any) -> Any:
    if scores.shape[1] == 1:
        return 0.5 + 0.5 * numpy.tanh(scores / 2)
    powers = numpy.exp(scores - scores.max(axis=1, keepdims=True))
    return powers / powers.sum(axis=1, keepdims=True)


def forward(rows: Any, layers: Sequence[tuple[Any, Any]], has_classes: bool) -> Any:
    for weights, bias in layers[:-1]:
        rows = numpy.maximum(rows @ weights + bias, 0)
    scores = rows @ layers[-1][0] + layers[-1][1]
    return probabilities(scores) if has_classes else scores


def load_network(content: bytes, has_classes: bool) -> Predictor:
    arrays = unpacked(content)
    layers = [(arrays[f"weights{at}"], arrays[f"bias{at}"]) for at in range(len(arrays) // 2)]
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
        return probabilities(scores.reshape(len(scores), -1)) if has_classes else scores

    return predict


def load_forest(content: bytes, _: bool) -> Predictor:
    from scipy.sparse import csr_matrix

    arrays = unpacked(content)
    roots, children, columns, limits = (
        arrays[it] for it in ("roots", "children", "columns", "limits")
    )
    leaves = csr_matrix(
        (arrays["values"], arrays["classes"], arrays["starts"]), shape=tuple(arrays["shape"])
    )

    def predict(batch: Batch) -> Any:
        rows = batch.dense(0)
        # All rows go down all trees at once. A leaf has no children.
        nodes, cells = numpy.tile(roots, len(rows)), rows.ravel()
        starts = numpy.repeat(numpy.arange(len(rows)) * rows.shape[1], len(roots))
        moving = numpy.flatnonzero(children[nodes, 0])
        while len(moving):
            own = nodes[moving]
            is_right = cells[starts[moving] + columns[own]] > limits[own]
            nodes[moving] = own = children[own, is_right.view("int8")]
            moving = moving[children[own, 0] > 0]
        shares = numpy.full(len(nodes), 1 / len(roots), dtype="float32")
        reached = csr_matrix(
            (shares, nodes, numpy.arange(len(rows) + 1) * len(roots)), (len(rows), len(columns))
        )
        return (reached @ leaves).toarray()

    return predict


LOADERS = {"lightgbm": load_lightgbm, "xgboost": load_xgboost, "catboost": load_catboost}
LOADERS |= {"linear": load_network, "network": load_network, "forest": load_forest}


def load(family: str, content: bytes, has_classes: bool) -> Predictor:
    predict = LOADERS[family](content, has_classes)
    return lambda batch: predict(batch).reshape(len(batch.features), -1).astype("float32")


@dataclass
class Member:
    name: str
    family: str
    weight: float
    # Its files are `members/NAME.0`, `members/NAME.1` and so on, compressed by zlib.
    models: int


@dataclass
class Ensemble:
    dense: Dense
    members: list[Member]
    # None for amounts.
    classes: list[Any] | None
    # The members predict amounts in these units.
    mean: float = 0.0
    deviation: float = 1.0
    # The predicted class is the one whose probability, times its factor, is the largest.
    factors: list[float] | None = None

    def save(self, folder: Path, features: Features) -> None:
        (folder / FILE).write_text(json.dumps(asdict(self) | asdict(features)))

    @classmethod
    def read(cls, folder: Path) -> tuple[Ensemble, Features]:
        keys = json.loads((folder / FILE).read_text())
        features = Features(keys.pop("categories"))
        keys |= {
            "dense": Dense(**keys["dense"]),
            "members": [Member(**it) for it in keys["members"]],
        }
        return cls(**keys), features

    def predictor(self, folder: Path, most: int | None = None) -> Callable[[Any], Any]:
        """From features to what `finished` gives. `most`: only so many models of each member."""
        models, total = [], sum(it.weight for it in self.members)
        for member in self.members:
            paths = [folder / MEMBERS / f"{member.name}.{at}" for at in range(member.models)][:most]
            for path in paths:
                model = load(member.family, zlib.decompress(path.read_bytes()), bool(self.classes))
                models.append((member.weight / total / len(paths), model))

        def predict(features: Any) -> Any:
            batch = Batch(features, self.dense)
            return self.finished(
                sum(weight * model(batch).astype(float) for weight, model in models)
            )

        return predict

    def finished(self, outputs: Any) -> Any:
        """An amount for each row, or the probability of each class."""
        if not self.classes:
            return outputs[:, 0].astype(float) * self.deviation + self.mean
        outputs = outputs.astype(float).clip(0, 1)
        return numpy.hstack([1 - outputs, outputs]) if outputs.shape[1] == 1 else outputs

    def guesses(self, predictions: Any) -> Any:
        return (predictions * (self.factors or 1)).argmax(axis=1)
