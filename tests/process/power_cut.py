#!/usr/bin/env python3
"""Power cuts and failed syncs on a real ext4 file system: tests/process/power_cut.py WRITER [CUTS] [FAILURES]

WRITER is the program of tests/process/power_cut.rs. The script needs root, loop devices and mkfs.ext4, and exits with 77 if
one of them is missing.

Power cut: the writer's file system is in an image file on a tmpfs. The script stops the writer, because copying the
image of a running one is not atomic, and copies the image without a sync. It mounts the copy, so that ext4 replays
its journal, and checks that the store in it has all acknowledged records. A second series does that with
commits over several partitions, which go through logstead's journal. It also cuts the power while the copy is recovered,
and shortens a file of the journal, which must be reported.

Failed sync: the image file is fully allocated. The script punches a hole where the log will grow, and shrinks the
tmpfs so that the hole cannot be filled. Writing data to the device then fails, while journal and metadata still work.
The writer must get an error that its partition is poisoned. Then the script drops the page cache, and all
acknowledged records must exist.

Every batch fills exactly one block in these runs. If a loop device writes only a part of a longer write, Linux
reports success. One more run uses longer batches, to test a device with such false reports: records can be lost
there, but the loss must be reported.

Failed later sync: all free blocks become holes, so logstead's journal can be written and the partitions cannot. When
the device works again, the writer must put their records there by itself.
"""
import os, random, re, signal, subprocess, sys, tempfile, time

WRITER = sys.argv[1]
CUTS, FAILURES = (int(arg) for arg in (sys.argv[2:] + ["20", "4"][len(sys.argv) - 2 :])[:2])
SEED = int(os.environ.get("LOGSTEAD_SEED", 1))
BLOCK = 4096


def sh(command, check=True):
    done = subprocess.run(command, shell=True, capture_output=True, text=True)
    if check and done.returncode:
        raise RuntimeError(f"{command}: {done.stdout}{done.stderr}")
    return done.stdout


def skip(why):
    print(f"skipped: {why}")
    sys.exit(77)


class Bench:
    """Mounts that are taken away at the end, whatever happens."""

    def __init__(self):
        self.dir, self.mounts = tempfile.mkdtemp(prefix="logstead-power-cut."), []

    def mount(self, name, what):
        point = f"{self.dir}/{name}"
        os.makedirs(point, exist_ok=True)
        sh(f"mount {what} {point}")
        self.mounts.append(point)
        return point

    def unmount(self, point):
        sh(f"umount {point}")
        self.mounts.remove(point)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for point in reversed(self.mounts):
            sh(f"umount {point} || umount -l {point}", check=False)
        sh(f"rm -rf --one-file-system {self.dir}", check=False)


def start(store, ack, sizes="any", kind=""):
    env = dict(os.environ, LOGSTEAD_CUT_DIR=store, LOGSTEAD_CUT_ACK=ack, LOGSTEAD_CUT_SIZES=sizes)
    command = [WRITER, f"power_cut::{kind}writer", "--exact", "--ignored", "--nocapture", "--test-threads=1"]
    return subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)


def acked(ack):
    with open(ack, "rb") as file:
        return int.from_bytes(file.read(8), "little")


