"""Prints the slowest tests and test programs. Usage: slowest.py REPORT, with nextest's JUnit report."""

import re
import sys
import tomllib
from collections import Counter
from pathlib import Path
from xml.etree import ElementTree

# Tests at the lowest priority mostly wait for a processor, so they would fill a common list.
[niced] = tomllib.loads(Path(".config/nextest.toml").read_text())["profile"]["default"]["scripts"]
pattern = niced["filter"].split("/")[1]
normal: Counter[str] = Counter()
lowest: Counter[str] = Counter()
programs: Counter[str] = Counter()
for case in ElementTree.parse(sys.argv[1]).iter("testcase"):
    program, milliseconds = case.attrib["classname"], round(1000 * float(case.get("time", 0)))
    tests = lowest if re.match(pattern, program.partition("::")[0]) else normal
    tests[f"{program} {case.attrib['name']}"] = milliseconds
    programs[program] += milliseconds
for title, slowest in [
    ("at normal priority", normal.most_common(30)),
    ("at the lowest priority, with their waits for a processor", lowest.most_common(10)),
    ("test programs, with all their tests added up", programs.most_common(10)),
]:
    if slowest:
        print(f"-- {title}")
    for name, milliseconds in slowest:
        print(f"{milliseconds / 1000:7.1f} s  {name}")
