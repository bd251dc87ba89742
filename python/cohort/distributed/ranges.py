"""Assigns rows to partitions so that sorting each partition sorts the table."""

from collections.abc import Sequence

from ..monitor.partitions import Order

# How many keys each partition contributes to the choice of the boundaries.
SAMPLE_ROWS = 200
# Any prefix of a key is a valid boundary.
MAX_BOUNDARY_BYTES = 128


def sort_key_sql(order: Order) -> str:
    """Returns SQL for bytes that compare as ORDER BY compares the rows."""
    terms = ", ".join(f"{sql}, '{direction} NULLS LAST'" for sql, direction in order)
    return f"create_sort_key({terms})"


def range_target_sql(order: Order, sorted_sample: Sequence[bytes], partition_count: int) -> str:
    if not sorted_sample:
        return "0"

    def search(partitions: range) -> str:
        """Returns a binary search for the row's partition."""
        if len(partitions) == 1:
            return str(partitions[0])

        half = len(partitions) // 2
        boundary = sorted_sample[len(sorted_sample) * partitions[half] // partition_count]
        is_below = f"sort_key < unhex('{boundary[:MAX_BOUNDARY_BYTES].hex()}')"
        return f"CASE WHEN {is_below} THEN {search(partitions[:half])} ELSE {search(partitions[half:])} END"

    # The lambda gives the key a name, so that it is computed once.
    return f"list_transform([{sort_key_sql(order)}], lambda sort_key: {search(range(partition_count))})[1]"
