"""What people do to a token's directory, after each way in which a program ends. SoftHSM2 is the control.

A program makes keys in `live/tokens`. Then a tool copies or changes that directory, and each result must hold every key
and sign. Tools that update an earlier copy find one that a health check has used in the meantime.
"""
import ctypes
import itertools
import os
import signal
import sys
import traceback
import unittest

from harness import DROP_IN, P256, REAL, Case, Refused

OWNER, GUEST = 7001, 7002
GIT = "git -c user.name=test -c user.email=test@example.invalid"
ENDS = {
    "finalized": lambda product: (product.stop(), os._exit(0)),
    "exit": lambda _: ctypes.CDLL(None).exit(0),
    "kill -9": lambda _: os.kill(os.getpid(), signal.SIGKILL),
}
# More writes than those after which an ordinary token empties its WAL.
FEW, MANY = 1, 30
REFUSED = 3

# For each tool: how the first copy is made, and how it is brought up to date.
COPIES = {
    "cp -a": ("cp -a live/tokens copy", "cp -a live/tokens copy"),
    "cp -al": ("cp -al live/tokens copy", "cp -alf live/tokens copy"),
    "rsync -a": ("rsync -a live/tokens copy", "rsync -ac --delete live/tokens copy"),
    "tar": ("tar -cC live tokens | tar -xC copy", "tar -cC live tokens | tar -xC copy"),
    "git": (f"cd live; git init -q; git add .; {GIT} commit -qm first; git clone -q . ../copy",
            f"cd live; git add .; {GIT} commit -qm second; cd ../copy; git fetch -q; git reset -q --hard @{{u}}"),
}
# These skip the files that are newer in the copy.
NEWER_ONLY = {"cp -u": "cp -au live/tokens copy", "rsync -u": "rsync -au live/tokens copy"}


class Cells:
    """The tests that each product has to pass. A subclass has `make_token`, `point_at` and `verify`."""

    def begin(self):
        self.ours = self.product(self.prefix)
        self.sh, self.home = self.ours.sh, self.ours.home
        self.errors = self.home / "errors"
        self.sh("mkdir -p live/tokens copy")
        self.point_at("live")
        self.make_token()
        self.run_program("live", "finalized", lambda: self.ours.generate_pair("EC", {"ec_params": P256}, token=True))

    def start_program(self, place, end, work, account=None):
        if child := os.fork():
            return child
        try:
            os.dup2(os.open(self.errors, os.O_WRONLY | os.O_CREAT | os.O_TRUNC), 2)
            self.point_at(place)
            if account:
                os.setgroups([])
                os.setgid(account)
                os.setuid(account)
            try:
                self.ours.log_in()
            except (Refused, IndexError):
                os._exit(REFUSED)
            work()
            ENDS[end](self.ours)
        finally:
            traceback.print_exc(file=sys.__stderr__)
            os._exit(1)

    def wait_for(self, child):
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        return 0 if code == -signal.SIGKILL else code

    def run_program(self, *arguments):
        self.assertEqual(self.wait_for(self.start_program(*arguments)), 0, self.errors.read_text())

    def make_keys(self, count):
        return lambda: [self.ours.generate(token=True, value_len=32) for _ in range(count)]

    def use_keys(self, *counts):
        """The token must have one of these numbers of secret keys."""
        def work():
            self.ours.use("Sign", *self.ours.find(CLASS="CKO_PRIVATE_KEY"), "ECDSA")
            keys = self.ours.find(CLASS="CKO_SECRET_KEY")
            self.assertIn(len(keys), counts)
            for key in keys:
                self.ours.use("Encrypt", key, "AES_ECB")
        return work

    def follow_advice(self, place):
        """A product may refuse the token, if it names a remedy."""

    def assert_whole(self, place, end, *counts):
        self.follow_advice(place)
        self.run_program(place, end, self.use_keys(*counts))
        self.verify(place)

    def cells(self, tools):
        """The second way to end is that of the programs that only use the keys."""
        return itertools.product(tools, ENDS, (FEW, MANY), ("finalized", "exit"))

    def test_a_copy_has_every_key(self):
        for tool, end, count, later_end in self.cells(COPIES):
            with self.subTest(tool=tool, end=end, writes=count, later_end=later_end):
                self.begin()
                for rounds, script in enumerate(COPIES[tool], 1):
                    self.run_program("live", end, self.make_keys(count))
                    self.sh(script)
                    self.assert_whole("copy", later_end, rounds * count)
                    self.run_program("copy", later_end, self.use_keys(rounds * count))
                self.assert_whole("live", later_end, 2 * count)

    def test_a_used_copy_that_gets_only_newer_files_is_whole(self):
        """The health check runs before or after the source changes. If after, the copy may stay as it was."""
        for (tool, end, count, later_end), is_used_last in itertools.product(self.cells(NEWER_ONLY), (False, True)):
            with self.subTest(tool=tool, end=end, writes=count, later_end=later_end, is_used_last=is_used_last):
                self.begin()
                self.sh(NEWER_ONLY[tool])
                steps = [("copy", later_end, self.use_keys(0)), ("live", end, self.make_keys(count))]
                for step in reversed(steps) if is_used_last else steps:
                    # rsync compares whole seconds.
                    self.sh("find live copy -type f -exec touch -r {} -d '-2 seconds' {} ';'")
                    self.run_program(*step)
                self.sh(NEWER_ONLY[tool])
                self.assert_whole("copy", later_end, *((0, count) if is_used_last else (count,)))
                self.assert_whole("live", later_end, count)

    @unittest.skipUnless(os.geteuid() == 0, "needs several accounts")
    def test_an_admitted_account_keeps_its_access(self):
        tools = {f"chown -R {OWNER}:{OWNER} live": OWNER, f"setfacl -R -m u:{GUEST}:rwX live": GUEST}
        for tool, end, count, later_end in self.cells(tools):
            with self.subTest(tool=tool, end=end, writes=count, later_end=later_end):
                self.begin()
                self.run_program("live", end, self.make_keys(count))
                self.sh(f"chmod a+rx .; {tool}")
                self.follow_advice("live")
                for account in (None, tools[tool], None):
                    self.run_program("live", later_end, self.use_keys(count), account)
                self.run_program("live", end, self.make_keys(1), tools[tool])
                self.assert_whole("live", later_end, count + 1)


