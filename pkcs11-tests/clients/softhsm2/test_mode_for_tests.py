"""The drop-in for tests takes what SoftHSM2 takes, and its tokens never mix with real ones."""
import contextlib
import hashlib
import re
import sqlite3
from ctypes import addressof, byref, create_string_buffer
from functools import partial

from harness import (
    CK,
    DROP_IN,
    FOR_TESTS,
    PINS,
    REAL,
    SO_PIN,
    ULONG,
    Case,
    encode,
    mechanism,
    outcome,
    template,
)
from test_options import TASKS, unwrap, wrap

ODD = b"\xc5" * 128
DSA = {"key_type": "CKK_DSA", "prime": ODD, "subprime": ODD[:20], "base": b"\2"}
P192 = {"key_type": "CKK_EC", "ec_params": bytes.fromhex("06082a8648ce3d030101")}
LACKING = [
    ("PUBLIC_KEY", DSA | {"value": ODD}),
    ("PRIVATE_KEY", DSA | {"value": ODD[:20]}),
    ("DOMAIN_PARAMETERS", DSA),
    ("SECRET_KEY", {"key_type": "CKK_DES", "value": ODD[:8]}),
    ("SECRET_KEY", {"key_type": "CKK_DES2", "value": ODD[:16]}),
    ("SECRET_KEY", {"key_type": "CKK_MD5_HMAC", "value": ODD[:16]}),
    ("SECRET_KEY", {"key_type": "CKK_GOST28147", "value": ODD[:32], "gost28147_params": b"\6\1\1"}),
    ("PUBLIC_KEY", {"key_type": "CKK_GOSTR3410", "value": ODD[:64], "gostr3410_params": b"\6\1\1"}),
    ("PRIVATE_KEY", {"key_type": "CKK_GOSTR3410", "value": ODD[:32], "gostr3410_params": b"\6\1\1"}),
    ("PUBLIC_KEY", P192 | {"ec_point": b"\4\x31\4" + ODD[:48]}),
    ("PRIVATE_KEY", P192 | {"value": ODD[:24]}),
    ("PRIVATE_KEY", {"key_type": "CKK_DH", "prime": ODD * 2, "base": b"\5", "value": ODD[:32]}),
]
SMALL_KEY = "pkcs11-tool --module $MODULE --login --pin 1234 --keypairgen --key-type rsa:1024"


def read_files(token):
    return {name: (token / name).read_bytes() for name in ("token.db", "token.seal", "serial")}


