"""Fits one model of a family on the rows of one fold. Each stops when its time is up."""

from __future__ import annotations

import math
import tempfile
import time
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import catboost
import lightgbm
import numpy
import scipy.sparse
import xgboost
from sklearn import ensemble, linear_model, neural_network

from .ensemble import Batch, forward, packed
from .mixing import of_truth

Settings = dict[str, Any]
ROUNDS_MAX, EPOCHS_MAX, TREES = 5000, 400, 100
# These limit the size of a forest: for one tree, and for all.
LEAVES_MAX, NODES_MAX = 20_000, 800_000
# LightGBM gets these even if its time is up: it may be the only model.
ROUNDS_MIN = 20


@dataclass
class Fold:
    train: Batch
    labels: Any
    # None if all rows are trained on. Then `rounds` says how long.
    held: Batch | None
    held_labels: Any
    # 0 for amounts.
    classes: int
    seed: int
    rounds: int
    # Of `time.monotonic`.
    deadline: float

    @property
    def is_late(self) -> bool:
        return time.monotonic() > self.deadline

    @property
    def most_rounds(self) -> int:
        """On a few rows that are easy to separate, the loss would fall for ever."""
        return self.rounds or min(ROUNDS_MAX, 100 + 2 * len(self.labels))

    def choice(self, amounts: str, two: str, more: str) -> str:
        return more if self.classes > 2 else two if self.classes else amounts


def losses(outputs: Any, labels: Any, has_classes: bool) -> Any:
    """Of each row: the squared error, or the cross-entropy."""
    if not has_classes:
        return (outputs[:, 0] - labels) ** 2
    return -numpy.log(of_truth(outputs, labels))


def patience(rate: float) -> int:
    return int(10 + 1.5 / rate)


