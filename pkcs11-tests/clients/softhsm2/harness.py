"""The two products, each in a directory of its own, and as much of PKCS#11 as the tests need."""
import contextlib
import ctypes as c
import os
import re
import shlex
import signal
import subprocess
import tempfile
import traceback
import unittest
from pathlib import Path

ULONG = c.c_ulong
PIN, SO_PIN = b"1234", b"567890"
PINS = "--pin 1234 --so-pin 567890"
REAL, DROP_IN, FOR_TESTS = Path("/usr"), Path(os.environ["DROP_IN"]), Path(os.environ["FOR_TESTS"])
P256 = bytes.fromhex("06082a8648ce3d030107")
HEADERS = "".join(path.read_text() for path in (Path(__file__).parents[3] / "include").glob("*.h"))
CK = {name: int(value, 0) for name, value in re.findall(r"#define\s+(CK\w+)\s+\(?(0x[\da-fA-F]+|\d+)U", HEADERS)}
CK |= {name: 1 << 30 | int(value, 0) for name, value in re.findall(r"(CKA\w+)\s+\(CKF_ARRAY_ATTRIBUTE ?\| ?(0x[\da-fA-F]+)", HEADERS)}
CK |= {name: 1 << 31 | int(value, 0) for name, value in re.findall(r"(CKA\w+) \(CKA_VENDOR_DEFINED \| (0x[\da-fA-F]+)", HEADERS)}
RESULTS = {value: name[4:] for name, value in CK.items() if name.startswith("CKR_")}


class Entry(c.Structure):
    """CK_ATTRIBUTE, and also CK_MECHANISM."""
    _fields_ = (("kind", ULONG), ("value", c.c_char_p), ("length", ULONG))


class Refused(Exception):
    pass


def encode(value):
    """A string is the name of a constant, and a list is an array of numbers."""
    if isinstance(value, list):
        return b"".join(map(encode, value))
    if isinstance(value, bool):
        return bytes([value])
    return bytes(ULONG(CK.get(value, value)) if isinstance(value, int | str) else value)


def template(**attributes):
    values = {CK["CKA_" + name.upper()]: encode(value) for name, value in attributes.items()}
    return (Entry * len(values))(*(Entry(kind, value, len(value)) for kind, value in values.items())), len(values)


def mechanism(name, parameter=b""):
    return c.byref(Entry(CK["CKM_" + name], parameter or None, len(parameter)))


