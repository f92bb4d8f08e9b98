"""Power cuts and disk errors. Every acknowledged write must survive, and a member must start again without help."""

import contextlib
import random
import re

from disk import FLUSH, READ, WRITE
from guest import Member, PowerLost, Process
from harness import READY, b64, url
from ledger import EVERYTHING, DataLoss, Ledger

CUTS_PER_ROUND = 3
EXIT_DISK = 20
# The least number of deltas in a checkpoint that a scenario extends, replaces or copies.
DELTAS_MIN = 2


class Cuts:
    """Interrupts an operation again and again:

        for cut in Cuts(guest, rounds):
            with cut:
                the operation, which waits until it is complete
            the checks

    The first cut comes when the operation is complete, which shows how many flushes it takes. The others come at one of those
    flushes. After the block, the processes that used the disk are dead, and it is mounted again.
    """

    def __init__(self, guest, rounds):
        self.guest, self.disk = guest, guest.disk
        self.count = CUTS_PER_ROUND * rounds
        self.flushes = None
        self.interruptions = 0

    def __iter__(self):
        return (self.cut() for _ in range(self.count))

    def __str__(self):
        return f"{self.count} cuts, {self.interruptions} of them within about {self.flushes} flushes"

    @contextlib.contextmanager
    def cut(self):
        before = self.disk.counts[FLUSH]
        if self.flushes:
            self.disk.cut_at_flush(random.randint(1, self.flushes))
        try:
            yield
        except (AssertionError, PowerLost):
            if self.disk.is_on:
                raise
        if self.disk.is_on:
            self.flushes = self.disk.counts[FLUSH] - before
            assert self.flushes, "the operation has not flushed the disk"
            self.disk.cut()
        else:
            self.interruptions += 1
        self.guest.remount()


def random_flags():
    """Frequent checkpoints, and often another number of cores, for which a start rewrites the logs."""
    return {"checkpoint_wal_bytes": 200_000, "io": random.choice(("uring", "threads")), "cores": random.choice((1, 2, 2))}


def remove(member):
    member.guest.run(f"rm -rf {member.data_dir}; sync")


def defragment(member):
    """Writes a checkpoint without deltas."""
    member.guest.wait("a checkpoint", lambda: member.try_call("maintenance/defragment") is not None)


def create_checkpoint(member, ledger):
    """A backup starts an ordinary checkpoint, if there were writes since the last. Returns its number of deltas."""
    backup = member.spawn_ctl("snapshot", "save", "--native", member.guest.directory / "backup")
    try:
        member.guest.wait("a backup", lambda: backup.poll() is not None)
    finally:
        backup.kill_and_wait()
    assert backup.returncode == 0
    # The log can arrive later than the backup.
    pattern = re.compile(r"created a checkpoint.*?\brevision\W+(\d+).*\bdeltas\W+(\d+)")

    def logged():
        checkpoints = filter(None, map(pattern.search, member.process.lines))
        return [int(it[2]) for it in checkpoints if int(it[1]) >= ledger.revision()]

    return member.guest.wait("the log", logged)[-1]


def stored_deltas(member):
    """The number of deltas in the latest manifest of a stopped member."""
    dump = member.guest.run(f"cored dump {member.data_dir} --from {1 << 60}")
    latest = re.findall(r"^checkpoint (\d+): revision", dump, re.MULTILINE)[-1]
    found = re.search(rf"^checkpoint {latest}: changed by \d+ rows in (\d+) deltas", dump, re.MULTILINE)
    return int(found[1]) if found else 0


def enlarge_index(member):
    """The ledger's keys alone are so few that a checkpoint would rewrite their block instead of adding a delta."""
    for batch in range(4):
        puts = [{"request_put": {"key": b64(f"m/{batch}/{number}"), "value": b64("v" * 100)}} for number in range(128)]
        member.call("kv/txn", success=puts)


def add_deltas(member, ledger):
    """Writes checkpoints until the latest has several deltas."""

    def has_deltas():
        ledger.write(member.port, 10)
        return create_checkpoint(member, ledger) >= DELTAS_MIN

    member.guest.wait("several deltas", has_deltas)


def wait_for_cleanup(member):
    """Waits until the files that the latest checkpoint has replaced are durably removed."""
    member.guest.wait("the cleanup", lambda: member.guest.run(f"ls {member.data_dir}/member/checkpoint").count("manifest") == 1)
    member.guest.run("sync")


def wait_for_revision(member, revision):
    def has_revision():
        assert member.process.exit_code is None, "".join(member.process.lines[-5:])
        status = member.try_call("maintenance/status")
        return status and int(status["header"]["revision"]) >= revision

    member.guest.wait(f"revision {revision}", has_revision)


