"""Decides which differences in `automl.py` count, and which are ties.

A tool beats another on a table only if it scores higher on every split, and its mean lead exceeds the 95 % margin of
a paired bootstrap of the test rows. The first condition covers the luck of training, and the second that of testing.
"""

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

WIN, TIE, LOSS = 1, 0, -1
NORMAL_QUANTILE = statistics.NormalDist().inv_cdf(0.975)


@dataclass
class SplitScore:
    """A tool's score on one split. Higher is better."""

    score: float
    # Its scores on bootstrap samples of the test rows. All tools are scored on the same samples.
    resampled: Sequence[float]


def compare(ours: Sequence[SplitScore], theirs: Sequence[SplitScore]) -> int:
    """Returns our outcome on a table, given both tools' scores on the same splits."""
    leads = []
    variance = 0.0
    for our_split, their_split in zip(ours, theirs, strict=True):
        leads.append(our_split.score - their_split.score)
        pairs = zip(our_split.resampled, their_split.resampled, strict=True)
        # The splits' test sets are disjoint, so their variances add up.
        variance += statistics.variance(our - their for our, their in pairs)

    margin = NORMAL_QUANTILE * math.sqrt(variance) / len(leads)
    if min(leads) > 0 and statistics.mean(leads) > margin:
        return WIN
    if max(leads) < 0 and statistics.mean(leads) < -margin:
        return LOSS
    return TIE


def ranks(splits_by_tool: Mapping[str, Sequence[SplitScore]]) -> dict[str, float]:
    """Ranks the tools on a table. The best rank is 1; each loss adds 1 to it, and each tie a half."""
    penalties = {WIN: 0.0, TIE: 0.5, LOSS: 1.0}
    rank_by_tool = dict.fromkeys(splits_by_tool, 1.0)
    for tool, ours in splits_by_tool.items():
        for other_tool, theirs in splits_by_tool.items():
            if other_tool != tool:
                rank_by_tool[tool] += penalties[compare(ours, theirs)]
    return rank_by_tool
