"""Prints the coverage of each folder, and the functions that never run. `.ci/coverage` calls this with an LCOV file."""

import collections
import os
import sys

import syntax


def read_counts(path):
    """Returns how often each line was executed, by the file and the number of the line."""
    counts = collections.defaultdict(dict)
    with open(path, encoding="utf-8") as rows:
        for row in rows:
            kind, _, value = row.strip().partition(":")
            if kind == "SF":
                file = os.path.relpath(value)
            elif kind == "DA":
                line, count = value.split(",")[:2]
                counts[file][int(line)] = int(count)
    return {file: lines for file, lines in counts.items() if file.startswith("src/") and not syntax.is_test_file(file)}


def main():
    # For each folder, whether each of its lines was executed.
    executed = collections.defaultdict(dict)
    never_run = []
    function_count = 0
    for file, counts in sorted(read_counts(sys.argv[1]).items()):
        folder = file.removesuffix(".rs").split("/")[1]
        for function in [node for node in syntax.product_nodes(file) if node.type == "function_item"]:
            lines = {(file, line): counts[line] > 0 for line in syntax.lines_of(function) if line in counts}
            executed[folder] |= lines
            function_count += bool(lines)
            if lines and not any(lines.values()):
                never_run.append(f"{file}:{syntax.lines_of(function).start}\t{syntax.name_of(function)}")
    print("never run:", *never_run, sep="\n")
    print(f"\n{len(never_run)} of {function_count} functions never run\n\nfolder\tlines\texecuted")
    executed["all"] = {line: has_run for lines in executed.values() for line, has_run in lines.items()}
    for folder, lines in executed.items():
        if lines:
            print(folder, len(lines), f"{sum(lines.values()) / len(lines):.1%}", sep="\t")


main()
