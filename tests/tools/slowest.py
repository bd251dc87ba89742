"""Prints the slowest tests and test binaries from nextest's JUnit report.

Usage: slowest.py REPORT
"""

import re
import sys
import tomllib
from collections import Counter
from pathlib import Path
from xml.etree import ElementTree

# Low-priority tests spend most of their time waiting for a CPU and would dominate a combined list.
[low_priority_rule] = tomllib.loads(Path(".config/nextest.toml").read_text())["profile"]["default"][
    "scripts"
]
# The filter contains a regular expression between slashes.
pattern = low_priority_rule["filter"].split("/")[1]

normal_priority_ms: Counter[str] = Counter()
low_priority_ms: Counter[str] = Counter()
binary_ms: Counter[str] = Counter()
for case in ElementTree.parse(sys.argv[1]).iter("testcase"):
    binary = case.attrib["classname"]
    milliseconds = round(1000 * float(case.get("time", 0)))
    durations = (
        low_priority_ms if re.match(pattern, binary.partition("::")[0]) else normal_priority_ms
    )
    durations[f"{binary} {case.attrib['name']}"] = milliseconds
    binary_ms[binary] += milliseconds

for title, slowest in [
    ("at normal priority", normal_priority_ms.most_common(30)),
    ("at the lowest priority, with their waits for a processor", low_priority_ms.most_common(10)),
    ("test programs, with all their tests added up", binary_ms.most_common(10)),
]:
    if slowest:
        print(f"-- {title}")
    for name, milliseconds in slowest:
        print(f"{milliseconds / 1000:7.1f} s  {name}")
