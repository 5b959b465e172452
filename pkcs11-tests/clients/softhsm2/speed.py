"""Prints the drop-in's times beside SoftHSM2's: ONLY=speed run MODULE.so"""
import resource
import shutil
import statistics
import sys
import time

from harness import DROP_IN, FOR_TESTS, PINS, REAL, Case

SCRIPT = f"""rm -rf tokens/*; softhsm2-util --init-token --free --label one {PINS}
    softhsm2-util --import key.pem --token one --label key --id 01 --pin 1234
    for _ in $(seq 20); do pkcs11-tool --module $MODULE --login --pin 1234 --sign -m SHA256-RSA-PKCS -i key.pem -o out; done"""


def seconds(product, script):
    start = time.monotonic()
    product.sh(script)
    return time.monotonic() - start


class Speed(Case):
    def test_script(self):
        """Hashing takes time in proportion to its memory, so two costs show what remains without it."""
        products = [self.product(prefix) for prefix in (REAL, DROP_IN, DROP_IN)]
        for product, memory in zip(products, (19456, 19456, 9728), strict=True):
            product.configure(f"strongroom.kdf.memory_kib = {memory}\nstrongroom.kdf.passes = 2")
            product.sh("openssl genrsa -out key.pem 2048")
        rounds = [[seconds(product, SCRIPT) for product in products] for _ in range(15)]
        real, ours, half = map(statistics.median, zip(*rounds, strict=True))
        print(f"script: SoftHSM2 {real:.3f} s, drop-in {ours:.3f} s, without hashing {2 * half - ours:.3f} s", file=sys.stderr)

    def test_mode_for_tests(self):
        """Compares the processor time of whole programs that log in, and of logins inside one program."""
        def measure(work, product):
            before = [resource.getrusage(who) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)]
            work(product)
            after = [resource.getrusage(who) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)]
            return sum(end.ru_utime + end.ru_stime - start.ru_utime - start.ru_stime for start, end in zip(before, after, strict=True))

        def log_in_often(product):
            for _ in range(100):
                product.log_in()
                product.use("Sign", *product.find(CLASS="CKO_PRIVATE_KEY"), "SHA256_RSA_PKCS")
            product.stop()

        products = [self.product(prefix) for prefix in (REAL, FOR_TESTS)]
        for product in products:
            product.sh("openssl genrsa -out key.pem 2048")
        for name, work in [("script", lambda product: product.sh(SCRIPT)), ("logins", log_in_often)]:
            rounds = [[measure(work, product) for product in products] for _ in range(15)]
            real, ours = map(statistics.median, zip(*rounds, strict=True))
            print(f"{name}: SoftHSM2 {real:.3f} s, for tests {ours:.3f} s of processor time, ratio {ours / real:.2f}", file=sys.stderr)

    def test_listing(self):
        ours = self.product(DROP_IN)
        token = ours.make_token()
        for count in range(2, 1001):
            shutil.copytree(token, ours.tokens / str(count), ignore=shutil.ignore_patterns("serial", "*-reserve"))
            if count in (250, 500, 1000):
                print(f"{count} tokens: {seconds(ours, 'ulimit -n 1024; softhsm2-util --show-slots'):.2f} s", file=sys.stderr)

    def test_import(self):
        real = self.product(REAL)
        token = real.make_token()
        real.sh("pkcs11-tool --module $MODULE --login --pin 1234 --keygen --key-type AES:32 --label 00000; strongroom init")
        key = next(token.glob("*-*.object")).read_bytes()
        for number in range(1, 10_000):
            (token / f"{number}.object").write_bytes(key.replace(b"00000", b"%05d" % number))
        elapsed = seconds(real, "TERM=xterm script -qec 'stty cols 100 rows 24; strongroom key import softhsm2 tokens' screen")
        self.assertIn(b"of 10000 objects", (real.home / "screen").read_bytes())
        print(f"10,000 keys: {elapsed:.1f} s", file=sys.stderr)