def cut_under_load(guest, rounds):
    ledger, cuts = Ledger(), Cuts(guest, 2 * rounds)
    member = Member(guest).start(**random_flags())
    for cut in cuts:
        with ledger.load(member.port), cut:
            ledger.wait_for_writes(100, guest.wait)
        ledger.check(member.start(**random_flags()).port)
    return f"{cuts}; {len(ledger.revisions)} writes"


def cut_of_the_machine(guest, rounds):
    """The other scenarios cut only the disk's power, which saves a boot."""
    ledger = Ledger()
    member = Member(guest).start(**random_flags())
    for _ in range(rounds):
        with ledger.load(member.port):
            ledger.wait_for_writes(random.randint(20, 100))
            guest.power_off()
        guest.boot()
        ledger.check(member.start(**random_flags()).port)
    return f"{rounds} cuts; {len(ledger.revisions)} writes"


def ignored_flushes(guest, _):
    """The control: the checks must notice a disk that only pretends to flush."""
    ledger = Ledger()
    member = Member(guest).start()
    ledger.write(member.port)
    guest.disk.ignores_flushes = True
    ledger.write(member.port)
    # If some blocks survived, the file system might not even mount.
    guest.disk.cut(survival=0)
    guest.remount()
    try:
        ledger.check(member.start().port)
    except DataLoss as loss:
        return f"as expected, {loss}"
    raise AssertionError("no loss was noticed")


def cut_in_first_start(guest, rounds):
    member, cuts = Member(guest), Cuts(guest, rounds)
    for cut in cuts:
        with cut:
            member.start()
        Ledger().write(member.start().port, 1)
        member.stop()
        remove(member)
    return cuts


def cut_in_start(guest, rounds):
    """The start recovers from kill -9, and rewrites the logs for another number of cores."""
    ledger, cuts = Ledger(), Cuts(guest, rounds)
    member = Member(guest, cores=2).start()
    for cut in cuts:
        with ledger.load(member.port):
            ledger.wait_for_writes(40)
            member.stop()
        with cut:
            member.start(cores=1)
        ledger.check(member.start().port)
    return cuts


def cut_in_delta(guest, rounds):
    """A checkpoint adds a delta to several others."""
    ledger, cuts, found = Ledger(), Cuts(guest, rounds), []
    member = Member(guest).start()
    enlarge_index(member)
    add_deltas(member, ledger)
    for cut in cuts:
        ledger.write(member.port, 10)
        member.try_call("kv/compaction", revision=ledger.revision())
        with cut:
            create_checkpoint(member, ledger)
            wait_for_cleanup(member)
        found.append(stored_deltas(member))
        ledger.check(member.start().port)
    # After many rounds, the deltas reach the size of the blocks, and start over.
    assert found[0] > DELTAS_MIN, found
    return f"{cuts}; deltas {found}"


def cut_in_checkpoint(guest, rounds):
    """A checkpoint rewrites the blocks, cleans the segments, and removes several deltas."""
    ledger, cuts, found = Ledger(), Cuts(guest, rounds), []
    member = Member(guest).start()
    enlarge_index(member)
    for cut in cuts:
        add_deltas(member, ledger)
        ledger.write(member.port)
        member.try_call("kv/compaction", revision=ledger.revision())
        with cut:
            defragment(member)
            wait_for_cleanup(member)
        found.append(stored_deltas(member))
        ledger.check(member.start().port)
    assert found[0] == 0, found
    return f"{cuts}; deltas {found}"


def cut_in_downgrade(guest, rounds):
    """A member that has reported the previous release as its storage version must not forget the downgrade."""
    ledger, cuts = Ledger(), Cuts(guest, rounds)
    member = Member(guest).start()

    def status():
        return member.try_call("maintenance/status") or {}

    enlarge_index(member)
    for cut in cuts:
        add_deltas(member, ledger)
        release = status()["coredClusterVersion"]
        major, minor = release.split(".")
        previous = f"{major}.{int(minor) - 1}"
        is_reported = False
        with cut:
            member.call("maintenance/downgrade", action="ENABLE", version=previous)
            is_reported = guest.wait("the older formats", lambda: status().get("coredStorageVersion") == previous)
            wait_for_cleanup(member)
        ledger.check(member.start().port)
        is_enabled = status()["downgradeInfo"].get("enabled")
        assert is_enabled or not is_reported
        if is_enabled:
            guest.wait("the older formats", lambda: status().get("coredStorageVersion") == previous)
            member.call("maintenance/downgrade", action="CANCEL")
        guest.wait("the upgrade", lambda: status().get("coredClusterVersion") == release)
    return str(cuts)


