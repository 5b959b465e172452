"""What SoftHSM2 accepts, the drop-in accepts too, or refuses with a reason in the trace and in the log."""
import os
from ctypes import byref
from functools import partial

from harness import (
    CK,
    DROP_IN,
    P256,
    REAL,
    ULONG,
    Case,
    Product,
    Refused,
    encode,
    mechanism,
    template,
)

ODD = b"\xc5" * 64
KEY = {"key_type": "CKK_AES", "value": b"k" * 16}
FLAGS = ["token", "private", "modifiable", "copyable", "destroyable", "sensitive", "extractable", "encrypt", "decrypt", "sign",
         "verify", "wrap", "unwrap", "derive", "wrap_with_trusted"]


def list_creations():
    for bits, exponent in [(512, b"\1\0\1"), (1024, b"\1\0\1"), (2100, b"\1\0\1"), (2048, b"\3"), (2048, b"\1\0\0\0\1")]:
        yield partial(Product.generate_pair, name="RSA_PKCS", public={"modulus_bits": bits, "public_exponent": exponent})
    for curve in ["06082a8648ce3d030101", "06052b81040001", "06092b2403030208010107"]:
        yield partial(Product.generate_pair, name="EC", public={"ec_params": bytes.fromhex(curve)})
    yield partial(Product.generate_pair, name="EC_EDWARDS", public={"ec_params": b"\x13\x0acurve25519"})
    yield partial(Product.generate_pair, name="DH_PKCS", public={"prime": ODD * 2, "base": b"\2"})
    yield partial(Product.create, kind="PUBLIC_KEY", key_type="CKK_RSA", modulus=ODD, public_exponent=b"\3")
    yield partial(Product.create, kind="PUBLIC_KEY", key_type="CKK_EC", ec_params=P256, ec_point=ODD)
    yield partial(Product.create, kind="PUBLIC_KEY", key_type="CKK_DSA", prime=ODD, subprime=ODD, base=ODD, value=ODD)
    yield partial(Product.create, kind="DOMAIN_PARAMETERS", key_type="CKK_DH", prime=ODD, base=b"\2")
    for value in [ODD, b""]:
        yield partial(Product.create, kind="CERTIFICATE", certificate_type="CKC_X_509", subject=b"s", value=value)
    yield partial(Product.create, kind="CERTIFICATE", certificate_type=0x80504750, subject=b"s", value=ODD)
    yield partial(Product.create, kind="DATA", value=bytes(20 << 20))
    for dates in [{"end_date": b"20301399"}, {"start_date": b"20300101", "end_date": b"20200101"}, {"end_date": bytes(8)}]:
        yield partial(Product.create, kind="SECRET_KEY", **KEY, **dates)
    for length in [0, 1, 8, 17, 24, 100_000]:
        yield partial(Product.generate, name="GENERIC_SECRET", value_len=length)
        for kind in ["AES", "DES2", "DES3", "GENERIC_SECRET", "MD5_HMAC"]:
            yield partial(Product.create, kind="SECRET_KEY", key_type="CKK_" + kind, value=b"k" * length)
    for name in ["DES", "DES2", "DES3"]:
        yield partial(Product.generate, name=name)


def change(product, flag, value, copies):
    arguments = product.session, product.create("SECRET_KEY", **KEY, **{flag: not value}), *template(**{flag: value})
    return product.make("CopyObject", *arguments) if copies else product.call("SetAttributeValue", *arguments)


def use(product, operation, key, name, parameter, data):
    product.use(operation, product.keys[key], name, parameter, data)


def wrap(product, key, name, sensitive):
    secret = product.generate(value_len=32, extractable=True, sensitive=sensitive)
    wrapped = product.output_of("WrapKey", mechanism(name), product.keys[key], secret)
    product.make("UnwrapKey", product.session, mechanism(name), product.keys[key.replace("public", "private")], wrapped,
                 len(wrapped), *template(CLASS="CKO_SECRET_KEY", key_type="CKK_AES", extractable=True))


def digest_key(product):
    product.call("DigestInit", product.session, mechanism("SHA256"))
    product.call("DigestKey", product.session, product.keys["aes"])


def store_without_login(product):
    product.call("Logout", product.session)
    product.create("DATA", token=True, private=False)


def list_calls(mechanisms):
    yield from list_creations()
    for flag in FLAGS:
        yield from (partial(change, flag=flag, value=value, copies=copies) for value in (False, True) for copies in (False, True))
    parameters = [b"", bytes(16), encode(1) + bytes(16), encode(["CKM_SHA256", "CKG_MGF1_SHA256", 0])]
    for name in [name[4:] for name in CK if name.startswith("CKM_") and CK[name] in mechanisms]:
        for operation, key in [("Encrypt", "aes"), ("Encrypt", "public"), ("Sign", "aes"), ("Sign", "private"), ("Sign", "ec"), ("Sign", "mac")]:
            yield from (partial(use, operation=operation, key=key, name=name, parameter=parameter, data=data)
                        for parameter in parameters for data in (b"", b"d" * 32, b"d" * 200))
    for key, name in [("aes", "AES_KEY_WRAP"), ("aes", "AES_KEY_WRAP_PAD"), ("public", "RSA_PKCS")]:
        yield from (partial(wrap, key=key, name=name, sensitive=sensitive) for sensitive in (False, True))
    yield from (digest_key, store_without_login)


def is_accepted(call, product):
    product.open(product.slot)
    try:
        call(product)
        return True
    except Refused:
        return False
    finally:
        product.call("CloseSession", product.session)


def is_accepted_in_child(call, product):
    """SoftHSM2 ends the process after some calls."""
    if (child := os.fork()) == 0:
        os._exit(0 if is_accepted(call, product) else 1)
    return os.waitpid(child, 0)[1] == 0


class Refusals(Case):
    def test_each_has_a_reason(self):
        real, ours = self.product(REAL), self.product(DROP_IN)
        os.environ["STRONGROOM_TRACE"] = str(ours.home / "trace")
        ours.configure(f"strongroom.log = {ours.home}/log")
        for product in (real, ours):
            product.make_token()
            product.log_in()
            product.slot = product.slots()[0]
            public, private = product.generate_pair("RSA_PKCS", {"modulus_bits": 2048})
            product.keys = {"public": public, "private": private, "ec": product.generate_pair("EC", {"ec_params": P256})[1],
                            "aes": product.generate(value_len=16), "mac": product.generate("GENERIC_SECRET", value_len=64)}
        log, trace = (self.enterContext((ours.home / name).open()) for name in ("log", "trace"))
        mechanisms, count = (ULONG * 200)(), ULONG(200)
        real.call("GetMechanismList", real.slot, mechanisms, byref(count))
        self.assertTrue(is_accepted_in_child(digest_key, real) and not is_accepted(digest_key, ours))
        unexplained = []
        for call in list_calls(mechanisms[:count.value]):
            log.read()
            accepted = is_accepted(call, ours)
            reasons, traced = [line.split(": ", 1)[1].strip() for line in log.readlines() if "CKR_" in line], trace.read()
            if not accepted and not any(reason in traced for reason in reasons) and is_accepted_in_child(call, real):
                unexplained.append(traced.splitlines()[-3:-1])
        self.assertEqual(len(unexplained), 0, "\n".join(map(str, unexplained)))