class OwnCells(Cells):
    """SoftHSM2 is no control here, because it refuses some logins that overlap."""
    prefix = DROP_IN

    def test_programs_sign_in_parallel_through_hard_links(self):
        for end, count in itertools.product(ENDS, (FEW, MANY)):
            with self.subTest(end=end, writes=count):
                self.begin()
                self.run_program("live", end, self.make_keys(count))
                self.sh("mkdir second; cp -al live/tokens copy; cp -al live/tokens second")
                for _ in range(3):
                    places = ("live", "copy", "second") * 2
                    children = [self.start_program(place, "exit", self.use_keys(count)) for place in places]
                    self.assertEqual([self.wait_for(child) for child in children], [0] * 6, self.errors.read_text())
                self.sh("rm -r copy second")
                self.assert_whole("live", end, count)


class Directory(Case):
    def point_at(self, place):
        self.ours.tokens = self.home / place / "tokens"
        self.ours.config = self.home / f"{os.getpid()}.conf"
        self.ours.config.write_text(f"directories.tokendir = {self.ours.tokens}\nlog.level = ERROR\n"
                                    "strongroom.kdf.memory_kib = 8192\nstrongroom.kdf.passes = 1\n")

    def make_token(self):
        self.ours.make_token()


class SoftHsm2(Cells, Directory):
    prefix = REAL

    def verify(self, place):
        """It has no such command."""


class DropIn(OwnCells, Directory):
    def verify(self, place):
        self.point_at(place)
        self.sh("strongroom --softhsm2-token one verify")


class OrdinaryLibrary(OwnCells, Case):
    def point_at(self, place):
        self.ours.library = ctypes.CDLL(os.environ["STRONGROOM"])
        config = self.home / f"{os.getpid()}.toml"
        config.write_text(f"[[slot]]\npath = '{place}/tokens/token.db'\nkdf = {{ memory_kib = 8192, passes = 1 }}")
        os.environ["STRONGROOM_CONFIG"] = str(config)

    def command(self, words):
        return self.sh(f"strongroom --config {os.environ['STRONGROOM_CONFIG']} {words}")

    def make_token(self):
        self.command("init")

    def verify(self, place):
        self.point_at(place)
        self.command("verify")

    def follow_advice(self, place):
        """git and setfacl open the seal key to others. And a run of writes leaves a filled WAL, which can reach a token
        file of another state."""
        if self.wait_for(self.start_program(place, "finalized", lambda: None)) != REFUSED:
            return
        if "may be read by others" in (reason := self.errors.read_text()):
            self.sh(f"chmod {'640' if os.geteuid() == 0 else '600'} {place}/tokens/token.seal")
        else:
            self.assertIn("slot resolve-wal", reason)
            self.point_at(place)
            self.command("slot resolve-wal")
