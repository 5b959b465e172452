"""Tokens that the real SoftHSM2 has made are imported and converted."""
import ctypes
import json
import os
import re
import shutil
import struct

import pexpect
from harness import DROP_IN, P256, REAL, Case, encode, mechanism, outcome, template

TOOL = "pkcs11-tool --module $MODULE --login --pin 1234"
IMPORT, CONVERT = "strongroom key import softhsm2 tokens", "strongroom slot convert-softhsm2"
KEYTOOL = ("keytool -J-XX:TieredStopAtLevel=1 -keystore NONE -storetype PKCS11 -storepass 1234 "
           "-addprovider SunPKCS11 -providerarg java.cfg")
# Firefox reaches a token through NSS, and OpenSSL's engine uses keys that were imported.
CLIENTS = f"""
    {TOOL} --keypairgen --key-type rsa:2048 --id 01 --label tool --allowed-mechanisms SHA256-RSA-PKCS
    {TOOL} --keygen --key-type AES:32 --id 03 --label aes
    {TOOL} --write-object softhsm2.conf --type data --label note --application-label notes --private
    printf 'name=old\\nlibrary=%s\\nslotListIndex=0\\n' $MODULE >java.cfg
    {KEYTOOL} -genkeypair -keyalg EC -alias java -dname CN=java
    {KEYTOOL} -genseckey -keyalg AES -keysize 128 -alias java-aes
    mkdir nss; echo 1234 >pin; certutil -N -d nss --empty-password; modutil -force -dbdir nss -add old -libfile $MODULE
    certutil -R -d nss -h one -f pin -z softhsm2.conf -s CN=nss -o nss.csr
    openssl genrsa -out key.pem; softhsm2-util --import key.pem --token one --label RSA --id 0300 --pin 1234
    PKCS11_MODULE_PATH=$MODULE openssl req -x509 -engine pkcs11 -keyform engine -key 'pkcs11:object=RSA;pin-value=1234' \\
        -subj /CN=openssl -outform DER -out crt || test -s crt  # SoftHSM2 crashes when OpenSSL exits.
    {TOOL} --write-object crt --type cert --id 0300 --label RSA
    {TOOL} --keypairgen --key-type EC:edwards25519 --id 02 --label edwards
    openssl genpkey -algorithm ED448 -out key.pem; softhsm2-util --import key.pem --token one --label 448 --id 05 --pin 1234
"""
KEPT = ["class", "label", "id", "key_type", "private", "sensitive", "extractable", "modifiable", "copyable", "destroyable", "sign",
        "sign_recover", "verify", "encrypt", "decrypt", "wrap", "unwrap", "derive", "allowed_mechanisms", "always_authenticate",
        "wrap_with_trusted", "subject", "application", "value", "modulus", "ec_params"]
OPERATIONS = {"CKK_RSA": ("Sign", "SHA256_RSA_PKCS"), "CKK_EC_EDWARDS": ("Sign", "EDDSA"), "CKK_AES": ("Encrypt", "AES_ECB"),
              "CKK_GENERIC_SECRET": ("Sign", "SHA256_HMAC")}


def describe(product):
    """Returns each object's attributes, with a signature or a ciphertext."""
    product.log_in()
    rows = []
    for kind in ["CKO_PRIVATE_KEY", "CKO_SECRET_KEY", "CKO_PUBLIC_KEY", "CKO_CERTIFICATE", "CKO_DATA"]:
        for handle in product.find(CLASS=kind, token=True):
            row = {name: outcome(product.read, handle, name) for name in KEPT}
            for key_type, (operation, name) in OPERATIONS.items():
                if kind != "CKO_PUBLIC_KEY" and row["key_type"] == encode(key_type):
                    row["result"] = product.use(operation, handle, name)
            rows.append(row)
    product.stop()
    return sorted(rows, key=str)


