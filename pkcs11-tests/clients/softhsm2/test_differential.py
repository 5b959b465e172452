"""Random sequences of the tool's actions, and of slot and token calls, give the same results with both products."""
import os
import random
import re
from collections import Counter
from ctypes import byref

from harness import CK, DROP_IN, P256, PIN, REAL, SO_PIN, ULONG, Case, outcome

SEED = int(os.environ.get("SEED", "1"))
LABELS = ["a", "b", "'two words'", "x" * 32]
ATTRIBUTES = ["class", "key_type", "label", "id", "private", "sensitive", "extractable", "local", "sign", "sign_recover",
              "verify", "verify_recover", "encrypt", "decrypt", "wrap", "unwrap", "derive", "modulus", "ec_params"]


class Observer:
    """Names a product's tokens by the order of their creation, because their numbers are random."""

    def __init__(self, product):
        self.product, self.serials = product, []

    def serial(self, index):
        return self.serials[index] if index < len(self.serials) else "f" * 16

    def slot(self, index):
        return int(self.serial(index), 16) & 0x7FFFFFFF

    def normalize(self, result):
        present = {path.name.replace("-", "")[16:] for path in self.product.tokens.iterdir()}
        self.serials += present - set(self.serials)
        text = str(result).replace(str(self.product.home), "")
        for index, serial in enumerate(self.serials):
            text = re.sub(rf"[-\w]{{19}}{serial[:4]}-{serial[4:]}", f"<directory {index}>", text)
            text = text.replace(serial, f"<serial {index}>").replace(str(self.slot(index)), f"<slot {index}>")
            text = text.replace(f"{self.slot(index):<#10x}", f"<hex {index}>")
        return text

    def run_tool(self, line, index):
        ran = self.product.run("softhsm2-util " + line.format(slot=self.slot(index), serial=self.serial(index)))
        slots = [int(slot) for slot in re.findall(r"^Slot (\d+)$", ran.stdout, re.MULTILINE)]
        assert slots[:-1] == sorted(slots[:-1])
        text = "usage" if "Usage:" in ran.stdout else self.normalize(ran.stdout)
        if text.count("Found") > 1:
            text = "several tokens"
        return ran.returncode, slots[-1:], sorted(re.split(r"^(?=Slot)", text, flags=re.MULTILINE))

    def contents(self):
        product, found = self.product, {}
        product.start()
        for slot in product.slots()[:-1]:
            product.open(slot, "CKU_USER")
            rows = [str({name: outcome(product.read, key, name) for name in ATTRIBUTES}) for key in product.find()]
            found[self.normalize(slot)] = sorted(rows)
        return found

    def make_call(self, name, index, small, pin):
        product = self.product
        listed = product.slots(asks_for_length=False)
        slot = self.slot(index) if self.slot(index) in listed else small

        def in_session(user, secret, action):
            try:
                product.open(slot, user, secret)
                return action()
            finally:
                outcome(product.call, "CloseAllSessions", slot)

        def initialize():
            product.call("InitToken", slot, pin, len(pin), f"token {index}".encode().ljust(32))

        def describe():
            info = product.token_info(slot)
            # A known difference: SoftHSM2 counts wrong PINs even for a user who has none.
            if not info["flags"] & CK["CKF_USER_PIN_INITIALIZED"]:
                info["flags"] &= ~CK["CKF_USER_PIN_COUNT_LOW"]
            return info

        def list_slots():
            *tokens, spare = product.slots()
            return tokens == sorted(tokens), sorted(map(self.normalize, tokens)), spare

        return self.normalize(outcome({
            "restart": product.start,
            "list": list_slots,
            "count": lambda: len(listed),
            "info": describe,
            "initialize": initialize,
            "initialize with a session": lambda: in_session(None, pin, initialize),
            "init pin": lambda: in_session("CKU_SO", SO_PIN, lambda: product.call("InitPIN", product.session, pin, len(pin))),
            "set pin": lambda: in_session(None, pin, lambda: product.call("SetPIN", product.session, PIN, 4, pin, len(pin))),
            "log out": lambda: in_session(None, pin, lambda: product.call("Logout", product.session)),
            "store": lambda: in_session("CKU_USER", pin, lambda: product.create("DATA", token=True) and len(product.find())),
        }[name]))


def choose_line(rng):
    label = rng.choice(LABELS)
    token = rng.choice([f"--token {label}", f"--tok={label}", "--slot {slot}", "--serial {serial}", "--slot {slot}",
                        f"--token {label} --serial {{serial}}", f"--slot {rng.randrange(3)}", ""])
    pins = f"--pin 1234 --so-pin {rng.choice(['567890'] * 5 + ['wrong'])}"
    file = rng.choice(["rsa", "ec", "ec", "secret --file-pin word", "secret --file-pin wrong", "old", "absent", "aes --aes"])
    extra = rng.choice(["", "", "--force", "--no-public-key", "--pin wrong", "--id 123", "--id xy"])
    return rng.choice([
        f"--init-token --free --label {label} {pins}",
        f"--init {token} --label {rng.choice([*LABELS, 'x' * 33])} {pins}",
        *[f"--import {file} {token} --label key --id 0{rng.randrange(3)} --pin 1234 {extra}"] * 4,
        f"--delete-token {rng.choice([token, '--serial {serial}'])}",
        rng.choice(["--show-slots", "--show", "--module $MODULE --show-slot"]),
        rng.choice(["", "-v", "--help", "--nothing", "--s", "--show-slots --init-token", f"--init-token --free {pins}", "--label"]),
    ])


