"""Recognises a dataset's splits by the names of its files and folders.

The built-in algorithms follow the same rules, in `training/data/src/files`. This copy lets a script run without the
`cluster` program.
"""

import re
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

SPLITS_BY_WORD = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("validation", "valid", "val", "dev", "eval"), "validation"),
    **dict.fromkeys(("test", "testing", "t10k"), "test"),
}
WORD_BOUNDARY = re.compile(r"[^A-Za-z0-9]|(?<=[a-z])(?=[A-Z])")


def detect_split(name: str) -> str | None:
    """Detects the split in names such as `test.jsonl`, `TrainingSet` or `val2017`."""
    words = (word.lower().rstrip("0123456789") for word in WORD_BOUNDARY.split(name))
    return next((SPLITS_BY_WORD[word] for word in words if word in SPLITS_BY_WORD), None)


def is_held_out_file(name: str) -> bool:
    """Returns whether a name says nothing but that the file is held out, as `test-00-of-02.tar` does."""
    stem = name.partition(".")[0]
    words = [word for word in re.findall(r"[^\W\d_]+", stem) if word != "of"]
    return len(words) == 1 and detect_split(stem) in ("validation", "test")


def find_split_examples(files: Iterable[Path]) -> list[Path]:
    """Returns one file of each split if a folder at any depth holds several, or else nothing.

    The paths are relative to the dataset's folder.
    """
    examples_by_folder: dict[Path, dict[str, Path]] = defaultdict(dict)
    held_out_file = None
    unnamed_file = None
    for file in files:
        for component in (file, *file.parents):
            if split := detect_split(component.name):
                examples_by_folder[component.parent].setdefault(split, file)

        if len(file.parts) == 1 and is_held_out_file(file.name):
            held_out_file = file
        elif len(file.parts) == 1 and not detect_split(file.name):
            unnamed_file = file

    for examples in examples_by_folder.values():
        if len(examples) > 1:
            return list(examples.values())
    # In `data.jsonl` next to `test.jsonl`, only the held-out split has a name.
    return [unnamed_file, held_out_file] if unnamed_file and held_out_file else []