class Product:
    def __init__(self, prefix, home):
        self.prefix, self.home, self.tokens = prefix, home, home / "tokens"
        self.module = prefix / "lib/softhsm/libsofthsm2.so"
        self.library = c.CDLL(self.module)
        self.config = home / "softhsm2.conf"
        self.session = None

    def configure(self, line):
        with self.config.open("a") as file:
            print(line, file=file)

    def run(self, script):
        variables = {
            "PATH": f"{self.prefix}/bin:{Path(os.environ['STRONGROOM_COMMAND']).parent}:{os.environ['PATH']}",
            "HOME": self.home, "XDG_RUNTIME_DIR": self.home, "SOFTHSM2_CONF": self.config, "MODULE": self.module,
            "STRONGROOM_FROM_PIN": PIN, "STRONGROOM_FROM_SO_PIN": SO_PIN,
            "STRONGROOM_PASSWORD": PIN, "STRONGROOM_OFFICER_PASSWORD": SO_PIN,
        }
        return subprocess.run(["bash", "-ec", script], cwd=self.home, env=variables, stdin=subprocess.DEVNULL, check=False,
                              capture_output=True, text=True, errors="replace", start_new_session=True, timeout=900)

    def sh(self, script, fails=False):
        ran = self.run(script)
        assert ran.returncode in ((1, 2) if fails else (0,)), f"{script}: {ran.returncode}\n{ran.stdout}{ran.stderr}"
        return ran.stdout + ran.stderr

    def make_token(self, label="one"):
        before = set(self.tokens.iterdir())
        self.sh(f"softhsm2-util --init-token --free --label {shlex.quote(label)} {PINS}")
        return (set(self.tokens.iterdir()) - before).pop()

    def call(self, name, *arguments):
        code = self.library["C_" + name](*(ULONG(one) if isinstance(one, int) else one for one in arguments))
        if code:
            raise Refused(RESULTS[code])

    def make(self, name, *arguments):
        """Calls a function whose last argument receives a number."""
        result = ULONG()
        self.call(name, *arguments, c.byref(result))
        return result.value

    def start(self):
        self.stop()
        os.environ["SOFTHSM2_CONF"] = str(self.config)
        self.call("Initialize", None)

    def stop(self):
        self.library.C_Finalize(None)

    def slots(self, asks_for_length=True):
        if asks_for_length:
            self.make("GetSlotList", 1, None)
        slots, count = (ULONG * 2000)(), ULONG(2000)
        self.call("GetSlotList", 1, slots, c.byref(count))
        return slots[:count.value]

    def token_info(self, slot):
        info = c.create_string_buffer(208)
        self.call("GetTokenInfo", slot, info)
        return {"label": info[:32], "product": info[32:80], "serial": info[80:96].decode(),
                "flags": ULONG.from_buffer(info, 96).value, "pin lengths": info[136:152], "versions": info[184:188]}

    def open(self, slot, user=None, pin=PIN):
        self.session = self.make("OpenSession", slot, CK["CKF_SERIAL_SESSION"] | CK["CKF_RW_SESSION"], None, None)
        if user:
            self.call("Login", self.session, CK[user], pin, len(pin))

    def log_in(self):
        self.start()
        self.open(self.slots()[0], "CKU_USER")

    @contextlib.contextmanager
    def running_program(self, account=None, work=lambda: None):
        """Another process logs in and does the work. It is killed at the end, so it never finalises."""
        ready, signal_ready = os.pipe()
        if (child := os.fork()) == 0:
            try:
                if account:
                    os.setgroups([])
                    os.setgid(account)
                    os.setuid(account)
                self.log_in()
                work()
                os.write(signal_ready, b"!")
                signal.pause()
            finally:
                traceback.print_exc()
                os._exit(1)
        os.close(signal_ready)
        try:
            assert os.read(ready, 1), "the program has failed"
            yield
        finally:
            os.close(ready)
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)

    def find(self, **attributes):
        found = (ULONG * 1000)()
        self.call("FindObjectsInit", self.session, *template(**attributes))
        count = self.make("FindObjects", self.session, found, 1000)
        self.call("FindObjectsFinal", self.session)
        return found[:count]

    def read(self, handle, name):
        value = c.create_string_buffer(8192)
        entry = Entry(CK["CKA_" + name.upper()], c.cast(value, c.c_char_p), len(value))
        self.call("GetAttributeValue", self.session, handle, c.byref(entry), 1)
        return value[:entry.length]

    def create(self, kind, **attributes):
        return self.make("CreateObject", self.session, *template(CLASS="CKO_" + kind, **attributes))

    def generate(self, name="AES", **attributes):
        return self.make("GenerateKey", self.session, mechanism(name + "_KEY_GEN"), *template(**attributes))

    def generate_pair(self, name, public, **both):
        first = ULONG()
        second = self.make("GenerateKeyPair", self.session, mechanism(name + "_KEY_PAIR_GEN"), *template(**public, **both),
                           *template(**both), c.byref(first))
        return first.value, second

    def output_of(self, name, *arguments):
        result, length = c.create_string_buffer(8192), ULONG(8192)
        self.call(name, self.session, *arguments, result, c.byref(length))
        return result[:length.value]

    def use(self, operation, key, name, parameter=b"", data=b"d" * 32):
        self.call(operation + "Init", self.session, mechanism(name, parameter), key)
        return self.output_of(operation, data, len(data))

    def agree(self, key, point, **attributes):
        point = c.create_string_buffer(point, len(point))
        parameter = encode(["CKD_NULL", 0, 0, len(point), c.addressof(point)])
        return self.make("DeriveKey", self.session, mechanism("ECDH1_DERIVE", parameter), key,
                         *template(CLASS="CKO_SECRET_KEY", **attributes))


def outcome(function, *arguments):
    try:
        return function(*arguments)
    except Refused as refusal:
        return str(refusal)


class Case(unittest.TestCase):
    maxDiff = None

    def product(self, prefix, home=None):
        product = Product(prefix, home or Path(self.enterContext(tempfile.TemporaryDirectory())))
        self.addCleanup(product.stop)
        if not home:
            product.tokens.mkdir()
            product.configure(f"directories.tokendir = {product.tokens}\nlog.level = ERROR")
            product.configure("strongroom.kdf.memory_kib = 8192\nstrongroom.kdf.passes = 1")
        return product
