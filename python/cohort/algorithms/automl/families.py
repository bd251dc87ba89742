"""Fits one model of a given family (LightGBM, linear, ...) on one fold, stopping at the deadline."""

from __future__ import annotations

import math
import tempfile
import time
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import catboost
import lightgbm
import numpy
import scipy.sparse
import xgboost
from sklearn import ensemble, linear_model, neural_network

from .ensemble import Batch, forward, pack_arrays
from .mixing import true_class_probability

if TYPE_CHECKING:
    from lightgbm.callback import CallbackEnv

Settings = dict[str, Any]
MAX_ROUNDS = 5000
MAX_EPOCHS = 400
FOREST_TREES = 100
# Size limits for a forest.
MAX_LEAVES_PER_TREE = 20_000
MAX_FOREST_NODES = 800_000
# LightGBM runs this many rounds even past its deadline, because it may be the only model.
MIN_ROUNDS = 20


@dataclass
class Fold:
    train: Batch
    labels: Any
    # The validation rows. None when training on all rows, in which case `rounds` sets the training length.
    held: Batch | None
    held_labels: Any
    # The number of classes, or 0 for regression.
    classes: int
    seed: int
    rounds: int
    # A `time.monotonic` timestamp.
    deadline: float
    # The user's row weights, with a mean of about 1, or None.
    weights: Any = None
    held_weights: Any = None

    @property
    def is_past_deadline(self) -> bool:
        return time.monotonic() > self.deadline

    @property
    def max_rounds(self) -> int:
        """Caps the rounds by dataset size, because the loss on small separable data never stops falling."""
        return self.rounds or min(MAX_ROUNDS, 100 + 2 * len(self.labels))

    def held_loss(self, outputs: numpy.ndarray) -> Any:
        """Returns the mean loss of the outputs for the first validation rows."""
        count = len(outputs)
        losses = row_losses(outputs, self.held_labels[:count], self.classes > 0)
        weights = None if self.held_weights is None else self.held_weights[:count]
        return numpy.average(losses, weights=weights)

    def choice(self, regression: str, binary: str, multiclass: str) -> str:
        return multiclass if self.classes > 2 else binary if self.classes else regression


def row_losses(outputs: numpy.ndarray, labels: numpy.ndarray, has_classes: bool) -> Any:
    """Returns each row's squared error for regression, or its cross-entropy for classification."""
    if not has_classes:
        return (outputs[:, 0] - labels) ** 2
    return -numpy.log(true_class_probability(outputs, labels))


def early_stopping_patience(learning_rate: float) -> int:
    return int(10 + 1.5 / learning_rate)


