"""Clarify's bias metrics, following `smclarify`'s conventions for empty sets.

Count arrays are indexed by facet (other, sensitive), label and prediction (negative, positive).
"""

import numpy as np
from numpy.typing import NDArray
from scipy.spatial import KDTree

from .drift import Estimate, bootstrap_counts
from .metrics import ratio
from .profile import Floats

PRE_TRAINING_METRICS = {
    "CDDL": "Conditional Demographic Disparity in Labels",
    "CI": "Class Imbalance",
    "DPL": "Difference in Positive Proportions in Labels",
    "JS": "Jensen-Shannon Divergence",
    "KL": "Kullback-Leibler Divergence",
    "KS": "Kolmogorov-Smirnov Distance",
    "LP": "L-p Norm",
    "TVD": "Total Variation Distance",
}
POST_TRAINING_METRICS = {
    "AD": "Accuracy Difference",
    "CDDPL": "Conditional Demographic Disparity in Predicted Labels",
    "DAR": "Difference in Acceptance Rates",
    "DCA": "Difference in Conditional Acceptance",
    "DCR": "Difference in Conditional Rejection",
    "DI": "Disparate Impact",
    "DPPL": "Difference in Positive Proportions in Predicted Labels",
    "DRR": "Difference in Rejection Rates",
    "FT": "Flip Test",
    "GE": "Generalized Entropy",
    "RD": "Recall Difference",
    "SD": "Specificity Difference",
    "TE": "Treatment Equality",
}
# A metric's value in the absence of bias. The default is 0.
NEUTRAL_VALUES = {"DI": 1.0}


def divide(numerator: Floats, denominator: Floats) -> Floats:
    with np.errstate(all="ignore"):
        return np.where(numerator == 0, 0.0, numerator / denominator)


def group_difference(values: Floats) -> Floats:
    """Returns the other group's value minus the sensitive group's."""
    with np.errstate(all="ignore"):
        return np.where(values[:, 0] == values[:, 1], 0.0, values[:, 0] - values[:, 1])


def metrics_from_counts(counts: Floats) -> dict[str, Estimate]:
    """Estimates all but the conditional metrics and the flip test from the observed counts."""
    # The prior adds half a count to each cell.
    cells = bootstrap_counts(counts, 0.5)
    tn, fp, fn, tp = np.moveaxis(cells.reshape(-1, 2, 4), -1, 0)
    rows = tn + fp + fn + tp
    label_distributions = cells.sum(3) / rows[..., None]

    # Only the labels that both groups have are compared.
    is_shared = (label_distributions > 0).all(1)
    # As in Clarify's formulas, `a` is the advantaged group and `d` the sensitive one.
    a, d = (np.where(is_shared, label_distributions[:, side], 1.0) for side in (0, 1))
    nan_if_undefined = np.where(is_shared.any(1), 1.0, np.nan)

    acceptance_rates = (tp + fp) / rows
    total = rows.sum(1)
    # The benefit of a row is its prediction minus its label plus 1.
    # A false positive has the benefit 2, or 4 when squared.
    mean_benefit, mean_squared_benefit = (
        (tn + tp + weight * fp).sum(1) / total for weight in (2, 4)
    )
    mixture = (a + d) / 2

    metrics = {
        "CI": group_difference(rows) / total,
        "DPL": group_difference((tp + fn) / rows),
        "JS": nan_if_undefined * (a * np.log(a / mixture) + d * np.log(d / mixture)).sum(1) / 2,
        "KL": nan_if_undefined * (a * np.log(a / d)).sum(1),
        "KS": nan_if_undefined * np.abs(a - d).max(1),
        "LP": nan_if_undefined * np.linalg.norm(a - d, axis=1),
        "TVD": nan_if_undefined * np.abs(a - d).sum(1) / 2,
        "AD": group_difference((tp + tn) / rows),
        "DAR": group_difference(divide(tp, tp + fp)),
        "DCA": group_difference(divide(tp + fn, tp + fp)),
        "DCR": 0 - group_difference(divide(tn + fp, tn + fn)),
        "DI": divide(acceptance_rates[:, 1], acceptance_rates[:, 0]),
        "DPPL": group_difference(acceptance_rates),
        "DRR": 0 - group_difference(divide(tn, tn + fn)),
        "GE": (ratio(mean_squared_benefit, mean_benefit**2) - 1) / 2,
        "RD": group_difference(divide(tp, tp + fn)),
        "SD": 0 - group_difference(divide(tn, tn + fp)),
        "TE": 0 - group_difference(divide(fn, fp)),
    }
    return {name: Estimate.of(values) for name, values in metrics.items()}


def conditional_disparity(counts: Floats) -> Estimate:
    """Estimates conditional demographic disparity from counts by subgroup, facet and outcome."""
    cells = bootstrap_counts(counts, 0.5)
    sensitive_fractions = divide(cells[:, :, 1], cells.sum(2))
    rows = counts.sum((1, 2))
    values = ((sensitive_fractions[..., 0] - sensitive_fractions[..., 1]) * rows).sum(
        1
    ) / rows.sum()
    return Estimate.of(values if counts.sum((0, 1)).all() else values * np.nan)


def flip_test(
    rows: Floats, is_sensitive: NDArray[np.bool_], is_accepted: NDArray[np.bool_]
) -> Estimate:
    """Estimates the net rate at which sensitive rows are predicted differently from similar other rows."""
    neighbours = 5 if (~is_sensitive).sum() > 9 else 1
    _, nearest = KDTree(rows[~is_sensitive]).query(rows[is_sensitive], range(1, neighbours + 1))
    neighbour_predictions = is_accepted[~is_sensitive][nearest].mean(1) > 0.5
    flips = np.bincount(
        is_accepted[is_sensitive].astype(int) - neighbour_predictions + 1, minlength=3
    )
    lost, unchanged, gained = bootstrap_counts(flips.astype(float), 0.5).T
    return Estimate.of((gained - lost) / (lost + unchanged + gained))