class Differential(Case):
    def observers(self):
        return Observer(self.product(REAL)), Observer(self.product(DROP_IN))

    def test_actions_of_the_tool(self):
        rng, successes = random.Random(SEED), Counter()
        for _ in range(3):
            real, ours = self.observers()
            real.product.sh(f"""openssl genrsa -out rsa 2048; openssl ecparam -genkey -name P-256 -noout -out old
                openssl pkey -in old -out ec; openssl pkey -in old -aes256 -passout pass:word -out secret
                printf 0123456789abcdef >aes; cp rsa old ec secret aes {ours.product.home}""")
            for _ in range(70):
                line, index = choose_line(rng), max(0, len(real.serials) - rng.randint(1, 3))
                expected = real.run_tool(line, index)
                self.assertEqual(ours.run_tool(line, index), expected, f"SEED={SEED}: {line}")
                successes[line[:5]] += expected[0] == 0
            self.assertEqual(ours.contents(), real.contents())
        self.assertTrue(all(successes[action] for action in ["--ini", "--imp", "--del", "--sho"]), successes)

    def test_a_wrong_pin_shows_until_the_right_one(self):
        for product in (self.product(REAL), self.product(DROP_IN)):
            product.make_token()
            product.start()
            for pin, flags in [(b"user:1234", 0x1042D), (PIN, 0x42D)]:
                outcome(product.open, product.slots()[0], "CKU_USER", pin)
                self.assertEqual(product.token_info(product.slots()[0])["flags"], flags)

    def test_functions_that_softhsm2_lacks(self):
        results = []
        for product in (self.product(REAL), self.product(DROP_IN)):
            product.make_token()
            product.log_in()
            results.append([outcome(product.call, "WaitForSlotEvent", flags, byref(ULONG()), None) for flags in (1, 0)])
            for name in ("DigestEncrypt", "DecryptDigest", "SignEncrypt", "DecryptVerify"):
                results[-1].append(outcome(product.output_of, name + "Update", b"x", 1))
        self.assertEqual(results, [["NO_EVENT"] + ["FUNCTION_NOT_SUPPORTED"] * 5] * 2)

    def test_a_label_keeps_its_zero_byte(self):
        for label in (b"demo\0", b"demo\0more", b"demo".ljust(31) + b"\0", b"demo".ljust(32)):
            results = []
            real, ours = self.product(REAL), self.product(DROP_IN)
            for product in (real, ours):
                product.start()
                product.call("InitToken", 0, SO_PIN, len(SO_PIN), label.ljust(32, b"\0"))
                product.start()
                listed = re.findall("Label:.*", product.sh("softhsm2-util --show-slots"))
                results.append((product.token_info(product.slots()[0])["label"], listed))
                product.stop()
            self.assertEqual(*results)
            ours.sh("strongroom --softhsm2-token demo user list; softhsm2-util --delete-token --token demo")
            converted = self.product(DROP_IN, real.home)
            converted.sh("strongroom slot convert-softhsm2")
            converted.start()
            self.assertEqual(converted.token_info(converted.slots()[0])["label"], results[0][0])

    def test_keys_from_short_templates(self):
        point, results = None, []
        for product in (self.product(REAL), self.product(DROP_IN)):
            product.make_token()
            product.log_in()
            public, private = product.generate_pair("EC", {"ec_params": P256, "wrap": True}, token=True)
            point = point or product.read(public, "ec_point")[2:]
            key = product.create("PRIVATE_KEY", key_type="CKK_EC", ec_params=P256, value=b"k" * 32, derive=True)
            derived = [product.agree(key, point, key_type=kind, extractable=True, **length) for kind in ("CKK_AES", "CKK_GENERIC_SECRET")
                       for length in ({}, {"value_len": 0}, {"value_len": 16})]
            results.append([outcome(product.read, one, name) for one in (private, *derived) for name in ("id", "sign", "value")])
        self.assertEqual(*results)

    def test_slot_and_token_calls(self):
        rng = random.Random(SEED)
        calls = ["restart", "list", "count", "info", "info", "initialize", "initialize with a session", "init pin", "set pin",
                 "log out", "store"]
        for _ in range(4):
            real, ours = self.observers()
            real.product.start()
            ours.product.start()
            history = []
            for _ in range(150):
                name = rng.choice(calls)
                # Too few different PINs to reach the lockout, which is a difference.
                pin = rng.choice([SO_PIN if name == "initialize" else PIN] * 4 + [b"user:other", b"123", b"9" * 256])
                history.append((name, rng.randrange(3), rng.randrange(3), pin))
                self.assertEqual(ours.make_call(*history[-1]), real.make_call(*history[-1]), f"SEED={SEED}: {history[-6:]}")
