"""Combines two ways of relating rows, such as belonging to one patient and being copies."""

from typing import Any

import numpy

# A cluster with a larger share of the rows leaves too little to split or to resample.
MAX_CLUSTER_SHARE = 0.25
# Long chains of links need many passes, and end in one large cluster anyway.
MAX_PASSES = 30


def merge_clusters(first: numpy.ndarray, second: numpy.ndarray) -> Any:
    """Numbers the rows so that those with the same number in `first` or in `second` get the same number.

    If that would join too many rows, only `first` counts.
    """
    _, first = numpy.unique(first, return_inverse=True)
    _, second = numpy.unique(second, return_inverse=True)
    merged = first
    for _ in range(MAX_PASSES):
        previous = merged
        for clusters in (second, first):
            lowest = numpy.full(clusters.max() + 1, len(clusters))
            numpy.minimum.at(lowest, clusters, merged)
            merged = lowest[clusters]

        if (merged == previous).all():
            is_usable = numpy.bincount(merged).max() <= MAX_CLUSTER_SHARE * len(merged)
            return merged if is_usable else first
    return first
