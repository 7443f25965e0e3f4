"""Runs the tests of a planted build, each in its own process, and finds out which faults they notice.

A fault is noticed if a test fails or hangs twice with that fault alone, and passes without it. Most are noticed by one
of the cheapest tests that reach them. The others are switched on together, so they share one run of all tests.
"""

import array
import concurrent.futures
import dataclasses
import os
import pathlib
import signal
import subprocess
import sys
import tempfile
import threading
import time

# Many tests wait, and so do most that hang.
JOBS = 2 * os.cpu_count()
# How much processor time each fault gets alone.
ALONE_SECONDS = 1
FIRST_RUN_SECONDS = 900
# A test hangs after this multiple of its usual time, plus the margin.
HANG_FACTOR = 6
HANG_MARGIN_SECONDS = 15
# A fault can make a loop allocate without end.
MEMORY_BYTES = 8 << 30
# How often a test may fail without a fault that explains it, before it counts as noticing nothing.
UNEXPLAINED_MAX = 2
# This test limits the size of files, which kills a process that logs the faults that it reaches.
SKIPPED = "host::under_each_condition"


@dataclasses.dataclass(frozen=True)
class Test:
    program: str
    path: str
    name: str

    def __str__(self):
        return f"{self.program} {self.name}"


@dataclasses.dataclass
class Run:
    has_passed: bool
    seconds: float
    cpu_seconds: float
    # The faults that would have changed something.
    reached: set


def say(*words):
    print(time.strftime("%T"), *words, file=sys.stderr, flush=True)


def in_parallel(function, items):
    with concurrent.futures.ThreadPoolExecutor(JOBS) as pool:
        return list(pool.map(function, items))


def list_tests(programs):
    for program, path in programs.items():
        for line in subprocess.check_output([path, "--list", "--skip", SKIPPED], text=True).splitlines():
            if line.endswith(": test"):
                yield Test(program, path, line.removesuffix(": test"))


def run(test, faults, timeout):
    # Syncs cost nothing in memory.
    with tempfile.TemporaryDirectory(dir="/dev/shm", ignore_cleanup_errors=True) as folder:
        log = pathlib.Path(folder, "reached")
        log.touch()
        # Some tests start a process as another user.
        os.chmod(folder, 0o1777)
        log.chmod(0o666)
        settings = {
            "PLANTED": ",".join(map(str, faults)),
            "PLANTED_LOG": str(log),
            "PROPTEST_DISABLE_FAILURE_PERSISTENCE": "1",
            "PROPTEST_MAX_SHRINK_ITERS": "0",
            "RUST_BACKTRACE": "0",
            "TMPDIR": folder,
        }
        command = ["prlimit", f"--data={MEMORY_BYTES}", "--core=0", test.path, "--exact", test.name]
        quiet = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.DEVNULL)
        began = time.monotonic()
        child = subprocess.Popen(command, env=os.environ | settings, process_group=0, **quiet)
        timer = threading.Timer(timeout, os.killpg, [child.pid, signal.SIGKILL])
        timer.start()
        # Until the test is reaped, no other group can get its id. So only its own children are killed.
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        timer.cancel()
        timer.join()
        os.killpg(child.pid, signal.SIGKILL)
        _, child.returncode, usage = os.wait4(child.pid, 0)
        reached = set(array.array("H", log.read_bytes()))
        return Run(child.returncode == 0, time.monotonic() - began, usage.ru_utime + usage.ru_stime, reached)


class Trials:
    def __init__(self, programs):
        tests = list(list_tests(programs))
        say(f"running {len(tests)} tests without a fault")
        self.usual = dict(zip(tests, in_parallel(lambda test: run(test, [], FIRST_RUN_SECONDS), tests)))
        self.broken = [test for test in tests if not self.usual[test].has_passed]
        self.tests = [test for test in tests if self.usual[test].has_passed]
        self.tests.sort(key=lambda test: self.usual[test].cpu_seconds)
        self.noticed_by = {}
        # Sets of faults that fail a test only together.
        self.clashes = []
        for test in self.broken:
            say("fails without a fault:", test)

    def reaching(self, fault):
        return [test for test in self.tests if fault in self.usual[test].reached]

    def fails(self, test, faults):
        timeout = HANG_FACTOR * self.usual[test].seconds + HANG_MARGIN_SECONDS
        return not run(test, faults, timeout).has_passed

    def narrow(self, test, needed, candidates):
        """Returns a smallest part of the candidates with which the test fails, if the needed faults are on too."""
        if len(candidates) == 1:
            return candidates
        left = candidates[: len(candidates) // 2]
        right = candidates[len(left) :]
        for half in (left, right):
            if self.fails(test, needed + half):
                return self.narrow(test, needed, half)
        left = self.narrow(test, needed + right, left)
        return left + self.narrow(test, needed + left, right)

    def explain(self, test, faults):
        """Records which of these faults have failed the test. Returns false if the failure does not repeat."""
        causes = self.narrow(test, [], faults)
        if not self.fails(test, causes) or self.fails(test, []):
            say("a failure did not repeat:", causes, test)
            return False
        if len(causes) == 1:
            self.noticed_by.setdefault(causes[0], test)
        else:
            self.clashes.append(set(causes))
        say("noticed:", causes, test)
        return True

    def try_alone(self, fault):
        spent = 0
        for test in self.reaching(fault):
            spent += self.usual[test].cpu_seconds
            if spent > ALONE_SECONDS or self.fails(test, [fault]) and self.explain(test, [fault]):
                return

    def try_together(self, test):
        untried = set(self.usual[test].reached)
        unexplained = 0
        while unexplained < UNEXPLAINED_MAX:
            group = []
            for fault in sorted(untried):
                has_clash = any(clash <= {fault, *group} for clash in self.clashes)
                if fault not in self.noticed_by and not has_clash:
                    group.append(fault)
            if not group:
                return
            if not self.fails(test, group):
                untried -= set(group)
            elif not self.explain(test, group):
                unexplained += 1

    def try_all(self, count):
        say(f"trying each of {count} faults alone")
        in_parallel(self.try_alone, range(count))
        say(f"trying the other {count - len(self.noticed_by)} together")
        in_parallel(self.try_together, self.tests)
