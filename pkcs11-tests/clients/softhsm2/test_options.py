"""The options of the ordinary drop-in do what the guide's table says, and no more."""
import re
from ctypes import addressof, create_string_buffer
from functools import partial
from pathlib import Path

from harness import (
    DROP_IN,
    P256,
    SO_PIN,
    Case,
    Refused,
    encode,
    mechanism,
    outcome,
    template,
)

GUIDE = (Path(__file__).parents[3] / "examples/softhsm2/README.md").read_text()
OAEP = encode(["CKM_SHA_1", "CKG_MGF1_SHA1", "CKZ_DATA_SPECIFIED", 0, 0])
HIDDEN = {"sensitive": True, "extractable": True}
WRAPS = {"wrap": True, "unwrap": True}
NSS = """echo 1234 >pin; rm -rf db; mkdir db; certutil -N -d sql:db --empty-password
    modutil -dbdir sql:db -add s -libfile $MODULE -force
    openssl req -x509 -newkey rsa:2048 -nodes -keyout r.key -out r.crt -subj /CN=r$RANDOM
"""


def rsa_pair(product, exponent=b"\1\0\1", **both):
    return product.generate_pair("RSA_PKCS", {"modulus_bits": 2048, "public_exponent": exponent}, **both)


def wrap(product, name, wrapping, key, parameter=b""):
    return product.output_of("WrapKey", mechanism(name, parameter), wrapping, key)


def unwrap(product, name, unwrapping, wrapped, parameter=b"", **attributes):
    attributes = {"CLASS": "CKO_SECRET_KEY", "key_type": "CKK_AES"} | attributes
    return product.make("UnwrapKey", product.session, mechanism(name, parameter), unwrapping, wrapped, len(wrapped),
                        *template(**attributes))


def round_trip(product, wrapping=None, name="AES_KEY_WRAP", parameter=b"", sent=None, **received):
    wrapping = wrapping or product.generate(value_len=32, **WRAPS)
    wrapped = wrap(product, name, wrapping, product.generate(value_len=32, **HIDDEN, **sent or {}), parameter)
    return unwrap(product, name, wrapping, wrapped, parameter, **received)


def export_under_rsa(product, name, parameter=b""):
    public, private = rsa_pair(product)
    wrapped = wrap(product, name, public, product.generate(value_len=32, **HIDDEN), parameter)
    unwrap(product, name, private, wrapped, parameter)


def derive(product, name, data, **attributes):
    data = create_string_buffer(data, len(data))
    base = product.generate(value_len=32, sensitive=True, derive=True)
    product.make("DeriveKey", product.session, mechanism(name, encode([addressof(data), len(data)])), base,
                 *template(CLASS="CKO_SECRET_KEY", key_type="CKK_GENERIC_SECRET", **attributes))


def replicate_as_freeipa(product):
    public, private = rsa_pair(product)
    master = product.generate(value_len=16, encrypt=False, decrypt=False, sign=False, verify=False, **WRAPS, **HIDDEN)
    copy = unwrap(product, "RSA_PKCS", private, wrap(product, "RSA_PKCS", public, master), **WRAPS, **HIDDEN)
    zone = product.create("PRIVATE_KEY", key_type="CKK_EC", ec_params=P256, value=b"k" * 32, **HIDDEN)
    wrapped = wrap(product, "AES_KEY_WRAP_PAD", master, zone)
    unwrap(product, "AES_KEY_WRAP_PAD", copy, wrapped, CLASS="CKO_PRIVATE_KEY", key_type="CKK_EC", **HIDDEN)


def run(script, product):
    if product.run(NSS + script).returncode:
        raise Refused(script)