class Tolerance(Case):
    def start(self, prefix=FOR_TESTS):
        product = self.product(prefix)
        product.config.write_text(f"directories.tokendir = {product.tokens}\n")
        product.make_token()
        product.log_in()
        return product

    def test_it_needs_no_option(self):
        product = self.start()
        for name, task in TASKS.items():
            with self.subTest(name):
                task(product)

    def test_it_describes_itself_as_softhsm2(self):
        real, ours = (self.start(prefix).sh("pkcs11-tool --module $MODULE --show-info").splitlines()[:3] for prefix in (REAL, FOR_TESTS))
        self.assertEqual(ours, real)

    def test_small_and_odd_rsa_keys(self):
        product = self.start()
        for bits, length in [(512, 64), (768, 96), (1024, 128), (1025, 144), (3092, 400)]:
            public, private = product.generate_pair("RSA_PKCS", {"modulus_bits": bits})
            signature = product.use("Sign", private, "SHA256_RSA_PKCS")
            self.assertEqual(len(signature), length)
            product.call("VerifyInit", product.session, mechanism("SHA256_RSA_PKCS"), public)
            product.call("Verify", product.session, b"d" * 32, 32, signature, length)
        for bits in (0, 511, 1 << 20, 2**64 - 1):
            self.assertEqual(outcome(product.generate_pair, "RSA_PKCS", {"modulus_bits": bits}), "KEY_SIZE_RANGE")
        product.sh("""openssl genrsa -3 -out key.pem 512; softhsm2-util --import key.pem --token one --label k --id 01 --pin 1234
            pkcs11-tool --module $MODULE --login --pin 1234 --sign -m SHA256-RSA-PKCS --id 01 -i key.pem -o signature
            openssl dgst -sha256 -prverify key.pem -signature signature key.pem""")
        (small,) = product.find(CLASS="CKO_PRIVATE_KEY", id=b"\1")
        self.assertEqual(outcome(product.use, "Sign", small, "SHA512_RSA_PKCS"), "DATA_LEN_RANGE")

    def test_it_digests_a_hidden_key(self):
        product = self.start()
        key = product.create("SECRET_KEY", key_type="CKK_AES", value=b"k" * 16, sensitive=True)
        product.call("DigestInit", product.session, mechanism("SHA256"))
        product.call("DigestKey", product.session, key)
        self.assertEqual(product.output_of("DigestFinal"), hashlib.sha256(b"k" * 16).digest())

    def test_gcm_takes_an_iv_of_zeros(self):
        product, iv = self.start(), create_string_buffer(12)
        key = product.create("SECRET_KEY", key_type="CKK_AES", value=bytes(16), token=True)
        for _ in range(2):
            sealed = product.use("Encrypt", key, "AES_GCM", encode([addressof(iv), 12, 96, 0, 0, 128]), bytes(16))
            self.assertEqual(sealed.hex(), "0388dace60b6a392f328c2b971b2fe78ab6e47d42cec13bdf53a67b21257bddf")

    def test_public_objects_belong_to_nobody(self):
        product = self.start()
        product.call("Logout", product.session)
        key = product.generate(value_len=16, token=True, private=False)
        product.call("SetAttributeValue", product.session, key, *template(encrypt=False))
        self.assertEqual(product.read(key, "encrypt"), b"\0")
        self.assertEqual(outcome(partial(product.generate, value_len=16, token=True, private=True)), "USER_NOT_LOGGED_IN")
        product.call("Login", product.session, CK["CKU_SO"], SO_PIN, len(SO_PIN))
        product.create("CERTIFICATE", certificate_type="CKC_X_509", subject=b"s", value=b"v", token=True, trusted=True)
        product.log_in()
        for handle in product.find():
            product.call("DestroyObject", product.session, handle)
        self.assertEqual(product.find(), [])

    def test_the_tool_imports_dsa_as_softhsm2_does(self):
        real, ours = self.start(REAL), self.start()
        real.sh(f"""openssl dsaparam -genkey -noout 2048 | openssl pkey -out plain
            openssl pkey -in plain -aes256 -passout pass:word -out secret; cp plain secret {ours.home}""")
        results = []
        for product in (real, ours):
            product.sh("""softhsm2-util --import plain --token one --label plain --id 01 --pin 1234
                softhsm2-util --import secret --file-pin word --token one --label secret --id 02 --pin 1234""")
            product.log_in()
            names = ("label", "class", "key_type", "prime", "subprime", "base", "value", "sign", "verify", "sensitive")
            results.append(sorted(str([outcome(product.read, key, name) for name in names]) for key in product.find()))
        self.assertEqual(len(results[0]), 4)
        self.assertEqual(*results)

    def test_keys_that_we_lack_are_stored_and_cannot_be_used(self):
        product, ordinary = self.start(), self.start(DROP_IN)
        for number, (kind, attributes) in enumerate(LACKING):
            exportable = {"extractable": True, "derive": True} if kind in ("PRIVATE_KEY", "SECRET_KEY") else {}
            product.create(kind, token=True, label=b"%d" % number, **attributes, **exportable)
            self.assertIsInstance(outcome(partial(ordinary.create, kind, **attributes)), str)
        product.log_in()
        self.assertEqual(len(product.find()), len(LACKING))
        product.sh("pkcs11-tool --module $MODULE --login --pin 1234 --list-objects")
        wrapping, refusals = product.generate(value_len=32, extractable=True), set()
        mechanisms, count = (ULONG * 1000)(), ULONG(1000)
        product.call("GetMechanismList", product.slots()[0], mechanisms, byref(count))
        names = [name[4:] for name, value in CK.items() if name.startswith("CKM_") and value in mechanisms[:count.value]]
        for number, (kind, attributes) in enumerate(LACKING):
            (key,) = product.find(label=b"%d" % number, **{name: value for name, value in attributes.items() if name != "value"})
            for name in [*names, "DSA", "DES_ECB", "MD5_HMAC"]:
                for operation in ("Sign", "Verify", "Encrypt", "Decrypt"):
                    refusals.add(outcome(product.call, operation + "Init", product.session, mechanism(name), key))
                refusals.add(outcome(wrap, product, name, key, wrapping))
                refusals.add(outcome(unwrap, product, name, key, ODD[:24]))
                refusals.add(outcome(product.make, "DeriveKey", product.session, mechanism(name, ODD if name == "DH_PKCS_DERIVE" else b""),
                                     key, *template(CLASS="CKO_SECRET_KEY", key_type="CKK_GENERIC_SECRET")))
            wrapped = outcome(wrap, product, "AES_KEY_WRAP_PAD", wrapping, key)
            if kind == "SECRET_KEY":
                unwrap(product, "AES_KEY_WRAP_PAD", wrapping, wrapped, key_type=attributes["key_type"])
            else:
                refusals.add(wrapped)
            copy = product.make("CopyObject", product.session, key, *template(token=False))
            self.assertEqual(product.read(copy, "key_type"), product.read(key, "key_type"))
            product.call("SetAttributeValue", product.session, key, *template(label=b"renamed"))
            product.call("DestroyObject", product.session, key)
        self.assertEqual({refusal for refusal in refusals if not re.match("(UN)?(WRAPPING_)?KEY_|MECHANISM_", str(refusal))}, set())
        product.log_in()
        self.assertEqual(product.find(), [])


