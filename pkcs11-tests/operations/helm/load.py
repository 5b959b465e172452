"""Signs in one session until SIGTERM, in the application's pod. Prints each signature's duration, and ends at a failure."""

import os
import signal
import sys
import time

import PyKCS11

signal.signal(signal.SIGTERM, lambda *_: sys.exit())
library = PyKCS11.PyKCS11Lib()
library.load("/strongroom/lib/pkcs11/libstrongroom.so")
session = library.openSession(0)
session.login(os.environ["PIN"])
(key,) = session.findObjects([(PyKCS11.CKA_CLASS, PyKCS11.CKO_PRIVATE_KEY), (PyKCS11.CKA_LABEL, "signing")])
while True:
    began = time.monotonic()
    assert session.sign(key, bytes(32), PyKCS11.Mechanism(PyKCS11.CKM_ECDSA))
    print(f"signed in {time.monotonic() - began:.3f}", flush=True)
    time.sleep(0.01)
