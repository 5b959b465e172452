"""The drop-in's installation, its configuration, and what scripts do to its directory."""
import os
import re
import resource
import shutil
import time
import unittest
from concurrent.futures import ThreadPoolExecutor

import pexpect
from harness import (
    DROP_IN,
    FOR_TESTS,
    P256,
    PINS,
    REAL,
    Case,
    Refused,
    mechanism,
    outcome,
    template,
)

TOOL = "pkcs11-tool --module $MODULE --login --pin 1234"
GENERATE = f"{TOOL} --keypairgen --key-type EC:prime256v1 --id 01"
SIGN = f"echo data | {TOOL} --sign -m ECDSA-SHA256 --id 01 >/dev/null"
COMMAND = "strongroom --softhsm2-token one"
BACK_UP = "echo a long phrase >phrase; strongroom --softhsm2-token one backup create --out saved --passphrase-file phrase"
RESTORE = "backup restore saved --passphrase-file phrase"


class Directories(Case):
    def setUp(self):
        self.ours = self.product(DROP_IN)
        self.sh = self.ours.sh

    def test_the_ordinary_token_is_out_of_reach_under_any_name(self):
        self.sh("strongroom init; strongroom key create precious; cp $MODULE libstrongroom.so")
        self.sh("pkcs11-tool --module $PWD/libstrongroom.so --init-token --label test --so-pin 567890")
        self.sh(f"softhsm2-util --init-token --slot 0 --label again {PINS}", fails=True)
        self.assertEqual(len(list(self.ours.tokens.iterdir())), 1)
        self.assertIn("precious", self.sh(f"cp {os.environ['STRONGROOM']} libsofthsm2.so; pkcs11-tool --module $PWD/libsofthsm2.so -O"))

    def test_installation_replaces_only_its_own_files(self):
        for file in ["bin/softhsm2-util", "lib/softhsm/libsofthsm2.so"]:
            self.sh(f"install -D /usr/{file} real/{file}")
            self.assertIn("not replaced", self.sh("strongroom install-library --softhsm2 --prefix real", fails=True))
            self.assertEqual(self.sh(f"cmp /usr/{file} real/{file}; find real -type f -print -delete"), f"real/{file}\n")
        self.sh("for _ in 1 2; do strongroom install-library --softhsm2 --prefix real; done")
        self.sh("cmp $MODULE $(real/bin/softhsm2-util --show-config default-pkcs11-lib)")

    def test_both_products_read_the_same_configuration(self):
        for product in (self.product(REAL), self.ours):
            product.make_token("found")
            product.config.write_bytes(b"junk \xff\ndirectories.tokendir=no\n directories.tokendir\t= tokens/ = x # y\r\nlog.level=ERROR")
            product.sh("softhsm2-util --show-slots | grep found; install -D softhsm2.conf .config/softhsm2/softhsm2.conf")
            product.sh("env -u SOFTHSM2_CONF XDG_CONFIG_HOME=$PWD/other softhsm2-util --show-slots | grep found")
            for change in ["SOFTHSM2_CONF=", "SOFTHSM2_CONF=absent", "cd tokens;"]:
                product.sh(f"{change} softhsm2-util --show-slots", fails=True)

    def test_no_token_is_deleted_on_behalf_of_another_module(self):
        token = self.ours.make_token()
        for module in ["/usr/lib/softhsm/libsofthsm2.so", "absent.so"]:
            self.assertIn("--module", self.sh(f"softhsm2-util --module {module} --delete-token --token one", fails=True))
        self.sh(f"softhsm2-util --module $MODULE --delete-token --token one; test ! -e {token}")

    def test_a_running_program_loses_the_keys_of_a_deleted_token(self):
        self.ours.make_token()
        self.sh(GENERATE)
        self.ours.log_in()
        [key] = self.ours.find(CLASS="CKO_PRIVATE_KEY")
        self.ours.use("Sign", key, "ECDSA")
        self.sh("softhsm2-util --delete-token --token one")
        time.sleep(0.05)  # A program may use a cached key for this long: see docs/reference/time-limits.md.
        self.assertRaises(Refused, self.ours.use, "Sign", key, "ECDSA")

    def test_a_running_operation_ends_with_its_deleted_token(self):
        ours = self.ours
        ours.make_token()
        ours.log_in()
        ours.call("DecryptInit", ours.session, mechanism("AES_ECB"), ours.generate(token=True, value_len=32))
        ours.output_of("DecryptUpdate", bytes(16), 16)
        self.sh("softhsm2-util --delete-token --token one")
        deadline = time.monotonic() + 5
        with self.assertRaises(Refused):
            while time.monotonic() < deadline:
                ours.output_of("DecryptUpdate", bytes(16), 16)

    def test_a_deletion_keeps_backups(self):
        token = self.ours.make_token()
        self.sh(f"{BACK_UP}; cp saved {token}; softhsm2-util --delete-token --token one; cmp saved {token}/saved")

    def test_a_token_is_set_aside_with_its_seal_key(self):
        token = self.ours.make_token()
        self.sh(f"{BACK_UP}; echo damage | dd of={token}/token.db conv=notrunc")
        advice = re.search("mkdir[^`]*", self.sh(f"strongroom --softhsm2-token {token} {RESTORE}", fails=True))[0]
        self.sh(f"{advice}; cmp {token}/token.seal {token}/previous-token/token.seal")

    def test_triple_des_is_refused_before_its_check_value_is_compared(self):
        ours = self.ours
        ours.make_token()
        ours.log_in()
        kek = ours.generate(value_len=32, encrypt=False, decrypt=False, sign=False, verify=False)
        wrapped = ours.output_of("WrapKey", mechanism("AES_KEY_WRAP"), kek, ours.generate(value_len=24, extractable=True))
        result = outcome(ours.make, "UnwrapKey", ours.session, mechanism("AES_KEY_WRAP"), kek, wrapped, len(wrapped),
                         *template(CLASS="CKO_SECRET_KEY", key_type="CKK_DES3", check_value=bytes(3)))
        self.assertEqual(result, "ATTRIBUTE_VALUE_INVALID")

    def test_a_certificate_is_imported(self):
        self.ours.make_token()
        line = "softhsm2-util --import cert.pem --import-type cert --token one --label web --id 01 --pin 1234"
        self.sh(f"""openssl req -x509 -newkey ed25519 -nodes -keyout key.pem -subj /CN=web -out cert.pem; {line}
            pkcs11-tool --module $MODULE --read-object --type cert --id 01 | openssl x509 -inform der | cmp - cert.pem""")
        self.assertIn("already assigned", self.sh(line, fails=True))

    def test_settings(self):
        self.ours.configure("slots.mechanisms = CKM_AES_KEY_GEN,CKM_AES_CBC\nslots.removable = true\nobjectstore.umask = 0027")
        token = self.ours.make_token()
        self.assertEqual([path.stat().st_mode & 0o777 for path in (token, token / "token.seal")], [0o750, 0o640])
        self.assertIn("removable", self.sh("pkcs11-tool --module $MODULE -Lv"))
        self.ours.log_in()
        self.assertEqual(self.ours.make("GetMechanismList", self.ours.slots()[0], None), 2)
        self.assertEqual(outcome(self.ours.use, "Encrypt", self.ours.generate(value_len=16), "AES_ECB"), "MECHANISM_INVALID")
        self.ours.configure("strongroom.allow.everything = true")
        self.assertIn("unknown switch", self.sh("softhsm2-util --show-slots", fails=True))

    def test_directories_are_copied_renamed_opened_and_removed(self):
        token = self.ours.make_token()
        self.sh(GENERATE)
        listing = self.sh("softhsm2-util --show-slots")
        self.sh(f"cp -r {token} tokens/copy")
        self.assertIn("same slot number", self.sh("softhsm2-util --show-slots", fails=True))
        self.sh(f"rm -r {token}; ln -s copy tokens/link; mkdir tokens/lost+found; chmod -R 777 tokens; {SIGN}")
        self.assertEqual(self.sh("softhsm2-util --show-slots"), listing)
        self.sh("""printf '[[slot]]\\npath = "tokens/copy/token.db"' >own.toml""")
        self.assertIn("read by others", self.sh("strongroom --config own.toml key list", fails=True))
        self.sh("chmod -R go= tokens; strongroom --config own.toml key list; rm -r tokens/*")
        self.assertEqual(self.sh("softhsm2-util --show-slots | grep ^Slot"), "Slot 0\n")

    def test_a_saved_copy_overwrites_what_a_killed_program_has_left(self):
        self.ours.make_token()
        self.sh(f"{GENERATE}; cp -r tokens saved; for _ in $(seq 12); do {GENERATE}; done")
        if (child := os.fork()) == 0:
            outcome(self.ours.log_in)
            os._exit(0)
        os.waitpid(child, 0)
        self.sh(f"test ! -s tokens/*/token.db-wal; cp -r saved/* tokens; {SIGN}; strongroom --softhsm2-token one verify")

    def test_another_owner_and_a_read_only_directory(self):
        self.ours.make_token()
        self.sh(f"{GENERATE}; cp -r {DROP_IN}/* .; chmod -R a+rX .")
        other = "MODULE=$PWD/lib/softhsm/libsofthsm2.so "
        if os.geteuid() == 0:
            self.sh("chown -R 65534 tokens")
            other += "setpriv --reuid=65534 --regid=65534 --clear-groups"
        self.sh(f"{other} sh -c '{GENERATE}'; chmod -R a-w tokens; {other} sh -c '{SIGN}'")
        for action in [f"--init-token --free --label two {PINS}", "--delete-token --token one"]:
            self.assertIn("Permission denied", self.sh(f"{other} bin/softhsm2-util {action}", fails=True))
        self.sh(SIGN)

    @unittest.skipUnless(os.geteuid() == 0, "needs several accounts")
    def test_accounts_share_a_token_by_its_group(self):
        def generate(account, then=""):
            self.sh(f"MODULE=$PWD/module.so setpriv --reuid={account} --regid={account} --groups=7000 sh -c '{GENERATE}'; {then}")

        self.ours.make_token()
        self.sh("cp $MODULE module.so; chmod a+rx .; chown -R 7001:7000 tokens; chmod -R g+rwX tokens; rm tokens/*/*-wal")
        if (child := os.fork()) == 0:
            os.setgroups([7000])
            os.setgid(7002)
            os.setuid(7002)
            os._exit(1 if outcome(self.ours.log_in) else 0)
        self.assertEqual(os.waitpid(child, 0)[1], 0)
        generate(7001)
        generate(7002, then="test -e tokens/*/token.db-wal; chmod -R go= tokens")
        generate(7001)

    def test_processes_take_the_spare_slot_at_once(self):
        self.sh(f"seq 8 | xargs -P8 -n1 softhsm2-util --init-token --free {PINS} --label")
        self.assertEqual(self.sh("softhsm2-util --show-slots | grep 'Label: *[1-8]' | sort -u | wc -l"), "8\n")

    def test_a_child_inherits_only_if_it_finds_no_configuration(self):
        self.ours.make_token()
        self.ours.start()
        for config, count in [(self.product(DROP_IN).config, 1), (self.ours.home / "absent", 2)]:
            if (child := os.fork()) == 0:
                self.ours.config = config
                os._exit(99 if outcome(self.ours.start) else len(self.ours.slots()))
            self.assertEqual(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), count)

    def test_the_command_unlocks_backs_up_and_restores(self):
        token = self.ours.make_token()
        listing = self.sh(f"{GENERATE} >/dev/null 2>&1; chmod -R 777 tokens; softhsm2-util --show-slots")
        self.assertIn("CKR_PIN_LOCKED", self.sh(f"for n in 1 2 3 4 5; do {TOOL}$n -O || true; done; {SIGN}", fails=True))
        self.sh(f"""strongroom --softhsm2-token one user unlock user; echo a long phrase >phrase
            strongroom --softhsm2-token one backup create --out saved --passphrase-file phrase; rm -r {token}
            test $(id -u) != 0 || chown 12 tokens
            strongroom --softhsm2-token {token} backup restore saved --passphrase-file phrase; {SIGN}""")
        self.assertEqual(self.sh("softhsm2-util --show-slots"), listing)
        self.assertEqual({path.stat().st_uid for path in token.iterdir()}, {self.ours.tokens.stat().st_uid})
        self.assertIn("[[slot]]", self.sh("strongroom --softhsm2-token one serve --socket socket", fails=True))

    def test_a_generated_password_is_a_pin(self):
        self.ours.make_token()
        self.sh(f"""{GENERATE}; echo 1234 >pin; {COMMAND} user change-password --password-file pin --generate pin
            pkcs11-tool --module $MODULE --login --pin "$(cat pin)" -O --type privkey | grep 'Private Key'""")

    def test_the_advice_of_doctor_names_the_token(self):
        self.ours.make_token()
        self.sh(f"{GENERATE}; for n in 1 2 3 4 5; do {TOOL}$n -O || true; done")
        advice = re.search("`(strongroom[^`]* user unlock) NAME`", self.ours.run(f"{COMMAND} doctor 2>&1").stdout)[1]
        self.assertIn("--softhsm2-token", advice)
        self.sh(f"{advice} user; {SIGN}")

    def test_an_ambiguous_choice_of_token_is_refused(self):
        self.ours.make_token()
        self.sh(f"{BACK_UP}; strongroom --softhsm2-token ./one {RESTORE}; touch own.toml")
        for arguments, cause in [("one key list", "names both"), ("./one key list --config own.toml", "cannot be used with")]:
            with self.subTest(arguments):
                self.assertIn(cause, self.sh(f"strongroom --softhsm2-token {arguments}", fails=True))
        self.sh("strongroom --softhsm2-token ./one key list; cd tokens; mv * one; strongroom --softhsm2-token one key list")

    def test_a_damaged_token_is_restored_as_advised(self):
        token = self.ours.make_token()
        self.sh(f"{GENERATE}; {BACK_UP}; echo damage | dd of={token}/token.db conv=notrunc")
        restore = f"strongroom --softhsm2-token {token} {RESTORE}"
        advice = re.search("mkdir[^`]*", self.sh(restore, fails=True))[0]
        self.sh(f"{advice}; {restore}; {SIGN}; strongroom --softhsm2-token one verify")

    def test_the_empty_directory_of_tokens_does_not_become_a_token(self):
        self.ours.make_token()
        self.sh(f"{BACK_UP}; rm -r tokens/*")
        self.assertIn("directory of tokens", self.sh(f"strongroom --softhsm2-token ./tokens {RESTORE}", fails=True))

    def test_output_replaces_no_file_of_the_drop_in(self):
        token, other = self.ours.make_token(), self.ours.make_token("two")
        sign = "strongroom --softhsm2-token one crypto sign key data --out"
        self.sh(f"{GENERATE} --token-label one --label key; echo data >data; {sign} signature")
        for path in [other / "token.db", other / "token.seal", token / "serial", self.ours.config]:
            self.assertIn("not overwritten", self.sh(f"{sign} {path}", fails=True))

    def test_a_thousand_tokens_need_few_descriptors(self):
        token = self.ours.make_token()
        for number in range(999):
            shutil.copytree(token, self.ours.tokens / str(number), ignore=shutil.ignore_patterns("serial", "*-reserve"))
        self.assertEqual(self.sh("ulimit -n 1024; softhsm2-util --show-slots | grep -c 'Label: *one'"), "1000\n")
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        self.addCleanup(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        resource.setrlimit(resource.RLIMIT_NOFILE, (64, limits[1]))
        self.ours.start()
        for slot in self.ours.slots()[:100]:
            self.ours.open(slot)
            self.ours.call("CloseSession", self.ours.session)

    def test_a_program_that_copies_its_token_loses_no_key(self):
        ours = self.ours
        ours.make_token()
        ours.log_in()
        ours.generate(token=True, value_len=32)
        shutil.copytree(ours.tokens, ours.home / "saved")
        self.sh(f"{TOOL} -O")
        # This program exits without C_Finalize.
        program = "from harness import *; p = Product(DROP_IN, Path.cwd()); p.log_in(); p.generate(token=True, value_len=32)"
        self.sh(f"DROP_IN={DROP_IN} FOR_TESTS={FOR_TESTS} PYTHONPATH={os.path.dirname(__file__)} /usr/bin/python3 -Bc '{program}'")
        ours.generate(token=True, value_len=32)
        ours.log_in()
        self.assertEqual(len(ours.find(CLASS="CKO_SECRET_KEY")), 3)

    def test_a_certificate_gets_the_id_of_a_rotated_key(self):
        ours = self.ours
        ours.make_token()
        ours.log_in()
        ours.generate_pair("EC", {"ec_params": P256}, token=True, label=b"a")
        self.sh(f"""{COMMAND} key rotate a; {COMMAND} certificate self-sign a.next --subject CN=a | openssl x509 -outform der -out crt
            {TOOL} --write-object crt --type cert --label a""")
        self.assertEqual(*(ours.read(*ours.find(CLASS=kind, label=b"a"), "id") for kind in ("CKO_CERTIFICATE", "CKO_PRIVATE_KEY")))

    def test_a_new_seal_key_keeps_the_acl(self):
        seal = self.ours.make_token() / "token.seal"
        self.assertIn("user:7002:r", self.sh(f"setfacl -m user:7002:r {seal}; {COMMAND} seal rotate; getfacl -n {seal}"))

    def test_a_deletion_keeps_unknown_files(self):
        token = self.ours.make_token()
        self.sh(f"touch {token}/recovery.key; softhsm2-util --delete-token --token one")
        self.assertEqual(os.listdir(token), ["recovery.key"])

    def test_repeating_a_read_only_attribute_does_not_block_rotation(self):
        ours = self.ours
        ours.make_token()
        ours.log_in()
        key = ours.generate(token=True, value_len=32, label=b"a", wrap=False, unwrap=False)
        ours.call("SetAttributeValue", ours.session, key, *template(strongroom_approvers=b""))
        self.sh(f"{COMMAND} key rotate a")

    def test_a_rotation_takes_the_exponent_of_the_private_key(self):
        ours = self.ours
        ours.make_token()
        self.sh(f"{COMMAND} key create a --type RSA-2048")
        ours.log_in()
        [public] = ours.find(CLASS="CKO_PUBLIC_KEY")
        ours.create("PUBLIC_KEY", key_type="CKK_RSA", token=True, label=b"a", modulus=ours.read(public, "modulus"), public_exponent=b"\1\0\3")
        ours.call("DestroyObject", ours.session, public)
        self.sh(f"{COMMAND} key rotate a")
        self.assertEqual(len(ours.find(label=b"a.next", public_exponent=b"\1\0\1")), 2)

    def test_a_deletion_notices_a_rotation_during_its_question(self):
        self.ours.make_token()
        self.sh(f"{COMMAND} key create a; {COMMAND} key rotate a")
        variables = {"HOME": self.ours.home, "SOFTHSM2_CONF": self.ours.config, "STRONGROOM_PASSWORD": "1234"}
        arguments = ["--softhsm2-token", "one", "key", "delete", "a.next"]
        with pexpect.spawn(os.environ["STRONGROOM_COMMAND"], arguments, env=variables, timeout=300) as deletion:
            deletion.expect("a.next")
            self.sh(f"{COMMAND} key rotate a --finish")
            deletion.sendline("yes")
            self.assertIn(b"rotated or renamed", deletion.read())

    def test_a_message_does_not_enter_the_operation_of_another_key(self):
        ours = self.ours
        ours.make_token()
        ours.log_in()
        # The audit entry keeps C_SignMessageBegin busy while the operation is replaced.
        first, second = (ours.generate("GENERIC_SECRET", token=True, value_len=32, strongroom_audit_use=audits) for audits in (True, False))
        forbidden, pool = ours.use("Sign", first, "SHA256_HMAC", data=b"x"), self.enterContext(ThreadPoolExecutor(1))
        for _ in range(300):
            ours.open(ours.slots()[0])
            ours.call("MessageSignInit", ours.session, mechanism("SHA256_HMAC"), first)
            begin = pool.submit(outcome, ours.call, "SignMessageBegin", ours.session, None, 0)
            time.sleep(0)
            outcome(ours.call, "MessageSignFinal", ours.session)
            refusal = outcome(ours.call, "MessageSignInit", ours.session, mechanism("SHA256_HMAC"), second)
            if not begin.result() and not refusal:
                self.assertNotEqual(ours.output_of("SignMessageNext", None, 0, b"x", 1), forbidden)

    @unittest.skipUnless(os.geteuid() == 0, "needs several accounts")
    def test_side_files_admit_whom_the_token_admits(self):
        def as_account(account, script):
            return self.sh(f"MODULE=$PWD/module.so setpriv --reuid={account} --regid={account} --clear-groups sh -c '{script}'")

        self.ours.make_token()
        self.sh("cp $MODULE module.so; chmod a+rx .; chown -R 7001:7001 tokens; setfacl -R -m u:7002:rwX tokens")
        for creator in (0, 7001, 7002):
            self.sh("rm tokens/*/token.db-*")
            with self.ours.running_program(creator):
                for account in (7001, 7002):
                    as_account(account, GENERATE)
        self.sh("setfacl -b tokens/*/token.db-*; chmod 600 tokens/*/token.db-*")
        as_account(7001, GENERATE)

    def test_no_file_vanishes_when_a_program_ends(self):
        token = self.ours.make_token()
        self.ours.log_in()
        files = sorted(token.iterdir())
        self.ours.stop()
        self.assertEqual(sorted(token.iterdir()), files)

    def test_tokens_that_differ_stop_sharing_their_side_files(self):
        token = self.ours.make_token()
        self.sh(f"{GENERATE}; cp -al tokens linked; cp {token}/token.db new; mv new {token}/token.db; {SIGN}")
        self.assertEqual([(token / name).stat().st_nlink for name in ("token.db-wal", "token.db-shm")], [1, 1])

    def test_signing_writes_nothing_if_logins_are_not_audited(self):
        token = self.ours.make_token()
        self.sh(f"{GENERATE} --label key")
        self.ours.configure("strongroom.audit_logins = false")
        files = f"stat --format '%n %s %y %z' {token} {token}/*"
        before = self.sh(files)
        self.sh(f'for _ in 1 2 3; do ({SIGN}) & signers+=" $!"; done; for signer in $signers; do wait $signer; done')
        with self.ours.running_program():
            self.sh(SIGN)
        self.assertEqual(self.sh(files), before)
        self.ours.log_in()
        [key] = self.ours.find(CLASS="CKO_PRIVATE_KEY")
        self.ours.use("Sign", key, "ECDSA")
        self.sh(f"{COMMAND} key suspend key")
        self.assertRaises(Refused, self.ours.use, "Sign", key, "ECDSA")
        self.ours.generate(token=True, value_len=32)
        self.assertEqual(len(self.ours.find(CLASS="CKO_SECRET_KEY")), 1)
        self.assertIn("CKR_PIN_LOCKED", self.sh(f"for n in 1 2 3 4 5; do {TOOL}$n -O || true; done; {SIGN}", fails=True))

    def test_a_damaged_token_is_never_absent_without_a_reason(self):
        token = self.ours.make_token()
        self.sh(f"cp -a {token} whole")
        for damage, reason in [("dd if=/dev/urandom of=token.db bs=4096 seek=1 count=1 conv=notrunc", "malformed"),
                               ("truncate -s 9000 token.db", "malformed"), ("rm token.seal", "seal key"),
                               ("echo junk >token.db", "not a token file")]:
            with self.subTest(damage):
                self.sh(f"cp -a whole/* {token}; cd {token}; {damage}")
                self.assertIn(reason, self.ours.run(f"{TOOL} --token-label one -O").stderr)
                self.assertIn(reason, self.sh("softhsm2-util --show-slots", fails=True))
                diagnosis = self.ours.run(f"{COMMAND} doctor 2>&1").stdout
                self.assertRegex(diagnosis, f"configuration +ok(?s:.*){token} cannot be opened: .*{reason}")

    def test_neither_a_log_file_nor_a_missing_file_hides_the_reason(self):
        token = self.ours.make_token()
        self.ours.configure(f"strongroom.log = {self.ours.home}/log")
        for damage, reason in [("echo junk >token.db", "not a token file"), ("rm token.db", "token.db is missing")]:
            self.sh(f"cd {token}; {damage}")
            self.assertIn(reason, self.ours.run(f"{TOOL} --token-label one -O").stderr)

    # Threat model, "The drop-in for SoftHSM2": read access to a token's directory, or a copy of it
    def test_a_copy_gives_a_private_object_only_to_a_pin(self):
        token, value = self.ours.make_token(), os.urandom(32)
        self.ours.log_in()
        self.ours.create("SECRET_KEY", key_type="CKK_AES", token=True, private=True, extractable=True, value=value)
        self.ours.stop()
        self.assertFalse(any(value in file.read_bytes() for file in token.iterdir()))
        self.sh(f"cp -r {token} copy; rm -r {token}; mv copy tokens")
        self.ours.start()
        self.ours.open(self.ours.slots()[0])
        self.assertEqual(self.ours.find(CLASS="CKO_SECRET_KEY"), [])
        self.ours.log_in()
        self.assertEqual(self.ours.read(*self.ours.find(CLASS="CKO_SECRET_KEY"), "value"), value)