class Separation(Case):
    def pair(self, first, second):
        """Returns the first product's token, and the second product in the same directory."""
        owner = self.product(first)
        token = owner.make_token()
        owner.sh("pkcs11-tool --module $MODULE --login --pin 1234 --keygen --key-type AES:32 --label kept")
        return owner, token, self.product(second, owner.home)

    def test_neither_opens_or_erases_the_tokens_of_the_other(self):
        for first, second, reason in [(DROP_IN, FOR_TESTS, "this is a real token"), (FOR_TESTS, DROP_IN, "this is a test token")]:
            owner, token, other = self.pair(first, second)
            before, serial = read_files(token), (token / "serial").read_text().strip()
            slot = int(serial, 16) & 0x7FFFFFFF
            for script in [f"pkcs11-tool --module $MODULE --slot {slot} --login --pin 1234 --list-objects",
                           f"pkcs11-tool --module $MODULE --slot {slot} --init-token --label new --so-pin 567890",
                           f"softhsm2-util --init-token --slot {slot} --label new {PINS}",
                           f"softhsm2-util --delete-token --serial {serial}",
                           "softhsm2-util --delete-token --token one",
                           "softhsm2-util --show-slots"]:
                self.assertIn(reason, other.sh(script, fails=True))
            other.sh(f"softhsm2-util --delete-token --serial {serial} --module {owner.module}", fails=True)
            other.make_token("two")
            other.sh("softhsm2-util --delete-token --token two")
            self.assertEqual(read_files(token), before)
            self.assertIn("kept", owner.sh("pkcs11-tool --module $MODULE --login --pin 1234 --list-objects"))

    def test_the_tool_for_tests_leaves_a_real_token_that_is_damaged(self):
        _, token, tests = self.pair(DROP_IN, FOR_TESTS)
        (token / "token.db").write_bytes(b"damaged" * 1000)
        tests.sh(f"softhsm2-util --delete-token --serial $(cat {token}/serial)", fails=True)
        self.assertTrue((token / "token.db").exists())

    def test_a_seal_cannot_be_relabelled(self):
        for first, second, provider in [(DROP_IN, FOR_TESTS, 3), (FOR_TESTS, DROP_IN, 1)]:
            _, token, other = self.pair(first, second)
            with contextlib.closing(sqlite3.connect(token / "token.db", isolation_level=None)) as file:
                (seal,) = file.execute("SELECT value FROM meta WHERE name = 'seal-1'").fetchone()
                file.execute("UPDATE meta SET value = ? WHERE name = 'seal-1'", [seal[:1] + bytes([provider]) + seal[2:]])
            self.assertIn("does not open", other.sh("softhsm2-util --show-slots", fails=True))

    def test_a_test_token_cannot_be_backed_up_served_or_clustered(self):
        tests, token, _ = self.pair(FOR_TESTS, DROP_IN)
        before = read_files(token)
        tests.sh("strongroom init; STRONGROOM_BACKUP_PASSPHRASE=a-long-passphrase strongroom backup create --out real.backup")
        (tests.home / "slot.toml").write_text(f"[[slot]]\npath = '{token}/token.db'\n")
        for command in ["key list", "verify", "backup create --out test.backup", "backup create --partial --out test.backup",
                        "backup restore real.backup --force", "init", "cluster activate"]:
            with self.subTest(command):
                ran = tests.run(f"STRONGROOM_BACKUP_PASSPHRASE=a-long-passphrase timeout 20 strongroom --config slot.toml {command}")
                self.assertIn("this is a test token", ran.stdout + ran.stderr)
                self.assertNotIn(ran.returncode, (0, 124))
        for command in ["status", "verify", "doctor"]:
            self.assertIn("select a real one", tests.sh(f"strongroom --config slot.toml {command}", fails=True))
        imported = tests.sh("STRONGROOM_FROM_PIN=1234 strongroom key import pkcs11 $MODULE", fails=True)
        self.assertIn("That is the drop-in for tests", imported)
        (tests.home / "client.toml").write_text(f"[[slot]]\nservice = '{tests.home}/socket'\n")
        served = tests.sh("""strongroom --config slot.toml serve --socket socket & trap "kill $!" EXIT
            until [ -S socket ]; do kill -0 $!; sleep 0.05; done
            strongroom --config client.toml key list""", fails=True)
        self.assertIn("this is a test token", served)
        self.assertIn("this is a test token", tests.sh("strongroom --softhsm2-token one key list", fails=True))
        self.assertIn("Usage: softhsm2-util", tests.sh(f"cp {FOR_TESTS}/bin/softhsm2-util strongroom; ./strongroom key list", fails=True))
        self.assertEqual(read_files(token), before)

    def test_no_configuration_name_or_variable_turns_it_on(self):
        product = self.product(DROP_IN)
        product.make_token()
        binary = product.module.read_bytes() + (DROP_IN / "bin/softhsm2-util").read_bytes()
        variables = {name.decode() for name in re.findall(rb"(?:STRONGROOM|SOFTHSM2?)_[A-Z_]+?(?=STRONGROOM|[^A-Z_])", binary)}
        variables = variables - {"SOFTHSM2_CONF"} | {"STRONGROOM_FOR_TESTS", "STRONGROOM_TEST_MODE"}
        self.assertGreater(len(variables), 10)
        renamed = "mkdir -p for-tests; cp $MODULE for-tests/for-tests.so; MODULE=for-tests/for-tests.so"
        exports = "; ".join(f"export {name}=true" for name in variables)
        self.assertIn("KEY_SIZE_RANGE", product.sh(f"{renamed}; {exports}; {SMALL_KEY}", fails=True))
        product.sh(f"STRONGROOM={FOR_TESTS}/lib/softhsm/libsofthsm2.so strongroom install-library --softhsm2 --prefix copy")
        self.assertIn("KEY_SIZE_RANGE", product.sh(f"MODULE=copy/lib/softhsm/libsofthsm2.so; {SMALL_KEY}", fails=True))
        product.sh(f"STRONGROOM={FOR_TESTS}/lib/softhsm/libsofthsm2.so strongroom install-library --prefix copy")
        self.assertIn("Strongroom software HSM", product.sh("pkcs11-tool --module copy/lib/pkcs11/libstrongroom.so --show-info"))
        product.configure("strongroom.for_tests = true")
        self.assertIn("is unknown", product.sh(SMALL_KEY, fails=True))

    def test_an_installation_needs_a_prefix_and_replaces_only_its_own_kind(self):
        product = self.product(DROP_IN)
        install = "strongroom install-library --softhsm2"
        self.assertIn("--prefix", product.sh(f"{install} --for-tests", fails=True))
        self.assertIn("--softhsm2", product.sh("strongroom install-library --for-tests --prefix new", fails=True))
        for first, second in [("", "--for-tests"), ("--for-tests", "")]:
            for removed in ("nothing", "bin", "lib"):
                product.sh(f"rm -rf new; {install} {first} --prefix new; {install} {first} --prefix new; rm -rf new/{removed}")
                before = product.sh("find new -type f -printf '%p %i\\n'")
                self.assertIn("was not replaced", product.sh(f"{install} {second} --prefix new", fails=True))
                self.assertEqual(product.sh("find new -type f -printf '%p %i\\n'"), before)
