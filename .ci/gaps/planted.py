"""Chooses faults, builds a copy of the crate with them, and prints those that no test notices. See `.ci/planted`."""

import argparse
import json
import os
import pathlib
import random
import re
import shutil
import subprocess

import faults
import syntax
import trials

DRAW = {"sync": 35, "boundary": 25, "off-by-one": 10, "guard": 25, "error": 8, "wake": 7}
PROGRAMS = ["allocations", "api", "deletion", "features", "process", "simulation", "whole_store"]


def git(*arguments):
    return subprocess.check_output(["git", *arguments], text=True)


def parse_options():
    parser = argparse.ArgumentParser(prog=".ci/planted")
    parser.add_argument("--copy", type=pathlib.Path, required=True, help=argparse.SUPPRESS)
    parser.add_argument("--seed", type=int, help=f"draw {sum(DRAW.values())} faults in each part")
    parser.add_argument("--syncs", action="store_true", help="skip each sync")
    parser.add_argument("--diff", metavar="COMMIT", help="plant all faults in the lines that differ from this commit")
    parser.add_argument("--part", choices=faults.PARTS, help="plant only in this part of the core")
    options = parser.parse_args()
    if options.seed is None and not options.syncs and options.diff is None:
        parser.error("give --seed, --syncs or --diff")
    return options


def changed_lines(commit):
    """Returns the pairs of a file and the number of a line that differs from the commit."""
    changed = set()
    for row in git("diff", "--unified=0", "--no-prefix", "--no-color", commit, "--", "src").splitlines():
        if row.startswith("+++ "):
            file = row.removeprefix("+++ ")
        elif hunk := re.match(r"@@ \S+ \+(\d+)(?:,(\d+))?", row):
            first = int(hunk[1])
            changed |= {(file, line) for line in range(first, first + int(hunk[2] or 1))}
    return changed


def draw(seed, places, unusable):
    """The next fault of its kind replaces an unusable one. If a kind has too few places, any kind fills the draw."""
    drawn = []
    for kind, count in DRAW.items():
        lots = [fault for fault in places if fault.kind == kind]
        random.Random(f"{seed} {kind}").shuffle(lots)
        drawn += [fault for fault in lots if fault not in unusable][:count]
    lots = list(places)
    random.Random(seed).shuffle(lots)
    missing = sum(DRAW.values()) - len(drawn)
    return drawn + [fault for fault in lots if fault not in unusable and fault not in drawn][:missing]


def choose(options, parts, changed, unusable):
    """Returns the faults of each option."""
    usable = [fault for places in parts.values() for fault in places if fault not in unusable]
    choices = {}
    if options.seed is not None:
        for part, places in parts.items():
            choices[f"the draw in {part} with the seed {options.seed}"] = draw(options.seed, places, unusable)
    if options.syncs:
        choices["all syncs"] = [fault for fault in usable if fault.kind == "sync"]
    if options.diff is not None:
        choices["the changed lines"] = [
            fault for fault in usable if any((fault.file, line) in changed for line in syntax.lines_of(fault.node))
        ]
    return choices


def copy_work_tree(copy):
    shutil.rmtree(copy, ignore_errors=True)
    for file in git("ls-files", "--cached", "--others", "--exclude-standard").splitlines():
        if os.path.lexists(file):
            (copy / file).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(file, copy / file, follow_symlinks=False)


def suspects(error, planted):
    """Returns the faults in the lines of a compiler's error, or else those in its function."""
    for scope in (lambda node: node, syntax.function_around):
        found = {
            fault
            for fault in planted
            for span in error["spans"]
            if span["file_name"] == fault.file and span["line_start"] in syntax.lines_of(scope(fault.node))
        }
        if found:
            return found
    return set()


def build(sources, planted):
    """Returns the paths of the test programs by their names, and the faults that do not compile."""
    for file, code in faults.plant(sources, planted).items():
        pathlib.Path(file).write_bytes(code)
    command = ["cargo", "test", "-p", "logstead", "--no-run", "--quiet", "--message-format=json", "--lib"]
    cargo = subprocess.run(command + [f"--test={name}" for name in PROGRAMS], stdout=subprocess.PIPE, check=False)
    messages = [json.loads(line) for line in cargo.stdout.splitlines()]
    errors = [message["message"] for message in messages if message.get("message", {}).get("level") == "error"]
    unusable = {fault for error in errors for fault in suspects(error, planted)}
    if cargo.returncode != 0 and not unusable:
        raise SystemExit("".join(error["rendered"] for error in errors) + "the tests do not build")
    programs = {message["target"]["name"]: message["executable"] for message in messages if message.get("executable")}
    return programs, unusable


def report(title, chosen, planted, results):
    survivors = [fault for fault in chosen if planted.index(fault) not in results.noticed_by]
    print(f"\n{title}: the tests notice {len(chosen) - len(survivors)} of {len(chosen)}\n\nkind\tplanted\tnoticed")
    for kind in DRAW:
        count = sum(fault.kind == kind for fault in chosen)
        if count > 0:
            print(kind, count, count - sum(fault.kind == kind for fault in survivors), sep="\t")
    print("\nsurvivor\ttests that it changes\tplace\tfunction\tfault")
    for fault in survivors:
        number = planted.index(fault)
        print(number, len(results.reaching(number)), fault, sep="\t")


def main():
    options = parse_options()
    changed = set() if options.diff is None else changed_lines(options.diff)
    copy_work_tree(options.copy)
    os.chdir(options.copy)
    sources = {str(file): file.read_bytes() for file in pathlib.Path("src").rglob("*.rs")}
    places = faults.find_all()
    parts = {}
    for part in faults.PARTS if options.part is None else [options.part]:
        files = set(faults.files_of(faults.PARTS[part]))
        parts[part] = [fault for fault in places if fault.file in files]
    unusable = set()
    while True:
        choices = choose(options, parts, changed, unusable)
        planted = list(dict.fromkeys(fault for chosen in choices.values() for fault in chosen))
        if not planted:
            print("the changed lines have no place for a fault in the core")
            return
        trials.say(f"building with {len(planted)} of {len(places)} possible faults")
        programs, refused = build(sources, planted)
        if not refused:
            break
        for fault in refused:
            print("does not compile:", fault, flush=True)
        unusable |= refused
    results = trials.Trials(programs)
    results.try_all(len(planted))
    for title, chosen in choices.items():
        report(title, chosen, planted, results)
    if results.broken:
        raise SystemExit(f"{len(results.broken)} tests fail without a fault, and were left out")


if __name__ == "__main__":
    main()