def cut_in_copy(guest, rounds):
    """A follower copies the leader's checkpoint with its deltas: first because it is new, and then because it has missed too much."""
    ledger, joins, catch_ups, found = Ledger(), Cuts(guest, rounds), Cuts(guest, rounds), []
    leader = Member(guest, 0, "/tmp").start()
    follower = Member(guest, 1, initial_cluster_state="existing")
    follower.flags["initial_cluster"] = ",".join(f"{it.name}={it.peer_url}" for it in (leader, follower))

    def learners():
        return [member["ID"] for member in leader.call("cluster/member/list")["members"] if member.get("isLearner")]

    def interrupt(cut):
        with cut:
            follower.spawn()
            follower.process.wait_for("copied the checkpoint")
            wait_for_revision(follower, ledger.revision())
        follower.spawn()
        wait_for_revision(follower, ledger.revision())
        ledger.check(follower.port, serializable=True)
        follower.stop()
        found.append(stored_deltas(follower))
        assert found[-1] >= DELTAS_MIN, found

    enlarge_index(leader)
    add_deltas(leader, ledger)
    for cut in joins:
        # A request that times out may still take effect.
        guest.wait("no learner", lambda: all(leader.try_call("cluster/member/remove", ID=it) for it in learners()))
        remove(follower)
        guest.wait("a learner", lambda: leader.try_call("cluster/member/add", peerURLs=[follower.peer_url], isLearner=True) or learners())
        interrupt(cut)
    for cut in catch_ups:
        add_deltas(leader, ledger)
        # A leader keeps recent entries in memory.
        leader.stop()
        leader.start()
        interrupt(cut)
    return f"{joins}; {catch_ups}; deltas {found}"


def cut_in_restore(guest, rounds):
    """Unless the restore has taken effect, it can be repeated."""
    ledger, cuts = Ledger(), Cuts(guest, rounds)
    member = Member(guest).start()
    ledger.write(member.port)
    ledger.check(member.port)
    guest.run(f"coredctl --endpoints={url(member.port)} --dial-timeout=5m --command-timeout=5m snapshot save /tmp/backup; chown cored /tmp/backup")
    restore = (f"coredctl snapshot restore /tmp/backup --keep-revision --data-dir={member.data_dir} --name={member.name} "
               f"--initial-cluster={member.name}={member.peer_url} --initial-advertise-peer-urls={member.peer_url}")  # fmt: skip
    for cut in cuts:
        member.stop()
        remove(member)
        with cut:
            code = Process(guest, "restore", restore).wait()
            assert code == 0
        if code != 0:
            # This fails if the cut came after the commit.
            Process(guest, "restore", restore).wait()
        ledger.check(member.start().port)
    return cuts


def cut_in_conversion(guest, rounds):
    member, cuts = Member(guest, name="default"), Cuts(guest, rounds)
    for cut in cuts:
        guest.run(f"mkdir {member.data_dir}; tar -xzf /etcd.tar.gz -C {member.data_dir}; chown -R cored {member.data_dir}; sync")
        with cut:
            member.start()
        found = member.start().call("kv/range", **EVERYTHING)
        # See crates/disk/src/convert/fixtures/make.
        assert [(row["key"], row["value"]) for row in found["kvs"]] == [(b64("a"), b64("2")), (b64("b"), b64("1"))], found
        assert found["header"]["revision"] == "4", found
        member.stop()
        remove(member)
    return cuts


def disk_errors(guest, rounds):
    """One request fails. The member may exit. What it acknowledges before and afterwards must survive a power cut."""
    ledger, outcomes = Ledger(), []
    member = Member(guest).start(**random_flags())

    def has_exited():
        return member.process.exit_code is not None

    def restart():
        member.spawn(**random_flags())
        guest.wait("a start or an exit", lambda: member.process.count(READY) or has_exited())

    def write(count):
        with ledger.load(member.port):
            target = len(ledger.revisions) + count
            guest.wait("writes or an exit", lambda: len(ledger.revisions) >= target or has_exited())

    for kind in (WRITE, FLUSH, READ) * rounds:
        if kind == READ:
            member.stop()
            guest.remount()
            guest.disk.fail(READ, random.randint(1, 10))
            restart()
        else:
            guest.disk.fail(kind, random.randint(1, 30))
            with ledger.load(member.port):
                guest.wait("the error", lambda: guest.disk.has_failed)
        write(20)
        assert guest.disk.has_failed
        outcomes.append(member.process.exit_code)
        if has_exited():
            code = member.stop()
            assert kind == READ or code == EXIT_DISK, member.process.lines[-5:]
            # As a supervisor would. This fails if the file system has shut down.
            restart()
            write(20)
        guest.disk.cut()
        guest.remount()
        ledger.check(member.start(**random_flags()).port)
    return f"exit codes {outcomes}"
