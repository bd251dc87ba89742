"""Prints the slowest tests and test binaries from nextest's JUnit report.

Usage: slowest.py REPORT
"""

import sys
from collections import Counter
from xml.etree import ElementTree

test_ms: Counter[str] = Counter()
binary_ms: Counter[str] = Counter()
for case in ElementTree.parse(sys.argv[1]).iter("testcase"):
    binary = case.attrib["classname"]
    milliseconds = round(1000 * float(case.get("time", 0)))
    test_ms[f"{binary} {case.attrib['name']}"] = milliseconds
    binary_ms[binary] += milliseconds

for title, slowest in [
    ("tests", test_ms.most_common(20)),
    ("test programs, with all their tests added up", binary_ms.most_common(10)),
]:
    print(f"-- {title}")
    for name, milliseconds in slowest:
        print(f"{milliseconds / 1000:7.1f} s  {name}")
