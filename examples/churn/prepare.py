"""Splits the customers into training, validation and test tables."""

import csv
import gzip
import os
import pathlib
import random

exports = sorted(pathlib.Path(os.environ["CLUSTER_DATA_EXPORTS"]).glob("*.csv"))
initial_data = pathlib.Path(os.environ["CLUSTER_DATA_CUSTOMERS"])
content = exports[-1].read_bytes() if exports else gzip.decompress(initial_data.read_bytes())
header, *rows = csv.reader(content.decode().splitlines())

# A duplicate row could end up in two splits, which would make the model look better than it is.
unique_rows = sorted(set(map(tuple, rows)))
random.Random(0).shuffle(unique_rows)
holdout_size = len(unique_rows) // 5
test = unique_rows[:holdout_size]
validation = unique_rows[holdout_size : 2 * holdout_size]
train = unique_rows[2 * holdout_size :]

# The last column is the churn label. `batch` is model input, so it omits the label.
tables = {"train": train, "validation": validation, "test": test}
tables["batch"] = [row[:-1] for row in test]
# The monitor compares requests with this baseline, and takes the column names from it.
tables["baseline"] = [tuple(header), *train]

for name, table in tables.items():
    with pathlib.Path(os.environ["CLUSTER_OUTPUT_DIR"], f"{name}.csv").open("w") as output:
        csv.writer(output, lineterminator="\n").writerows(table)
print(
    f"{len(unique_rows)} of {len(rows)} rows differ: {len(train)} for training, {holdout_size} for each check"
)
