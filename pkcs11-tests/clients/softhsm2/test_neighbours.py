"""A directory of tokens that a group shares, as on Debian: what one member can do to root, and to the others."""
import os
import shlex
import unittest

import pexpect
from harness import DROP_IN, PINS, REAL, Case

CONVERT = "strongroom slot convert-softhsm2"
MEMBER, NEIGHBOUR = 7001, 7002
KEY = "pkcs11-tool --module /usr/lib/softhsm/libsofthsm2.so --login --pin 1234 --keygen --key-type AES:16 --extractable"


@unittest.skipUnless(os.geteuid() == 0, "needs several accounts")
class Neighbours(Case):
    def setUp(self):
        self.ours = self.product(DROP_IN)
        self.sh, self.home = self.ours.sh, self.ours.home
        self.tokens = self.ours.tokens = self.home / "lib/tokens"
        self.ours.configure(f"directories.tokendir = {self.tokens}")
        self.sh(f"cp -r {DROP_IN} ours; chmod -R a+rX .; install -d -m 2770 -g 7000 lib lib/tokens; install -d -m 755 rootonly")

    def as_account(self, account, script, fails=False, prefix="$PWD/ours"):
        return self.sh(f"PATH={prefix}/bin:$PATH MODULE={prefix}/lib/softhsm/libsofthsm2.so "
                       f"setpriv --reuid={account} --regid={account} --groups=7000 bash -ec {shlex.quote(script)}", fails)

    def make_token(self, account, name, prefix=REAL):
        """The name is both its label and that of its directory."""
        before = set(self.tokens.iterdir())
        self.as_account(account, f"softhsm2-util --init-token --free --label {name} {PINS}", prefix=prefix)
        return (set(self.tokens.iterdir()) - before).pop().rename(self.tokens / name)

    def convert_and_meanwhile(self, prompts, script):
        """Root answers so many prompts, and a member runs the script before the last. Returns the rest of the output."""
        variables = {"HOME": self.home, "SOFTHSM2_CONF": self.ours.config, "STRONGROOM_FROM_PIN": "1234"}
        with pexpect.spawn(os.environ["STRONGROOM_COMMAND"], CONVERT.split()[1:], env=variables, timeout=300) as conversion:
            for number in range(1, prompts + 1):
                conversion.expect("SO PIN")
                if number == prompts:
                    self.as_account(MEMBER, script)
                conversion.waitnoecho()
                conversion.sendline("567890")
            return conversion.read().decode()

    def assert_root_is_untouched(self):
        self.assertEqual(self.sh("find rootonly -printf '%p %m %U\\n'"), "rootonly 755 0\n")

    def test_the_archive_is_no_link_and_no_directory_of_a_member(self):
        self.make_token(MEMBER, "demo.service.d")
        for plant, cause in [("ln -s $PWD/rootonly", "symbolic link"), ("mkdir", "another account")]:
            self.as_account(MEMBER, f"{plant} lib/tokens.softhsm2")
            self.assertIn(cause, self.sh(CONVERT, fails=True))
            self.assertIn("another account", self.sh(f"{CONVERT} --keep-in lib/tokens.softhsm2", fails=True))
            self.sh("rm -d lib/tokens.softhsm2")
        self.assertIn("symbolic link", self.convert_and_meanwhile(1, "ln -s $PWD/rootonly lib/tokens.softhsm2"))
        self.assert_root_is_untouched()
        self.sh(f"{CONVERT} --keep-in old; test -f old/demo.service.d/token.object")

    def test_root_may_choose_the_archive_by_a_link_or_give_it_away(self):
        self.make_token(MEMBER, "a")
        self.sh(f"ln -s ../rootonly lib/tokens.softhsm2; {CONVERT}; test -f rootonly/a/token.object; rm -r lib/tokens/*")
        self.make_token(MEMBER, "b")
        self.sh(f"install -d -o {NEIGHBOUR} backup; {CONVERT} --keep-in backup; test -f backup/b/token.object")

    def test_the_directory_of_tokens_is_no_link_of_a_member(self):
        self.as_account(MEMBER, "mv lib/tokens lib/former; ln -s $PWD/rootonly lib/tokens")
        for line in [CONVERT, f"softhsm2-util --init-token --free --label a {PINS}"]:
            self.assertIn("a link that another account", self.sh(line, fails=True))
        self.assert_root_is_untouched()

    def test_exchanged_drafts_give_nobody_another_token(self):
        for account, name in [(MEMBER, "a"), (NEIGHBOUR, "b"), (MEMBER, "c")]:
            self.make_token(account, name)
        exchange = "cd lib/tokens; set -- .strongroom-*; mv $1 t; mv $2 $1; mv t $2"
        self.assertIn("renamed or replaced", self.convert_and_meanwhile(3, exchange))
        self.assertEqual(self.sh("find lib -name 'token.seal'; ls lib/tokens"), "a\nb\nc\n")

    def test_a_draft_that_becomes_a_link_leads_root_nowhere(self):
        self.make_token(MEMBER, "a")
        replace = "cd lib/tokens; set -- .strongroom-*; mv $1 moved; ln -s ../../rootonly $1"
        self.assertIn("renamed or replaced", self.convert_and_meanwhile(1, replace))
        self.assert_root_is_untouched()

    def test_a_token_under_the_name_of_a_draft_is_not_deleted(self):
        theirs = self.make_token(NEIGHBOUR, "theirs", "$PWD/ours")
        hidden = theirs.rename(self.home / "hidden")
        self.as_account(MEMBER, f"softhsm2-util --init-token --free --label a {PINS}", prefix=REAL)
        [own] = self.tokens.iterdir()
        draft = hidden.rename(self.tokens / f".strongroom-{own.name}")
        self.sh(f"{CONVERT}; test -s {draft}/token.db")

    # Threat model, "The drop-in for SoftHSM2": write access to the directory of tokens, as the group `softhsm` has
    def test_no_object_is_read_through_a_link_of_a_member(self):
        theirs = self.make_token(NEIGHBOUR, "theirs")
        self.as_account(NEIGHBOUR, f"{KEY} --token-label theirs")
        [key] = theirs.glob("*-*.object")
        own = self.make_token(MEMBER, "own")
        self.sh("strongroom init")
        for link in [f"ln -s {key} {own}/zz.object; chown -h {MEMBER} {own}/zz.object", f"ln -f {key} {own}/zz.object"]:
            self.sh(link)
            for line in [CONVERT, "strongroom key import softhsm2 lib/tokens"]:
                self.assertIn("another account", self.sh(f"{line} --from-token own", fails=True))

    def test_root_ignores_a_token_whose_file_is_a_link_of_a_member(self):
        self.sh("echo secret >rootonly/file")
        self.as_account(MEMBER, "mkdir lib/tokens/x; ln -s $PWD/rootonly/file lib/tokens/x/token.db")
        self.assertIn("a link that another account", self.sh("softhsm2-util --show-slots"))
        self.sh("rm rootonly/file")
        self.assert_root_is_untouched()

    def test_tokens_are_managed_in_a_user_namespace_and_without_proc(self):
        for wrapper in (f"setpriv --reuid={MEMBER} --regid={MEMBER} --groups=7000 unshare --map-root-user",
                        "unshare --mount sh -c 'mount -t tmpfs none /proc; exec \"$@\"' -"):
            with self.subTest(wrapper):
                self.sh(f"cp $(which strongroom) ours/bin; rm -rf lib/tokens/* lib/tokens.softhsm2; chown {MEMBER}:{MEMBER} lib lib/tokens")
                self.make_token(MEMBER, "old")
                self.sh(f"""{wrapper} ours/bin/{CONVERT}
                    {wrapper} ours/bin/softhsm2-util --init-token --free --label new {PINS}
                    for label in old new; do {wrapper} ours/bin/softhsm2-util --delete-token --token $label; done""")
                self.assertEqual(list(self.tokens.iterdir()), [])

    def test_a_stray_file_stops_nobody_else(self):
        theirs = self.make_token(NEIGHBOUR, "theirs", "$PWD/ours")
        twin = f"echo {(theirs / 'serial').read_text().strip()} >serial"
        for stray in ["touch token.object", "echo junk >token.object", "mkfifo token.object", "echo junk >sqlite3.db",
                      "touch sqlite3.db",
                      f"touch token.db; {twin}", f"echo junk >token.db; {twin}", "echo junk >token.db",
                      "echo junk >token.db; mkfifo serial", "mkfifo token.db", "echo junk >token.db; mkfifo token.seal"]:
            with self.subTest(stray):
                self.as_account(MEMBER, f"rm -rf lib/tokens/x; mkdir -m 755 lib/tokens/x; cd lib/tokens/x; {stray}")
                output = self.as_account(NEIGHBOUR, "timeout 60 softhsm2-util --show-slots")
                self.assertIn("theirs", output)
                self.assertIn("lib/tokens/x", output)
                self.as_account(NEIGHBOUR, "timeout 60 pkcs11-tool --module $MODULE --token-label theirs --login --pin 1234 -O")

    def test_a_stray_file_does_not_stop_the_conversion(self):
        self.make_token(NEIGHBOUR, "theirs")
        self.as_account(MEMBER, "mkdir lib/tokens/x; touch lib/tokens/x/token.object lib/tokens/x/a.object")
        self.assertIn("move its directory out", self.sh(CONVERT, fails=True))
        self.assertIn("lib/tokens/x: skipped", self.sh(f"rm lib/tokens/x/a.object; {CONVERT}"))

    def test_a_token_that_softhsm2_would_use_is_no_stray_file(self):
        self.make_token(MEMBER, "a")
        self.sh("mv lib/tokens/a original; cp -rl original lib/tokens/a")
        self.assertIn("SoftHSM2's format", self.sh("softhsm2-util --show-slots", fails=True))

    def test_a_token_that_cannot_be_read_is_named(self):
        self.make_token(NEIGHBOUR, "theirs", "$PWD/ours")
        self.assertIn("cannot read: ", self.as_account(MEMBER, "pkcs11-tool --module $MODULE -L 2>&1 >/dev/null"))

    def test_without_home_the_password_database_leads_to_the_configuration(self):
        self.sh(f"""install -D softhsm2.conf home/.config/softhsm2/softhsm2.conf; chmod -R a+rX home
            (cat /etc/passwd; echo member:x:{MEMBER}:{MEMBER}::$PWD/home:/bin/sh) >passwd""")
        for prefix in (REAL, "$PWD/ours"):
            self.make_token(MEMBER, "found", prefix)
            for home in ("-u HOME", "HOME="):
                tool = f"setpriv --reuid={MEMBER} --regid={MEMBER} --groups=7000 {prefix}/bin/softhsm2-util --show-slots"
                self.sh(f'unshare --mount bash -ec "mount --bind passwd /etc/passwd; env -u SOFTHSM2_CONF {home} {tool}" | grep found')
            self.sh("rm -r lib/tokens/found")

    # Threat model, "The drop-in for SoftHSM2": control of a privileged program's environment
    def test_a_privileged_program_opens_no_other_directory_in_silence(self):
        self.make_token(MEMBER, "found", "$PWD/ours")
        self.sh("""install -D -m 644 softhsm2.conf .config/softhsm2/softhsm2.conf; chmod -R a+rX .config
            cp /usr/bin/pkcs11-tool tool; setcap cap_ipc_lock=+ep tool""")
        for environment in ("", "-u SOFTHSM2_CONF"):
            self.assertIn("does not trust", self.as_account(MEMBER, f"env {environment} ./tool --module $MODULE -L", fails=True))
        tool = f"setpriv --reuid={MEMBER} --regid={MEMBER} --groups=7000 ./tool --module $PWD/ours/lib/softhsm/libsofthsm2.so -L"
        for environment in ("SOFTHSM2_CONF=/etc/softhsm/softhsm2.conf", "-u SOFTHSM2_CONF HOME=/"):
            self.sh(f'unshare --mount bash -ec "mount --bind .config/softhsm2 /etc/softhsm; env {environment} {tool}" | grep found')