def fit_lightgbm(fold: Fold, settings: Settings) -> tuple[bytes, int]:
    def watch(round_: Any) -> None:
        # The library's own early stopping does not tell its best round when the time is up.
        results = round_.evaluation_result_list
        if not results or results[0][2] < best[0]:
            best[:] = results[0][2] if results else 0, round_.iteration + 1
        is_late = fold.is_late and round_.iteration >= ROUNDS_MIN
        if is_late or round_.iteration - best[1] >= patience(settings["learning_rate"]):
            raise lightgbm.callback.EarlyStopException(round_.iteration, results)

    best: list[Any] = [math.inf, 1]
    keys = {"objective": fold.choice("regression", "binary", "multiclass"), "seed": fold.seed}
    keys |= {
        "num_class": fold.classes if fold.classes > 2 else 1,
        "num_threads": fold.train.threads,
    }
    keys |= {"verbosity": -1, "deterministic": True, "force_col_wise": True, "bagging_freq": 1}
    keys |= settings | {
        "min_data_in_leaf": min(settings["min_data_in_leaf"], 1 + len(fold.labels) // 20)
    }
    # With the usual 100, a small table could not split its categories.
    keys["min_data_per_group"] = min(100, 1 + len(fold.labels) // 50)
    rows = lightgbm.Dataset(
        fold.train.features, fold.labels, categorical_feature=fold.train.categorical
    )
    held = [rows.create_valid(fold.held.features, fold.held_labels)] if fold.held else []
    model = lightgbm.train(
        keys, rows, fold.most_rounds, held, callbacks=[watch], keep_training_booster=True
    )
    return model.model_to_string(num_iteration=best[1]).encode(), best[1]


def fit_xgboost(fold: Fold, settings: Settings) -> tuple[bytes, int]:
    keys = {"objective": fold.choice("reg:squarederror", "binary:logistic", "multi:softprob")}
    keys |= {"seed": fold.seed, "nthread": fold.train.threads, "verbosity": 0, **settings}  # type: ignore[dict-item]
    rows, held = fold.train.for_xgboost(fold.labels), fold.held and fold.held.for_xgboost()
    more = {"num_class": fold.classes} if fold.classes > 2 else {}
    model, least, best = xgboost.Booster(keys | more, [rows, held] if held else [rows]), math.inf, 1
    for round_ in range(1, 1 + fold.most_rounds):
        model.update(rows, round_ - 1)
        loss = -round_
        if held:
            outputs = model.predict(held, validate_features=False).reshape(held.num_row(), -1)
            loss = losses(outputs, fold.held_labels, fold.classes > 0).mean()
        if loss < least:
            least, best = loss, round_
        if fold.is_late or round_ - best >= patience(settings["learning_rate"]):
            break
    return bytes(model[:best].save_raw()), best


def fit_catboost(fold: Fold, settings: Settings) -> tuple[bytes, int]:
    class Watch:
        def after_iteration(self, _: Any) -> bool:
            return not fold.is_late

    keys: Settings = {
        "loss_function": fold.choice("RMSE", "Logloss", "MultiClass"),
        "random_seed": fold.seed,
    }
    keys |= {"iterations": fold.most_rounds, "thread_count": fold.train.threads}
    keys |= {"allow_writing_files": False, "logging_level": "Silent", "boosting_type": "Plain"}
    model = catboost.CatBoost(keys | settings)
    model.fit(
        fold.train.for_catboost(fold.labels),
        eval_set=fold.held and fold.held.for_catboost(fold.held_labels),
        early_stopping_rounds=2 * patience(settings["learning_rate"]) if fold.held else None,
        # Each call copies the losses of all rounds.
        callbacks=[Watch()] if fold.deadline < math.inf else None,
    )
    # These would make equal models differ.
    for key in ("model_guid", "train_finish_time"):
        del model.get_metadata()[key]
    with tempfile.TemporaryDirectory() as folder:
        model.save_model(f"{folder}/model")
        return Path(folder, "model").read_bytes(), model.tree_count_


def saved(layers: list[tuple[Any, Any]], pieces: int) -> bytes:
    arrays: dict[str, Any] = {}
    for at, (weights, bias) in enumerate(layers):
        arrays |= {f"weights{at}": weights.astype("float32"), f"bias{at}": bias.astype("float32")}
    return packed(pieces=pieces, **arrays)


def fit_linear(fold: Fold, settings: Settings) -> tuple[bytes, int]:
    rows, penalty = fold.train.dense(settings["pieces"]), settings["penalty"]
    if fold.classes:
        model = linear_model.LogisticRegression(C=1 / penalty, max_iter=50, warm_start=True)
        for _ in range(6):
            if model.fit(rows, fold.labels).n_iter_[0] < 50 or fold.is_late:
                break
    else:
        model = linear_model.Ridge(penalty).fit(rows, fold.labels)
    return saved(
        [(numpy.atleast_2d(model.coef_).T, numpy.atleast_1d(model.intercept_))], settings["pieces"]
    ), 0


def fit_network(fold: Fold, settings: Settings) -> tuple[bytes, int]:
    """The model is a moving average of the weights, which is steadier than the last ones."""
    rows, pieces = fold.train.dense(settings["pieces"]), settings["pieces"]
    kind = neural_network.MLPClassifier if fold.classes else neural_network.MLPRegressor
    size, random = int(numpy.clip(len(rows) // 32, 8, 256)), numpy.random.RandomState(fold.seed)
    layers, rate = [settings["width"]] * settings["depth"], settings["rate"]
    model = kind(
        hidden_layer_sizes=layers,
        alpha=settings["penalty"],
        batch_size=size,
        learning_rate_init=rate,
        random_state=random,
    )
    labels = fold.labels if fold.classes else fold.labels.astype("float32")
    more = {"classes": numpy.arange(fold.classes)} if fold.classes else {}
    mean: list[Any] = []
    least, best, kept = math.inf, 0, mean
    for epoch in range(1, 1 + (fold.rounds or EPOCHS_MAX)):
        # In a large table, an epoch is a sample.
        chosen = random.permutation(len(rows))[: 64 * size]
        model.partial_fit(rows[chosen], labels[chosen], **more)
        share, own = max(0.1, 3 / (2 + epoch)), [*model.coefs_, *model.intercepts_]
        mean = [(1 - share) * old + share * new for old, new in zip(mean or own, own, strict=True)]
        averaged = list(zip(mean[: len(mean) // 2], mean[len(mean) // 2 :], strict=True))
        loss = -epoch
        if fold.held:
            outputs = forward(fold.held.dense(pieces)[:10_000], averaged, fold.classes > 0)
            loss = losses(outputs, fold.held_labels[:10_000], fold.classes > 0).mean()
        if loss < least:
            least, best, kept = loss, epoch, averaged
        if fold.is_late or epoch - best > 4 + best // 4:
            break
    return saved(kept, pieces), best


def fit_forest(fold: Fold, settings: Settings) -> tuple[bytes, int]:
    kind = ensemble.ExtraTreesClassifier if fold.classes else ensemble.ExtraTreesRegressor
    leaf = max(settings["min_samples_leaf"], len(fold.labels) // LEAVES_MAX)
    model = kind(
        random_state=fold.seed,
        n_jobs=fold.train.threads,
        warm_start=True,
        **settings | {"min_samples_leaf": leaf},
    )
    for count in range(TREES // 10, TREES + 1, TREES // 10):
        model.set_params(n_estimators=count).fit(fold.train.dense(0), fold.labels)
        if fold.is_late or sum(it.tree_.node_count for it in model.estimators_) > NODES_MAX:
            break
    trees = [it.tree_ for it in model.estimators_]
    roots = numpy.cumsum([0] + [it.node_count for it in trees[:-1]])
    children, values = [], []
    for tree, root in zip(trees, roots, strict=True):
        pairs = numpy.column_stack([tree.children_left, tree.children_right])
        children.append(numpy.where(pairs < 0, 0, pairs + root).astype("int32"))
        own = tree.value[:, 0, int(fold.classes == 2) :] * (pairs[:, :1] < 0)
        values.append(scipy.sparse.csr_matrix(own.astype("float32")))
    leaves = scipy.sparse.vstack(values, "csr")
    arrays = {"roots": roots, "children": numpy.vstack(children), "shape": leaves.shape}
    arrays |= {"columns": numpy.hstack([it.feature for it in trees]).astype("int32")}
    arrays |= {"limits": numpy.hstack([it.threshold for it in trees]).astype("float32")}
    return packed(values=leaves.data, classes=leaves.indices, starts=leaves.indptr, **arrays), 0


FITS: dict[str, Callable[[Fold, Settings], tuple[bytes, int]]] = {
    "lightgbm": fit_lightgbm,
    "xgboost": fit_xgboost,
    "catboost": fit_catboost,
    "linear": fit_linear,
    "network": fit_network,
    "forest": fit_forest,
}


def fit(family: str, fold: Fold, settings: Settings) -> tuple[bytes, int]:
    """The model, and the rounds that were best for it."""
    with warnings.catch_warnings():
        # Such as that a solver has not converged. The validation shows what that has cost.
        warnings.simplefilter("ignore")
        return FITS[family](fold, settings)
