"""Fails unless two libraries give the same answers, except where the README lists a difference.

usage: judge.py ANSWERS_OF_LIBRDKAFKA ANSWERS_OF_LOGSTEAD

Each line of differences.txt has words from a row of the README's differences. The indented lines below it are patterns
for "case: librdkafka's answer -> ours". Each of them must explain a difference.
"""

import pathlib
import re
import sys

here = pathlib.Path(__file__).parent
theirs, ours = (dict(line.rstrip("\n").split("\t") for line in open(path)) for path in sys.argv[1:])
assert theirs and theirs.keys() == ours.keys(), theirs.keys() ^ ours.keys()
listed = (here / "../../README.md").read_text().split("## Differences")[1].split("\n## ")[0]
different = [f"{case}: {theirs[case]} -> {ours[case]}" for case in theirs if theirs[case] != ours[case]]
faults, explained = [], set()
for line in (here / "differences.txt").read_text().splitlines():
    if not line.startswith(" "):
        faults += [f"the README does not list: {line}"] * (line not in listed)
    elif matches := {one for one in different if re.fullmatch(line.strip(), one)}:
        explained |= matches
    else:
        faults.append(f"no answers differ like this: {line.strip()}")
faults += [one for one in different if one not in explained]
print(f"{len(theirs)} cases, {len(different)} differ, and the README lists {len(explained)} of those")
sys.exit("\n".join(faults) or None)