# Each is named by the beginning of its row.
TASKS = {
    "use an RSA key with": partial(rsa_pair, exponent=b"\3"),
    "use triple DES": lambda product: product.use("Encrypt", product.generate("DES3"), "DES3_ECB"),
    "turn a usage on": lambda product: product.call(
        "SetAttributeValue", product.session, product.generate(value_len=32), *template(derive=True)),
    "wrap or unwrap with an AES key that": lambda product: round_trip(product, product.generate(value_len=32, decrypt=True, **WRAPS)),
    "wrap under an imported": lambda product: round_trip(
        product, product.create("SECRET_KEY", key_type="CKK_AES", value=b"k" * 32, **WRAPS)),
    "wrap under a shorter": lambda product: round_trip(product, product.generate(value_len=16, **WRAPS)),
    "wrap or unwrap with AES-CBC": partial(round_trip, name="AES_CBC_PAD", parameter=b"i" * 16),
    "wrap an AES key under RSA-2048 with OAEP": partial(export_under_rsa, name="RSA_PKCS_OAEP", parameter=OAEP),
    "the same with PKCS#1": partial(export_under_rsa, name="RSA_PKCS"),
    "wrap a key that can": partial(round_trip, sent=WRAPS),
    "unwrap a key that can": partial(round_trip, **WRAPS),
    "unwrap a key as readable": lambda product: product.read(round_trip(product, sensitive=False, extractable=True), "value"),
    "derive a readable key": partial(derive, name="AES_ECB_ENCRYPT_DATA", data=b"d" * 32, value_len=32, sensitive=False, extractable=True),
    "derive part of a block": partial(derive, name="AES_ECB_ENCRYPT_DATA", data=b"d" * 32, value_len=20),
    "derive by concatenation": partial(derive, name="CONCATENATE_BASE_AND_DATA", data=b"d" * 16),
    "replicate DNSSEC keys": replicate_as_freeipa,
    "import a PKCS#12 file": partial(run, """openssl pkcs12 -export -inkey r.key -in r.crt -passout pass:x -out r.p12
        pk12util -i r.p12 -W x -d sql:db -h one -k pin"""),
    "delete or rename a certificate": partial(run, """name=r$RANDOM; certutil -A -d sql:db -h one -f pin -n $name -t ,, -i r.crt
        certutil --rename -d sql:db -f pin -n one:$name --new-n new$name
        certutil -L -d sql:db -h one -f pin | grep new$name
        certutil -D -d sql:db -f pin -n one:new$name
        ! certutil -L -d sql:db -h one -f pin | grep $name"""),
}


def read_table():
    rows = GUIDE.split("| what you do |")[1].split("\n\n")[0].splitlines()[2:]
    cells = [row.split(" | ") for row in rows]
    return {task[2:]: re.findall(r"`([\w.]+)`", options) for task, options, *_ in cells}


