"""Loads large tables for XGBoost and LightGBM, with bounded memory.

1. `partitions` divides the files among the instances, and parses each partition in batches.
2. `scan` keeps those batches on disk, and checks that all partitions were read in the same way.
3. `reader` encodes them, once the classes and categories of all instances are known.
4. `rows` deals the encoded rows out to the instances, through `group`.

Every instance ends up with the same rows, in the same order, as if it had read the whole table and
dropped the others. Training on contiguous partitions would go wrong for sorted tables, because the
libraries compute bins, medians and AUC from each instance's own rows.
"""