def fit_lightgbm(fold: Fold, settings: Settings) -> tuple[bytes, int]:
    def check_early_stopping(env: CallbackEnv) -> None:
        # LightGBM's built-in early stopping does not report the best round when the deadline ends training.
        results = env.evaluation_result_list
        # `results[0][2]` is the validation loss.
        if not results or results[0][2] < best_loss_and_round[0]:
            best_loss_and_round[:] = results[0][2] if results else 0, env.iteration + 1
        is_past_deadline = fold.is_past_deadline and env.iteration >= MIN_ROUNDS
        if is_past_deadline or env.iteration - best_loss_and_round[1] >= early_stopping_patience(
            settings["learning_rate"]
        ):
            raise lightgbm.callback.EarlyStopException(env.iteration, results)

    best_loss_and_round: list[Any] = [math.inf, 1]
    params = {"objective": fold.choice("regression", "binary", "multiclass"), "seed": fold.seed}
    params |= {
        "num_class": fold.classes if fold.classes > 2 else 1,
        "num_threads": fold.train.threads,
    }
    params |= {"verbosity": -1, "deterministic": True, "force_col_wise": True, "bagging_freq": 1}
    params |= settings | {
        "min_data_in_leaf": min(settings["min_data_in_leaf"], 1 + len(fold.labels) // 20)
    }
    # With the default of 100, a small table could not split on its categories.
    params["min_data_per_group"] = min(100, 1 + len(fold.labels) // 50)

    rows = lightgbm.Dataset(
        fold.train.features,
        fold.labels,
        weight=fold.weights,
        categorical_feature=fold.train.categorical,
    )
    validation = (
        [rows.create_valid(fold.held.features, fold.held_labels, fold.held_weights)]
        if fold.held
        else []
    )
    model = lightgbm.train(
        params,
        rows,
        fold.max_rounds,
        validation,
        callbacks=[check_early_stopping],
        keep_training_booster=True,
    )
    return model.model_to_string(
        num_iteration=best_loss_and_round[1]
    ).encode(), best_loss_and_round[1]


def fit_xgboost(fold: Fold, settings: Settings) -> tuple[bytes, int]:
    params = {"objective": fold.choice("reg:squarederror", "binary:logistic", "multi:softprob")}
    params |= {"seed": fold.seed, "nthread": fold.train.threads, "verbosity": 0, **settings}  # type: ignore[dict-item]
    rows = fold.train.for_xgboost(fold.labels)
    if fold.weights is not None:
        rows.set_weight(fold.weights)
    validation = fold.held and fold.held.for_xgboost()
    class_params = {"num_class": fold.classes} if fold.classes > 2 else {}
    model = xgboost.Booster(params | class_params, [rows, validation] if validation else [rows])
    best_loss = math.inf
    best_round = 1

    for round_number in range(1, 1 + fold.max_rounds):
        model.update(rows, round_number - 1)
        # Without validation rows, each round counts as better than the last.
        loss = -round_number
        if validation:
            outputs = model.predict(validation, validate_features=False).reshape(
                validation.num_row(), -1
            )
            loss = fold.held_loss(outputs)

        if loss < best_loss:
            best_loss = loss
            best_round = round_number
        if fold.is_past_deadline or round_number - best_round >= early_stopping_patience(
            settings["learning_rate"]
        ):
            break

    return bytes(model[:best_round].save_raw()), best_round


def fit_catboost(fold: Fold, settings: Settings) -> tuple[bytes, int]:
    class DeadlineCallback:
        def after_iteration(self, _: object) -> bool:
            return not fold.is_past_deadline

    params: Settings = {
        "loss_function": fold.choice("RMSE", "Logloss", "MultiClass"),
        "random_seed": fold.seed,
    }
    params |= {"iterations": fold.max_rounds, "thread_count": fold.train.threads}
    params |= {"allow_writing_files": False, "logging_level": "Silent", "boosting_type": "Plain"}

    def to_pool(batch: Batch, labels: numpy.ndarray, weights: Any) -> Any:
        pool = batch.for_catboost(labels)
        return pool if weights is None else pool.set_weight(weights)

    model = catboost.CatBoost(params | settings)
    model.fit(
        to_pool(fold.train, fold.labels, fold.weights),
        eval_set=fold.held and to_pool(fold.held, fold.held_labels, fold.held_weights),
        early_stopping_rounds=2 * early_stopping_patience(settings["learning_rate"])
        if fold.held
        else None,
        # Skip the callback if possible, because each call copies the losses of all rounds.
        callbacks=[DeadlineCallback()] if fold.deadline < math.inf else None,
    )

    # Remove the metadata that would make identical models differ.
    for key in ("model_guid", "train_finish_time"):
        del model.get_metadata()[key]
    with tempfile.TemporaryDirectory() as folder:
        model.save_model(f"{folder}/model")
        return Path(folder, "model").read_bytes(), model.tree_count_


def saved(layers: list[tuple[Any, Any]], pieces: int) -> bytes:
    arrays: dict[str, Any] = {}
    for index, (weights, bias) in enumerate(layers):
        arrays |= {
            f"weights{index}": weights.astype("float32"),
            f"bias{index}": bias.astype("float32"),
        }
    return pack_arrays(pieces=pieces, **arrays)


def fit_linear(fold: Fold, settings: Settings) -> tuple[bytes, int]:
    # `pieces` is the number of segments in the piecewise linear encoding of each numeric column.
    rows = fold.train.dense(settings["pieces"])
    penalty = settings["penalty"]
    if fold.classes:
        model = linear_model.LogisticRegression(C=1 / penalty, max_iter=50, warm_start=True)
        # Fit 50 iterations at a time, so that the deadline can be checked in between.
        for _ in range(6):
            if model.fit(rows, fold.labels, fold.weights).n_iter_[0] < 50 or fold.is_past_deadline:
                break
    else:
        model = linear_model.Ridge(penalty).fit(rows, fold.labels, fold.weights)

    return saved(
        [(numpy.atleast_2d(model.coef_).T, numpy.atleast_1d(model.intercept_))], settings["pieces"]
    ), 0


def fit_network(fold: Fold, settings: Settings) -> tuple[bytes, int]:
    """Trains an MLP and returns a moving average of its weights, which is more stable than the final weights."""
    rows = fold.train.dense(settings["pieces"])
    pieces = settings["pieces"]
    model_class = neural_network.MLPClassifier if fold.classes else neural_network.MLPRegressor
    batch_size = int(numpy.clip(len(rows) // 32, 8, 256))
    rng = numpy.random.RandomState(fold.seed)
    hidden_sizes = [settings["width"]] * settings["depth"]
    learning_rate = settings["rate"]
    model = model_class(
        hidden_layer_sizes=hidden_sizes,
        alpha=settings["penalty"],
        batch_size=batch_size,
        learning_rate_init=learning_rate,
        random_state=rng,
    )
    labels = fold.labels if fold.classes else fold.labels.astype("float32")
    class_params = {"classes": numpy.arange(fold.classes)} if fold.classes else {}

    moving_average: list[Any] = []
    best_loss = math.inf
    best_epoch = 0
    best_layers = moving_average
    for epoch in range(1, 1 + (fold.rounds or MAX_EPOCHS)):
        # On a large table, each epoch uses only a sample.
        sample = rng.permutation(len(rows))[: 64 * batch_size]
        if fold.weights is not None:
            sample = rng.choice(len(rows), len(sample), p=fold.weights / fold.weights.sum())
        model.partial_fit(rows[sample], labels[sample], **class_params)

        update_rate = max(0.1, 3 / (2 + epoch))
        parameters = [*model.coefs_, *model.intercepts_]
        moving_average = [
            (1 - update_rate) * old + update_rate * new
            for old, new in zip(moving_average or parameters, parameters, strict=True)
        ]
        averaged_layers = list(
            zip(
                moving_average[: len(moving_average) // 2],
                moving_average[len(moving_average) // 2 :],
                strict=True,
            )
        )

        # Without validation rows, each epoch counts as better than the last.
        loss = -epoch
        if fold.held:
            outputs = forward(fold.held.dense(pieces)[:10_000], averaged_layers, fold.classes > 0)
            loss = fold.held_loss(outputs)
        if loss < best_loss:
            best_loss = loss
            best_epoch = epoch
            best_layers = averaged_layers
        if fold.is_past_deadline or epoch - best_epoch > 4 + best_epoch // 4:
            break

    return saved(best_layers, pieces), best_epoch


def fit_forest(fold: Fold, settings: Settings) -> tuple[bytes, int]:
    model_class = ensemble.ExtraTreesClassifier if fold.classes else ensemble.ExtraTreesRegressor
    min_leaf_size = max(settings["min_samples_leaf"], len(fold.labels) // MAX_LEAVES_PER_TREE)
    model = model_class(
        random_state=fold.seed,
        n_jobs=fold.train.threads,
        warm_start=True,
        **settings | {"min_samples_leaf": min_leaf_size},
    )

    for count in range(FOREST_TREES // 10, FOREST_TREES + 1, FOREST_TREES // 10):
        model.set_params(n_estimators=count).fit(fold.train.dense(0), fold.labels, fold.weights)
        if (
            fold.is_past_deadline
            or sum(it.tree_.node_count for it in model.estimators_) > MAX_FOREST_NODES
        ):
            break

    trees = [it.tree_ for it in model.estimators_]
    roots = numpy.cumsum([0] + [it.node_count for it in trees[:-1]])
    children = []
    values = []
    for tree, root in zip(trees, roots, strict=True):
        pairs = numpy.column_stack([tree.children_left, tree.children_right])
        children.append(numpy.where(pairs < 0, 0, pairs + root).astype("int32"))
        # Zero the inner nodes' values. For binary classification, keep only the second class.
        leaf_values = tree.value[:, 0, int(fold.classes == 2) :] * (pairs[:, :1] < 0)
        values.append(scipy.sparse.csr_matrix(leaf_values.astype("float32")))

    leaves = scipy.sparse.vstack(values, "csr")
    arrays = {"roots": roots, "children": numpy.vstack(children), "shape": leaves.shape}
    arrays |= {"columns": numpy.hstack([it.feature for it in trees]).astype("int32")}
    arrays |= {"limits": numpy.hstack([it.threshold for it in trees]).astype("float32")}
    return pack_arrays(
        values=leaves.data, classes=leaves.indices, starts=leaves.indptr, **arrays
    ), 0


FIT_BY_FAMILY: dict[str, Callable[[Fold, Settings], tuple[bytes, int]]] = {
    "lightgbm": fit_lightgbm,
    "xgboost": fit_xgboost,
    "catboost": fit_catboost,
    "linear": fit_linear,
    "network": fit_network,
    "forest": fit_forest,
}


def fit(family: str, fold: Fold, settings: Settings) -> tuple[bytes, int]:
    """Returns the serialized model and its best number of rounds."""
    with warnings.catch_warnings():
        # Silence convergence warnings and the like. Their effect shows in the validation score.
        warnings.simplefilter("ignore")
        return FIT_BY_FAMILY[family](fold, settings)