def contents(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


class Migration(Case):
    def setUp(self):
        self.real = self.product(REAL)
        self.token = self.real.make_token()
        self.ours, self.ordinary = self.product(DROP_IN, self.real.home), self.product(DROP_IN, self.real.home)
        self.ordinary.library = ctypes.CDLL(os.environ["STRONGROOM"])
        config = self.real.home / ".config/strongroom/config.toml"
        config.parent.mkdir(parents=True)
        config.write_text("[[slot]]\npath = 'token.db'\nkdf = { memory_kib = 8192, passes = 1 }")
        os.environ["STRONGROOM_CONFIG"] = str(config)
        self.sh = self.ours.sh
        self.sh("strongroom init")

    def object_files(self):
        return set(self.token.glob("*-*.object"))

    def outcomes(self, options=""):
        report = json.loads(self.ours.run(f"{IMPORT} --json {options}").stdout)
        return [row["outcome"] for row in report.get("shown", report["data"])["objects"]]

    def test_keys_of_four_clients_give_the_same_results(self):
        real = self.real
        real.sh(CLIENTS)
        real.log_in()
        real.generate(token=True, value_len=24, label=b"\xff\n", destroyable=False, modifiable=False, end_date=b"20990101", decrypt=False)
        real.generate("GENERIC_SECRET", token=True, value_len=40, extractable=True, wrap_with_trusted=True, copyable=False)
        for _ in range(2):
            real.create("DATA", token=True, label=b"twin")
        expected, listing, files = describe(real), real.sh("softhsm2-util --show-slots"), contents(self.token)
        self.assertEqual(sum("result" in row for row in expected), 9)
        for options, result in [("--dry-run", "would be imported"), ("", "imported"), ("", "there already")]:
            self.assertEqual(self.outcomes(options), [result] * len(expected))
        self.assertEqual(describe(self.ordinary), expected)
        self.assertIn(CONVERT, self.sh("softhsm2-util --show-slots", fails=True))
        self.assertIn("strongroom.allow.wrap_and_decrypt", self.sh(f"{CONVERT}; {CONVERT}"))
        self.assertEqual(contents(real.home / "tokens.softhsm2" / self.token.name), files)
        self.assertEqual(self.sh("softhsm2-util --show-slots"), listing)
        self.assertEqual(describe(self.ours), expected)
        self.sh(f'sed -i "s|library=.*|library=$MODULE|" java.cfg; {KEYTOOL} -certreq -alias java | openssl req -verify 2>&1 | grep OK')
        self.ours.log_in()
        # SoftHSM2 cannot read back the date of a private object.
        self.assertEqual(len(self.ours.find(end_date=b"20990101")), 1)
        for history in ["local", "always_sensitive", "never_extractable", "trusted"]:
            self.assertEqual(self.ours.find(**{history: True}), [])

    def test_derived_and_unwrapped_keys_templates_and_x25519(self):
        real = self.real
        real.log_in()
        public, private = real.generate_pair("EC_EDWARDS", {"ec_params": b"\x13\x0acurve25519"}, token=True, derive=True)
        point, readable = real.read(public, "ec_point")[2:], {"key_type": "CKK_AES", "value_len": 32, "extractable": True, "sensitive": False}
        derived = real.agree(private, point, token=True, **readable)
        secret, nested = real.read(derived, "value"), template(label=b"only this")[0]
        wrapped = real.output_of("WrapKey", mechanism("AES_KEY_WRAP"), derived, derived)
        real.make("UnwrapKey", real.session, mechanism("AES_KEY_WRAP"), derived, wrapped, len(wrapped),
                  *template(CLASS="CKO_SECRET_KEY", key_type="CKK_AES", token=True, wrap_template=nested))
        self.sh(CONVERT)
        self.ours.log_in()
        self.assertEqual(len(self.ours.find(wrap_template=nested)), 1)
        self.assertEqual(self.ours.read(self.ours.agree(*self.ours.find(CLASS="CKO_PRIVATE_KEY"), point, **readable), "value"), secret)
        self.ours.generate_pair("EC_EDWARDS", {"ec_params": b"\x13\x0acurve25519"}, key_type="CKK_EC_EDWARDS")

    def test_explicit_parameters_of_named_curves(self):
        self.real.log_in()
        names = ["P-224", "P-256", "P-384", "P-521", "secp256k1", *(f"brainpoolP{bits}r1" for bits in (256, 320, 384, 512))]
        encode_curve = "openssl ecparam -name {} -param_enc explicit -outform DER | od -An -vtx1"
        curves = [bytes.fromhex(self.sh(encode_curve.format(name))) for name in names]
        signatures = [self.real.use("Sign", self.real.generate_pair("EC", {"ec_params": curve}, token=True, id=curve[-16:])[1], "ECDSA")
                      for curve in curves]
        self.sh(f"{IMPORT}; {CONVERT}")
        for product in (self.ours, self.ordinary):
            product.log_in()
            for curve, signature in zip(curves, signatures, strict=True):
                product.call("VerifyInit", product.session, mechanism("ECDSA"), *product.find(id=curve[-16:], verify=True))
                product.call("Verify", product.session, b"d" * 32, 32, signature, len(signature))
        other_generator = curves[1][:-45] + b"x" + curves[1][-44:]
        for product, curve in [(self.ordinary, curves[1]), (self.ours, other_generator)]:
            self.assertEqual(outcome(product.generate_pair, "EC", {"ec_params": curve}), "DOMAIN_PARAMS_INVALID")

    def test_a_key_that_is_cut_anywhere_is_refused(self):
        self.real.sh(f"{TOOL} --keygen --key-type AES:16 --private")
        whole = self.object_files().pop().read_bytes()
        for length in range(len(whole)):
            (self.token / f"{length}.object").write_bytes(whole[:length])
        self.sh(f"cd {self.token}; truncate -s 100G large.object; mkfifo pipe.object; mkdir directory.object")
        self.assertEqual(sorted(self.outcomes()), ["failed"] * (len(whole) + 3) + ["imported"])

    def test_a_key_of_softhsm2_2_3_0_is_taken_unchecked(self):
        self.real.sh(f"{TOOL} --keygen --key-type AES:16 --private")
        [path] = self.object_files()
        path.write_bytes(path.read_bytes().removesuffix(struct.pack(">QQQ", 0x40000600, 5, 0)))
        self.assertRegex(self.sh(CONVERT, fails=True), "SoftHSM2 2.3.0.*--unchecked")
        self.sh(f"{CONVERT} --unchecked {path.stem}")
        self.assertIn("AES length 16", self.sh(f"{TOOL} -O"))

    def test_altered_values_are_refused(self):
        self.real.log_in()
        self.real.generate(token=True, value_len=32)
        self.real.generate_pair("EC", {"ec_params": P256}, token=True, id=b"1")
        for path in self.object_files():
            # The tenth byte of the IV of CKA_VALUE.
            path.write_bytes(re.sub(rb"(?s)(\0{7}\x11\0{7}\x03.{17})(.)", lambda m: m[1] + bytes([m[2][0] ^ 1]), path.read_bytes()))
        self.assertEqual(self.outcomes(), ["failed"] * 3)
        self.assertEqual(self.outcomes(" ".join(f"--unchecked {path}" for path in self.object_files())), ["imported"] * 3)

    # Threat model, "The drop-in for SoftHSM2": write access to the old files before a conversion or an import
    def test_a_file_cannot_name_our_own_attributes(self):
        self.real.log_in()
        self.real.generate(token=True, value_len=32)
        [path] = self.object_files()
        original = path.read_bytes()
        attribute = struct.pack(">QQ?", 0x80000001, 1, True)
        empty, filled = (struct.pack(">QQQ", 0x40000212, 4, len(entries)) + entries for entries in (b"", attribute))
        for altered in [original + attribute, original.replace(empty, filled)]:
            path.write_bytes(altered)
            self.assertIn("SoftHSM2 has no attribute 0x80000001", self.sh(IMPORT, fails=True))

    def test_a_conversion_takes_all_or_changes_nothing(self):
        self.real.log_in()
        self.real.generate("DES2", token=True, label=b"weak")
        weak = self.object_files().pop().stem
        self.real.generate("DES3", token=True)
        self.real.make_token("two")
        self.sh("chmod -R g+rwX tokens; test $(id -u) != 0 || chown -R 12:34 tokens; cp -a tokens before")
        for line, cause in [(CONVERT, f"{weak} (secret key weak)"), (f"{CONVERT} --leave-out {weak}", "strongroom.allow.triple_des"),
                            (f"STRONGROOM_FROM_PIN=4321 {CONVERT}", "is wrong"), (f"STRONGROOM_FROM_SO_PIN=1234 {CONVERT}", "is wrong"),
                            (f"{CONVERT} --keep-in tokens/old", "outside"), (IMPORT, "several tokens"),
                            (f"STRONGROOM_FROM_PIN=4321 {IMPORT} --from-token one", "is wrong")]:
            self.assertIn(cause, self.sh(line, fails=True))
            self.sh("diff -r before tokens")
        self.ours.configure("strongroom.allow.triple_des = true")
        self.sh(f"mkdir tokens/.strongroom-{self.token.name}")  # An interrupted run has left it.
        self.assertIn(f"Left out: {weak}", self.sh(f"{CONVERT} --leave-out {weak} --keep-in old; diff -r before old"))
        self.assertEqual(*(self.sh(f"find {name} -printf '%y %m %U %G\\n' | sort -u") for name in ("before", "tokens")))
        shutil.copytree(self.real.home / "old" / self.token.name, self.token)
        self.assertIn("converted already", self.sh(CONVERT, fails=True))

    def test_a_second_run_revives_no_suspended_key(self):
        self.real.sh(f"{TOOL} --keygen --key-type AES:16 --private --label key")
        self.sh(f"{IMPORT}; strongroom key set-attribute key --name label --value stolen; strongroom key suspend stolen")
        self.assertIn("suspended key stolen", self.sh(IMPORT, fails=True))

    def test_a_second_name_neither_revives_a_key_nor_is_lost(self):
        self.real.sh("""openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out key.pem
            for n in 1 2; do softhsm2-util --import key.pem --token one --label key$n --id 0$n --pin 1234; done""")
        self.sh("strongroom key import key.pem --label key2 --id 02; strongroom key suspend key2")
        self.assertIn("suspended key key2", self.sh(IMPORT, fails=True))
        self.sh(f"strongroom key resume key2; {IMPORT}")
        self.ordinary.log_in()
        self.assertEqual([len(self.ordinary.find(label=label)) for label in (b"key1", b"key2")], [2, 2])

    def test_a_second_run_revives_no_retired_or_expired_key(self):
        self.real.sh(f"for key in a b; do {TOOL} --keygen --key-type AES:16 --private --label $key; done")
        self.sh(f"""{IMPORT}; for key in a b; do strongroom key set-attribute $key --name label --value my-$key; done
            strongroom key rotate my-a --retire-now; strongroom key set-validity my-b --until 2020-01-01""")
        said = self.sh(IMPORT, fails=True)
        for text in ["retired key my-a.v1", "expired key my-b"]:
            self.assertIn(text, said)

    def test_a_present_key_with_other_usages_is_named(self):
        self.real.log_in()
        self.real.generate(token=True, value_len=32, label=b"key")
        self.assertNotIn("other usages", self.sh(f"{IMPORT}; {IMPORT}"))
        self.assertIn("other usages", self.sh(f"strongroom key set-attribute key --name encrypt --value false; {IMPORT}"))

    def test_another_key_with_the_same_label_and_check_value_is_imported(self):
        self.real.log_in()
        for number in (2538, 3802):  # As AES keys, both have the check value eeb36d.
            key = self.real.create("SECRET_KEY", key_type="CKK_AES", token=True, label=b"key", id=number, value=number.to_bytes(16))
            self.assertEqual(self.outcomes(), ["imported"])
            self.real.call("DestroyObject", self.real.session, key)

    def test_an_import_revives_no_key_that_was_received_by_transfer(self):
        self.real.sh(f"{TOOL} --keygen --key-type AES:16 --private --label key")
        self.sh(f"""strongroom user create bob; {IMPORT} --user bob
            strongroom key transfer key --to user --user bob; strongroom key suspend key""")
        self.assertIn("suspended key key", self.sh(IMPORT, fails=True))

    def test_an_import_revives_no_key_without_a_check_value(self):
        self.real.sh(f"{TOOL} --keygen --key-type AES:16 --private --label key")
        self.sh(IMPORT)
        self.ordinary.log_in()
        self.ordinary.call("SetAttributeValue", self.ordinary.session, *self.ordinary.find(label=b"key"), *template(check_value=b""))
        self.sh("strongroom key suspend key")
        self.assertIn("suspended key key", self.sh(IMPORT, fails=True))

    def test_a_conversion_names_the_draft_of_another_token(self):
        draft = ".strongroom-01234567-89ab-cdef-0123-456789abcdef"
        self.assertIn(f"{draft} is an unfinished token", self.sh(f"mkdir tokens/{draft}; {CONVERT}"))

    def test_a_conversion_keeps_acls(self):
        self.sh("chmod -R go= tokens; setfacl -R -m user:7002:rwX tokens/*")
        expected = self.sh("getfacl --omit-header tokens/*/{.,token.object,token.object}")
        self.sh(CONVERT)
        self.assertEqual(self.sh("getfacl --omit-header tokens/*/{.,token.db,token.seal}"), expected)

    def test_a_pin_change_stops_the_conversion(self):
        variables = {"HOME": self.ours.home, "XDG_RUNTIME_DIR": self.ours.home, "SOFTHSM2_CONF": self.ours.config,
                     "STRONGROOM_FROM_PIN": "1234"}
        with pexpect.spawn(os.environ["STRONGROOM_COMMAND"], ["slot", "convert-softhsm2"], env=variables, timeout=300) as conversion:
            conversion.expect("SO PIN")
            self.real.sh(f"{TOOL} --change-pin --new-pin 4321")
            conversion.waitnoecho()
            conversion.sendline("567890")
            self.assertIn(b"has changed the token", conversion.read())
        self.sh(f"STRONGROOM_FROM_PIN=4321 {CONVERT}; pkcs11-tool --module $MODULE --login --pin 4321 -O")

    def test_a_key_with_explicit_parameters_is_rotated(self):
        self.sh("openssl ecparam -name P-256 -param_enc explicit -outform DER -out curve")
        self.real.log_in()
        self.real.generate_pair("EC", {"ec_params": (self.real.home / "curve").read_bytes()}, token=True, label=b"key")
        self.sh(f"{IMPORT}; {CONVERT}")
        for product, option in [(self.ours, "--softhsm2-token one"), (self.ordinary, "")]:
            self.sh(f"strongroom {option} key rotate key --retire-now")
            product.log_in()
            self.assertEqual(len(product.find(label=b"key", ec_params=P256)), 2)

    def test_the_printed_switches_let_a_sensitive_key_be_wrapped(self):
        self.real.log_in()
        self.real.generate(token=True, value_len=32, label=b"kek")
        self.real.generate(token=True, value_len=32, label=b"dek", sensitive=True, extractable=True)
        for line in re.findall(r"strongroom\.allow\.\w+ = true", self.sh(CONVERT)):
            self.ours.configure(line)
        self.ours.log_in()
        self.ours.output_of("WrapKey", mechanism("AES_KEY_WRAP"), *self.ours.find(label=b"kek"), *self.ours.find(label=b"dek"))

    def test_a_partly_failed_import_names_the_approvers(self):
        self.real.sh(f"{TOOL} --keypairgen --key-type EC:prime256v1 --label key; touch {self.token}/empty.object")
        self.real.log_in()
        unused = dict.fromkeys(["sign", "verify", "encrypt", "decrypt", "wrap", "unwrap"], False)
        self.real.generate(token=True, value_len=32, derive=True, **unused)
        self.sh("""echo a long passphrase >phrase
            for name in a b; do
                strongroom approver keygen $name --approver-passphrase-file phrase --memory-kib 8 --passes 1 | sed -n 1p >$name.pub
                strongroom approver add $name --public-key $name.pub
            done""")
        said = self.sh(f"{IMPORT} --approvers a,b --needs 2", fails=True)
        for text in ["2 of 4", "can only derive", "cannot derive", "needs 2 of these approvers"]:
            self.assertIn(text, said)

    def test_advice_names_the_configuration_of_the_drop_in(self):
        self.real.log_in()
        self.real.generate(token=True, value_len=32, encrypt=True, wrap=True)
        self.sh("mv tokens old; mkdir tokens")
        self.ours.make_token()
        said = self.sh("STRONGROOM_PASSWORD=1234 strongroom --softhsm2-token one key import softhsm2 old")
        self.assertIn("strongroom.allow.wrap_and_decrypt", said)

    def test_the_sqlite_back_end_is_named(self):
        (self.token / "token.object").rename(self.token / "sqlite3.db")
        self.sh("softhsm2-util --show-slots", fails=True)
        for command in (IMPORT, CONVERT):
            self.assertIn("SQLite", self.sh(command, fails=True))

    def test_a_second_run_makes_no_less_protected_copy(self):
        self.real.log_in()
        self.real.generate(token=True, value_len=32, label=b"key", extractable=True)
        self.sh(f"""{IMPORT}; strongroom key set-attribute key --name extractable --value false
            strongroom key set-attribute key --name label --value renamed""")
        self.assertIn("better protected", self.sh(IMPORT, fails=True))

    def test_an_unwrapped_key_is_imported_through_the_module(self):
        real = self.real
        real.log_in()
        key = real.generate(value_len=32, extractable=True)
        wrapped = real.output_of("WrapKey", mechanism("AES_KEY_WRAP"), key, key)
        real.make("UnwrapKey", real.session, mechanism("AES_KEY_WRAP"), key, wrapped, len(wrapped),
                  *template(CLASS="CKO_SECRET_KEY", key_type="CKK_AES", token=True, label=b"key", extractable=True))
        self.sh(f"strongroom key import pkcs11 {real.module}")

    def assert_copy_stays_distrusted_in_a_clone(self, transfer):
        ordinary = self.ordinary
        self.sh("""strongroom backup recovery-key generate --out recovery >recipient; strongroom backup create --recipient $(head -1 recipient) --out first
            mkdir far; cp .config/strongroom/config.toml far; strongroom --config far/config.toml backup restore first --recovery-key recovery
            openssl genrsa | openssl rsa -noout -modulus -out modulus""")
        ordinary.log_in()
        key = ordinary.create("PUBLIC_KEY", key_type="CKK_RSA", token=True, wrap=True, public_exponent=b"\1\0\1",
                              modulus=bytes.fromhex(self.sh("cut -d= -f2 modulus")))
        trust = f"strongroom key set-attribute {ordinary.read(key, 'unique_id').decode()} --user so --name trusted --value"
        self.sh(f"{trust} true")
        ordinary.make("CopyObject", ordinary.session, *ordinary.find(trusted=True), *template(label=b"copy"))
        self.sh(f"{trust} false; {transfer}")
        os.environ["STRONGROOM_CONFIG"] = str(ordinary.home / "far/config.toml")
        ordinary.log_in()
        self.assertEqual(ordinary.read(*ordinary.find(label=b"copy"), "trusted"), b"\0")

    def test_replication_revives_no_trust(self):
        self.assert_copy_stays_distrusted_in_a_clone("STRONGROOM_DESTINATION_PIN=user:1234 strongroom key replicate copy --to-config far/config.toml")

    def test_a_restore_over_a_standby_revives_no_trust(self):
        self.assert_copy_stays_distrusted_in_a_clone("""strongroom backup create --recipient $(head -1 recipient) --out second
            strongroom --config far/config.toml backup restore second --recovery-key recovery --force""")