class Options(Case):
    def attempt(self, product, task, options):
        """Returns the refusal, or None."""
        plain = product.config.read_text()
        for option in options:
            product.configure(f"strongroom.{option} = true")
        try:
            product.log_in()
            task(product)
        except Refused as refusal:
            return str(refusal)
        finally:
            product.config.write_text(plain)
        return None

    def test_each_row_names_exactly_the_options_that_it_needs(self):
        product, table = self.product(DROP_IN), read_table()
        product.make_token()
        self.assertEqual(len(table), len(TASKS))
        for name, task in TASKS.items():
            with self.subTest(name):
                (options,) = (options for row, options in table.items() if row.startswith(name))
                self.assertIsNone(self.attempt(product, task, options))
                for omitted in options:
                    self.assertIsNotNone(self.attempt(product, task, set(options) - {omitted}), omitted)

    def test_writing_without_a_login_reaches_no_secret_officer_or_trust(self):
        product = self.product(DROP_IN)
        product.make_token()
        product.sh("STRONGROOM_NEW_PASSWORD=5678 strongroom --softhsm2-token one user create other")
        kinds = {
            "DATA": {"value": b"v"},
            "CERTIFICATE": {"certificate_type": "CKC_X_509", "subject": b"s", "value": b"v"},
            "PUBLIC_KEY": {"key_type": "CKK_RSA", "modulus": b"\xc5" * 256, "public_exponent": b"\1\0\1"},
            "SECRET_KEY": {"key_type": "CKK_AES", "value": b"k" * 16},
            "PRIVATE_KEY": {"key_type": "CKK_EC", "ec_params": P256, "value": b"k" * 32},
            "TRUST": {"issuer": b"i", "serial_number": b"\2\1\1"},
        }

        def create(kind, label):
            return product.create(kind, **kinds[kind], token=True, private=False, label=label.encode())

        def change(label, /, **changes):
            (handle,) = product.find(label=label.encode())
            return outcome(product.call, "SetAttributeValue", product.session, handle, *template(**changes))

        def try_writes(label):
            (handle,) = product.find(label=label.encode())
            return change(label, label=label.encode()), outcome(product.call, "DestroyObject", product.session, handle)

        def become(*login):
            product.start()
            product.open(product.slots()[0], *login)

        product.log_in()
        for kind in list(kinds)[:5]:
            create(kind, kind)
        create("CERTIFICATE", "trusted")
        create("PUBLIC_KEY", "trusted key")
        become("CKU_SO", SO_PIN)
        create("CERTIFICATE", "officer's")
        create("TRUST", "TRUST")
        self.assertEqual([change(label, trusted=True) for label in ("trusted", "trusted key")], [None] * 2)
        become()
        product.call("LoginUser", product.session, 1, b"5678", 4, b"other", 5)
        create("DATA", "another user's")

        refused = ("USER_NOT_LOGGED_IN",) * 2
        become()
        self.assertEqual(try_writes("DATA"), refused)
        self.assertEqual(outcome(create, "CERTIFICATE", "new"), "USER_NOT_LOGGED_IN")
        product.configure("strongroom.write_without_login = true")
        become()
        for label in ("SECRET_KEY", "PRIVATE_KEY", "TRUST", "officer's", "trusted", "trusted key", "another user's"):
            self.assertEqual(try_writes(label), refused, label)
        self.assertEqual([outcome(create, kind, "new") for kind in list(kinds)[3:]], [*refused, "ATTRIBUTE_READ_ONLY"])
        copy = outcome(product.make, "CopyObject", product.session, *product.find(label=b"trusted key"), None, 0)
        self.assertEqual(copy, "USER_NOT_LOGGED_IN")
        for changes in ({"wrap": False}, {"end_date": b"20990101"}, {"destroyable": False}):
            self.assertEqual(change("PUBLIC_KEY", **changes), "USER_NOT_LOGGED_IN")
        for kind in list(kinds)[:3]:
            for lasting in ({"destroyable": False}, {"modifiable": False}):
                made = outcome(partial(product.create, kind, **kinds[kind], token=True, private=False, **lasting))
                self.assertEqual(made, refused[0])
                copy = outcome(product.make, "CopyObject", product.session, *product.find(label=kind.encode()), *template(**lasting))
                self.assertEqual(copy, refused[0])
            self.assertEqual(change(kind, destroyable=False), refused[0])
        self.assertIn("without a PIN", product.run("strongroom --softhsm2-token one doctor").stdout)
        self.assertEqual(change("CERTIFICATE", trusted=True), "ATTRIBUTE_READ_ONLY")
        for kind in list(kinds)[:3]:
            self.assertEqual(try_writes(kind), (None, None))
            create(kind, "new " + kind)
        product.session = product.make("OpenSession", product.slots()[0], 4, None, None)
        self.assertEqual(try_writes("new DATA"), ("SESSION_READ_ONLY",) * 2)

        product.sh("strongroom --softhsm2-token one verify")
        self.assertEqual(product.sh("strongroom --softhsm2-token one audit list").count("destroy"), 3)
        product.log_in()
        self.assertEqual([try_writes("new " + kind) for kind in list(kinds)[:3]], [(None, None)] * 3)