def start_check(store, count, sizes="any", lying=False, kind=""):
    env = dict(os.environ, LOGSTEAD_CUT_DIR=store, LOGSTEAD_CUT_ACKED=str(count), LOGSTEAD_CUT_SIZES=sizes, RUST_BACKTRACE="0")
    if lying:
        env["LOGSTEAD_CUT_LYING"] = "1"
    command = [WRITER, f"power_cut::{kind}checker", "--exact", "--ignored", "--nocapture", "--test-threads=1"]
    return subprocess.Popen(command, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def verdict(checker):
    """The checker's own words; it panics at anything that is missing, doubled, or was never sent."""
    words = checker.communicate()[0]
    return "" if checker.returncode == 0 else words or f"exit code {checker.returncode}"


def new_ack(bench):
    path = f"{bench.dir}/ack"
    with open(path, "wb") as file:
        file.write(b"\0" * 8)
    return path


def until(what, seconds, holds):
    deadline = time.monotonic() + seconds
    while not holds():
        if time.monotonic() > deadline:
            raise RuntimeError(f"{what}: not within {seconds} s")
        time.sleep(0.001)


def stop(process):
    process.send_signal(signal.SIGSTOP)
    is_stopped = lambda: open(f"/proc/{process.pid}/stat").read().rsplit(") ", 1)[1][0] == "T"
    until("a stop", 5, lambda: process.poll() is not None or is_stopped())


def restart(bench, name, image):
    """Mounts an image as after a restart of the machine, which logstead recognizes by files older than the boot."""
    point = bench.mount(name, f"-o loop {image}")
    before_boot = int(time.time() - time.clock_gettime(time.CLOCK_BOOTTIME)) - 3600
    sh(f"find {point}/store -type f -exec touch -m -d @{before_boot} {{}} +")
    return point


def cut_replay(bench, tmpfs, checker, count, rand):
    """Cuts the power once more, shortly after the checker has begun to recover the copy."""
    said = []
    while (line := checker.stdout.readline()) and "REPLAYING" not in line:
        said.append(line)
    if not line:
        return "".join(said)
    time.sleep(rand.random() * 0.01)
    stop(checker)
    sh(f"cp --sparse=always {tmpfs}/copy {tmpfs}/second")
    checker.send_signal(signal.SIGCONT)
    second = restart(bench, "second", f"{tmpfs}/second")
    words = verdict(start_check(f"{second}/store", count, kind="journal_"))
    bench.unmount(second)
    return words


def power_cuts(kind):
    rand, bad, last = random.Random(SEED), 0, 0
    with Bench() as bench:
        tmpfs = bench.mount("tmpfs", "-t tmpfs -o size=400m tmpfs")
        sh(f"truncate -s 96m {tmpfs}/img && mkfs.ext4 -q -F -b {BLOCK} -J size=4 {tmpfs}/img")
        live, ack = bench.mount("live", f"-o loop {tmpfs}/img"), new_ack(bench)
        writer = start(f"{live}/store", ack, kind=kind)
        for cut in range(CUTS):
            goal = last + rand.randrange(1, 60)
            until("the writer", 20, lambda: acked(ack) >= goal or writer.poll() is not None)
            if writer.poll() is not None:
                raise RuntimeError(f"the writer ended: {writer.stderr.read()}")
            time.sleep(rand.random() * 0.004)
            stop(writer)
            last = acked(ack)
            sh(f"cp --sparse=always {tmpfs}/img {tmpfs}/copy")
            copy = restart(bench, "copy", f"{tmpfs}/copy") if kind else bench.mount("copy", f"-o loop {tmpfs}/copy")
            checker = start_check(f"{copy}/store", last, kind=kind)
            words = (cut_replay(bench, tmpfs, checker, last, rand) if kind else "") + verdict(checker)
            if words:
                bad += 1
                print(f"cut {cut}, {last} acknowledged: {words}")
            bench.unmount(copy)
            writer.send_signal(signal.SIGCONT)
        writer.kill()
        writer.wait()
    print(f"{CUTS} power cuts{' with the journal' if kind else ''}, {bad} violations, {last} records acknowledged")
    return bad


def last_block(path):
    ends = [int(m.group(1)) for m in re.finditer(r"^\s*\d+:.*?\.\.\s*\d+:\s+\d+\.\.\s*(\d+):", sh(f"filefrag -v {path}"), re.M)]
    return max(ends)


def failed_sync(layout, lying):
    sizes = "any" if lying else "blocks"
    with Bench() as bench:
        tmpfs = bench.mount("tmpfs", "-t tmpfs -o size=80m tmpfs")
        image = f"{tmpfs}/img"
        sh(f"dd if=/dev/zero of={image} bs=1M count=64 status=none")
        options = "nodiscard,lazy_itable_init=0,lazy_journal_init=0"
        sh(f"mkfs.ext4 -b {BLOCK} -q -F -E {options} {layout} {image}")
        live, ack = bench.mount("live", f"-o loop,errors=continue {image}"), new_ack(bench)
        writer, store = start(f"{live}/store", ack, sizes), f"{live}/store"
        until("the writer", 20, lambda: acked(ack) >= 300)
        writer.send_signal(signal.SIGSTOP)
        # The hole is far enough ahead that a write in progress still finds its blocks.
        hole = last_block(f"{store}/t-0/{'0' * 20}.log") + 50
        sh(f"fallocate -p -o {hole * BLOCK} -l {8 << 20} {image}")
        used = int(sh(f"df --output=used -B{BLOCK} {tmpfs} | tail -1"))
        sh(f"mount -o remount,size={used * BLOCK} {tmpfs}")
        writer.send_signal(signal.SIGCONT)
        words = writer.communicate(timeout=60)[1]
        told = "POISONED" in words and writer.returncode == 0
        count = acked(ack)
        sh(f"mount -o remount,size=80m {tmpfs}")
        if "has_journal" not in layout:
            # After failed writes ext4 can stop its journal, and then the file system cannot be written until it is
            # mounted again.
            sh(f"umount {live}; fsck.ext4 -fy {image} >/dev/null || [ $? -lt 4 ]; mount -o loop {image} {live}")
        with open("/proc/sys/vm/drop_caches", "w") as file:
            file.write("3")
        found = verdict(start_check(store, count, sizes, lying))
        if not told:
            print(f"the writer was not told: {words}")
        if found:
            print(f"{count} acknowledged: {found}")
        return count, 0 if told and not found else 1


def failed_later_sync(layout):
    with Bench() as bench:
        tmpfs = bench.mount("tmpfs", "-t tmpfs -o size=80m tmpfs")
        image = f"{tmpfs}/img"
        sh(f"dd if=/dev/zero of={image} bs=1M count=64 status=none")
        sh(f"mkfs.ext4 -b {BLOCK} -q -F -E nodiscard,lazy_itable_init=0,lazy_journal_init=0 {layout} {image}")
        live, ack = bench.mount("live", f"-o loop,errors=continue {image}"), new_ack(bench)
        writer, said = start(f"{live}/store", ack, kind="late_"), []

        def step(work):
            while (line := writer.stderr.readline()) and "STEP" not in line:
                said.append(line)
            if line:
                work()
                print(file=writer.stdin, flush=True)

        def break_device():
            sh(f"fsfreeze -f {live} && fsfreeze -u {live}")
            free = "".join(re.findall(r"^  Free blocks: .*", sh(f"dumpe2fs {image}"), re.M))
            for first, last in re.findall(r"(\d+)-(\d+)", free):
                sh(f"fallocate -p -o {int(first) * BLOCK} -l {(int(last) - int(first) + 1) * BLOCK} {image}")
            sh(f"mount -o remount,size={int(sh(f'df --output=used -B1 {tmpfs} | tail -1'))} {tmpfs}")

        step(break_device)
        step(lambda: sh(f"mount -o remount,size=80m {tmpfs}"))
        said.append(writer.communicate(timeout=60)[1])
        sh(f"mount -o remount,size=80m {tmpfs} && umount {live} && mount -o loop {image} {live}")
        found = "".join(said) if writer.returncode else verdict(start_check(f"{live}/store", acked(ack), kind="journal_"))
        print(f"failed later sync, ext4 {layout}: {found or 'no violation'}")
        return bool(found)


def main():
    if os.geteuid() != 0:
        skip("not root")
    if subprocess.run("command -v mkfs.ext4 filefrag && losetup -f", shell=True, capture_output=True).returncode:
        skip("no mkfs.ext4, filefrag or loop device here")
    print(f"replay with LOGSTEAD_SEED={SEED}")
    bad = power_cuts("") + power_cuts("journal_")
    layouts, failures = ["-J size=4", "-O ^has_journal"], 0
    for i in range(FAILURES + 1):
        lying = i == FAILURES
        # On a device with false reports, ext4 can stop the whole file system because of its journal, which
        # would test nothing of logstead. So this run uses a file system without one.
        layout = layouts[-1] if lying else layouts[i % len(layouts)]
        count, failed = failed_sync(layout, lying)
        failures += failed
        kind = "failed sync of a device that lies" if lying else "failed sync"
        print(f"{kind}, ext4 {layout}: {count} acknowledged before, {failed} violations")
    # With its own journal, ext4 becomes read-only after these failures.
    failures += failed_later_sync(layouts[-1])
    sys.exit(1 if bad or failures else 0)


main()
